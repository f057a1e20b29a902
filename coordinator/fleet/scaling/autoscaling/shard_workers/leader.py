"""Run the shard workers' autoscaler on the leader: observe, decide, commit, and only then run the start command."""

from __future__ import annotations

import asyncio
import logging

from coordinator.api.v1.cluster_pb2 import CONSISTENCY_STALE
from coordinator.api.v1.command_pb2 import Command
from coordinator.api.v1.enrolment_types_pb2 import CreateJoinToken, WorkerConstraints
from coordinator.api.v1.scaling_pb2 import ShardScalingStatus
from coordinator.api.v1.scaling_types_pb2 import StartShardWorker
from coordinator.common.config.sections.scaling import ShardScalingSettings
from coordinator.common.metrics.registry import CLUSTER
from coordinator.common.model.errors import CoordinatorError, IndefiniteError
from coordinator.common.model.scaling import Cause
from coordinator.common.runtime.threads import in_thread
from coordinator.common.runtime.ticks import IDLE_INTERVAL_S
from coordinator.core.machine.state import State
from coordinator.core.serving import Master, ServerPart
from coordinator.features.auth.enrolment.token import JoinToken
from coordinator.features.policy.machine import effective_config
from coordinator.fleet.monitoring.monitor import Monitor
from coordinator.fleet.scaling.autoscaling.model import Decision
from coordinator.fleet.scaling.autoscaling.shard_workers.command import StartCommand
from coordinator.fleet.scaling.autoscaling.shard_workers.deciding import (
    Evaluation,
    ShardAutoscaler,
    judge_start,
    new_worker_id,
)
from coordinator.fleet.scaling.autoscaling.shard_workers.holds import Observation, find_hold
from coordinator.fleet.scaling.autoscaling.shard_workers.machine import shard_scale, shard_workers

INTERVAL_S = 2.0
CAUSE = "autoscaler/shards"

_log = logging.getLogger(__name__)


class ShardScalingLeader:
    """Starts shard workers as needed while this master leads. Get it with `master.shared(ShardScalingLeader)`."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._latest = Evaluation()
        self._commands: dict[str, StartCommand] = {}
        """The start commands that this master has run, by worker id.

        Another leader never repeats a command: it waits for the worker to join.
        """

    async def run(self) -> None:
        """Evaluate until cancelled at the end of the term."""
        self._latest = Evaluation()
        autoscaler = None
        while True:
            # A start from an outdated row is refused by its revision, so no read barrier is needed.
            seen = self._observe(await self._master.read(CONSISTENCY_STALE, None))
            settings = seen.config.scaling.shards
            if autoscaler is None or autoscaler.settings != settings:
                autoscaler = ShardAutoscaler(settings)
            self._latest = autoscaler.evaluate(seen)
            try:
                await self._act(seen)
            except CoordinatorError as error:
                _log.info("workers with shards: a decision failed and will be made again: %s", error)
            await asyncio.sleep(INTERVAL_S if settings.workers_max else IDLE_INTERVAL_S)

    def status(self, state: State) -> ShardScalingStatus:
        """Return the shard workers' latest load, and what prevents starting another worker now."""
        seen = self._observe(state)
        hold = find_hold(seen)
        start = shard_scale(state).start
        return ShardScalingStatus(
            workers=len(shard_workers(state)),
            workers_max=seen.config.scaling.shards.workers_max,
            cpu_percent=self._latest.cpu_percent,
            load=_describe_load(self._latest, seen.config.scaling.shards),
            hold=hold.name if hold else "",
            advice=hold.advice if hold else "",
            starting_worker=start.worker_id,
            start_error=start.error,
            drain_candidate=self._latest.drain_candidate,
        )

    def _observe(self, state: State) -> Observation:
        master = self._master
        return Observation(
            now_s=master.clock.monotonic(),
            wall_ms=master.clock.wall_ms(),
            state=state,
            config=effective_config(master.config, state),
            heartbeat=master.heartbeat,
            plan=master.placement_plan(),
            is_damped=master.is_damped(),
        )

    async def _act(self, seen: Observation) -> None:
        start = shard_scale(seen.state).start
        monitor = self._master.shared(Monitor)
        monitor.publish(CLUSTER, shard_start_failed=1 if start.error else 0)
        monitor.explain(CLUSTER, "shard_start_failed", start.error)
        # Polling all of them also reaps a command that has outlasted its start.
        errors = {worker_id: command.poll_error() for worker_id, command in self._commands.items()}
        if start.worker_id:
            report = judge_start(seen, command_error=errors.get(start.worker_id, ""))
            if report is not None:
                await self._master.submit(Command(cause=CAUSE, report_shard_worker_start=report), "", None)
        elif self._latest.should_start:
            await self._start_worker(seen)

    async def _start_worker(self, seen: Observation) -> None:
        worker_id = new_worker_id()
        token = JoinToken()
        count = len(shard_workers(seen.state))
        load = _describe_load(self._latest, seen.config.scaling.shards)
        decision = Decision(
            at_ms=seen.wall_ms,
            before=count,
            after=count + 1,
            wanted=count + 1,
            rule=Cause.SHARD_WORKER,
            reason=f"starting {worker_id}, because {load}",
        )
        admission = CreateJoinToken(
            public_key=token.public_key,
            node_id=worker_id,
            uses=1,
            ttl_s=seen.config.shard_provisioner.start_timeout_s,
            constraints=WorkerConstraints(holds_shards=True, omits_app=True),
        )
        operation = StartShardWorker(
            expected_revision=shard_scale(seen.state).revision, token=admission, decision=decision.to_proto()
        )
        await self._commit_start(operation)
        command = StartCommand(seen.config, master_id=self._master.self_id, worker_id=worker_id)
        self._commands[worker_id] = command
        await in_thread(command.launch, token, seen.state.cluster_id)

    async def _commit_start(self, operation: StartShardWorker) -> None:
        """Commit a worker's start through Raft, retrying until the outcome is known.

        Only this leader has the join token, so it must not abandon a start that may have been committed.
        """
        request_id = f"{CAUSE}/{operation.token.node_id}"
        while True:
            try:
                await self._master.submit(Command(cause=CAUSE, start_shard_worker=operation), request_id, None)
            except IndefiniteError:
                await asyncio.sleep(INTERVAL_S)
            else:
                return


def _describe_load(evaluation: Evaluation, settings: ShardScalingSettings) -> str:
    if evaluation.cpu_percent is None:
        return "waiting for every worker's metrics"
    use = f"the median worker's own loop uses {evaluation.cpu_percent:.0f}% of the CPU time that it can have"
    if not evaluation.busy_s:
        return f"{use}; over {settings.busy_percent:g}% calls for another worker"
    waited_s = min(evaluation.busy_s, settings.for_s)
    return f"{use}, and has been over {settings.busy_percent:g}% for {waited_s:.0f} of {settings.for_s:g} s"


PART = ServerPart(leader_tasks=[lambda master: master.shared(ShardScalingLeader).run()])
