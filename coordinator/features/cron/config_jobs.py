"""Apply the jobs in cluster.toml once per leader term.

The file is the only source of its jobs: it replaces any other job with the same id, and the API refuses to change them
(service.py). A job with source "config" that the file no longer lists is deleted. All masters need the same file, or
each failover applies the new leader's jobs; `clusterctl status` reports masters whose file differs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice

from coordinator.api.v1 import command_pb2
from coordinator.common.model import Monotonic, WallMs
from coordinator.common.model.cron import CONFIG_SOURCE, CronJobSpec
from coordinator.core.control.interface import Action, Applied, Event, ProposalEnded, Reaction, Tokens
from coordinator.core.control.proposals import ProposalOutcome, Proposals
from coordinator.core.machine.state import State
from coordinator.features.cron.codec import apply_command, job_spec_from_proto, job_spec_to_proto, needs_version_3
from coordinator.features.cron.machine.tables import definitions

PROPOSALS_MAX = 100
"""Maximum number of job changes that are proposed concurrently.

Each event scans them, so this bounds the work for a file with thousands of jobs.
"""


class ConfigJobsControl:
    """Reconciles the replicated jobs with the configured ones, then stays idle."""

    def __init__(self, state: State, specs: Sequence[CronJobSpec], tokens: Tokens) -> None:
        self._state = state
        self._specs = specs
        self._proposals = Proposals("config", tokens)
        self._todo: dict[str, CronJobSpec | None] | None = None
        """The pending changes by job id: the definition to apply, or None to delete the job.

        The attribute itself is None until the cluster is bootstrapped.
        """
        self._problems: list[str] = []

    def problems(self) -> Sequence[str]:
        """Return one warning per configured job that the state machine refused, or that waits for an upgrade."""
        waiting = [job_id for job_id, spec in (self._todo or {}).items() if spec and self._must_wait(spec)]
        advice = "upgrade every master and worker"
        waits = [f"cron job {job_id} of the configuration needs cluster version 3; {advice}" for job_id in waiting]
        return [*self._problems, *waits]

    def _must_wait(self, spec: CronJobSpec) -> bool:
        return needs_version_3(spec) and self._state.cluster_version < 3

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Track the state and the outcome of proposals."""
        if isinstance(event, Applied):
            self._state = event.state
        elif isinstance(event, ProposalEnded) and (ended := self._proposals.end(now, event)) and self._todo:
            job_id = ended.subject.removeprefix("job/")
            if ended.outcome is ProposalOutcome.REFUSED:
                self._problems.append(f"cron job {job_id} of the configuration was refused: {ended.reason}")
            if ended.outcome in (ProposalOutcome.APPLIED, ProposalOutcome.REFUSED):
                del self._todo[job_id]
        return self.on_advance(now, wall)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Propose the job changes that cluster.toml still requires, up to `PROPOSALS_MAX` at a time."""
        if self._todo is None and self._state.cluster_id:
            self._todo = self._differences()
        if not self._todo:
            return Reaction()
        return Reaction(tuple(self._apply_jobs(now)), self._proposals.next_free(now))

    def _differences(self) -> dict[str, CronJobSpec | None]:
        # A protobuf round trip gives the specs the same defaults and order that the state has.
        wanted = {spec.id: job_spec_from_proto(job_spec_to_proto(spec)) for spec in self._specs}
        todo: dict[str, CronJobSpec | None] = {}
        stored = definitions(self._state)
        for job_id in sorted({*wanted, *stored}):
            spec, job = wanted.get(job_id), stored.get(job_id)
            applied = job.spec if job is not None and job.source == CONFIG_SOURCE else None
            if applied != spec:
                todo[job_id] = spec
        return todo

    def _apply_jobs(self, now: Monotonic) -> Iterator[Action]:
        for job_id, spec in islice((self._todo or {}).items(), PROPOSALS_MAX):
            if not self._proposals.is_free(now, self._state.index, f"job/{job_id}"):
                continue
            if spec is None:
                command = command_pb2.Command(delete_job=command_pb2.DeleteJob(job_id=job_id))
            elif self._must_wait(spec):
                continue
            else:
                command = apply_command(spec, CONFIG_SOURCE)
            yield from self._proposals.propose(now, self._state.index, f"job/{job_id}", command)
