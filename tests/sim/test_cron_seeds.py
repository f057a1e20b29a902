"""Simulate a year of the fifteen cron loops, one 43.8-hour slice per seed, with a fault about every hour.

cron/world.py has the world, cron/oracle.py the invariants, and cron/faults.py the faults. Together the suite's 200
seeds cover every hour of one year once, including the daylight saving time changes of three zones.

    SIM_SEED=4711 tools/test tests/sim/test_cron_seeds.py -k test_seed    reproduce one seed
    SIM_SEEDS=2000 tools/test -m campaign -k cron                         run many, starting at SIM_FIRST

`WITHOUT` tests the oracle: with one protection disabled, a seed must fail in the expected way, and pass with it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import pytest

from coordinator.common.model.cron import (
    CatchUpPolicy,
    CronJob,
    CronJobSpec,
    Launch,
    LaunchState,
    OverlapPolicy,
    RetryPolicy,
)
from coordinator.core.control import interface
from coordinator.core.machine.draft import Draft
from coordinator.features.cron.actions import SendLaunch
from coordinator.features.cron.launches import tracked_attempt as launch_watch
from coordinator.features.cron.launches import tracker
from coordinator.features.cron.machine import jobs as machine_cron
from coordinator.features.cron.machine import pause
from coordinator.features.cron.machine.tables import JOBS, put_job
from tests.sim.cron import worker
from tests.sim.cron.faults import LEADER_MOMENTS, WORKER_MOMENTS, Plan, run_seed
from tests.sim.cron.leader import Leader
from tests.sim.cron.oracle import LATE_S_MAX
from tests.sim.cron.worker import Promises
from tests.sim.seeds import SeedFailed, assert_decides_everything, digest, of_the_suite, run_campaign, tiered


@pytest.mark.parametrize("seed", of_the_suite(default=1, full=4))
def test_seed(seed: int) -> None:
    """Every scheduled time gets one launch or one recorded reason, and every token starts at most once."""
    run_seed(seed)


@pytest.mark.campaign
@pytest.mark.timeout(0)
def test_cron_campaign(capsys: pytest.CaptureFixture[str]) -> None:
    """Run SIM_SEEDS seeds beyond those of the suite."""
    run_campaign(run_seed, 2_000, capsys)


@pytest.mark.campaign
def test_simulation_covers_the_intended_scenarios() -> None:
    """The first seeds cover kills at every stage of a launch, the kinds of faults, and every launch outcome."""
    worlds = [run_seed(seed, Plan(seconds=6 * 3_600.0, fault_every_s=120.0)) for seed in range(20)]
    counts = sum((world.counts for world in worlds), Counter[str]())
    wanted = [f"leader killed at {moment}" for moment in LEADER_MOMENTS]
    wanted += [f"worker killed at {moment}" for moment in WORKER_MOMENTS]
    faults = ("partition", "leader_alone", "paused_worker", "clock", "masters_gone", "workers_gone", "lossy_log")
    wanted += ["set_node_stopping", "stopped by a shutdown", "started without need of the lease"]
    wanted += [f"fault {name}" for name in faults]
    ends = ("SUCCEEDED", "FAILED", "TIMED_OUT", "LOST", "MISSED", "SKIPPED", "CANCELLED")
    wanted += [f"ended {state}" for state in ends]
    wanted += ["drain_node", "change_settings", "set_job_paused", "delete_job", "assign_launch", "cancel_launch"]
    wanted += [
        "stops",
        "declined",
        "starved",
        "refused commit_launch",
        "refused finish_launch",
        "caught up",
        "caught up with once a worker served",
        "committed ahead",
        "late, in turn",
        "beside a run that counts no more",
        "recorded: the job was paused",
        "recorded: all jobs were paused",
    ]
    missing = [name for name in wanted if not counts[name]]
    assert not missing, (missing, counts)
    late_s = sorted(late_s for world in worlds for late_s in world.oracle.late_s)
    assert len(late_s) > 500
    assert late_s[-1] <= LATE_S_MAX


@pytest.mark.parametrize("seed", tiered(6, default=0, full=2))
def test_a_long_outage_of_a_frequent_job_is_accounted_for(seed: int) -> None:
    """Summary records account for the hundreds of times that a job misses while all masters are down."""

    def every_five_seconds(spec: CronJobSpec) -> CronJobSpec | None:
        catch_up = tuple(CatchUpPolicy)[seed % 3]
        often = replace(spec, schedule="*/5 * * * * *", overlap=OverlapPolicy.QUEUE, catch_up=catch_up, timeout_s=4.0)
        return replace(often, start_deadline_s=10.0) if spec.id == "loop_01" else None

    kinds = ("masters_gone", "clock")
    plan = Plan(seconds=5 * 3_600.0, fault_every_s=600.0, quiet_s=600.0, kinds=kinds, jobs=every_five_seconds)
    assert run_seed(seed, plan).counts["shared records"]


@pytest.mark.parametrize("seed", tiered(8, default=0, full=1))
def test_a_frequent_job_goes_on_when_clocks_are_set_back(seed: int) -> None:
    """Times that it repeats get new tokens, and runs do not overlap, even amid failovers and lost proposals."""

    def every_minute(spec: CronJobSpec) -> CronJobSpec | None:
        return replace(spec, schedule="* * * * *", timeout_s=20.0) if spec.id == "loop_01" else None

    kinds = ("clock", "leader", "lossy_log")
    plan = Plan(seconds=6 * 3_600.0, fault_every_s=120.0, quiet_s=4 * 3_600.0, kinds=kinds, jobs=every_minute)
    assert run_seed(seed, plan).counts["reset_watermark"]


@pytest.mark.full
def test_long_pauses_of_frequent_jobs_are_accounted_for() -> None:
    """A few records account for the hundreds of times that a paused job skips, even amid edits and deletions."""

    def every_five_seconds(spec: CronJobSpec) -> CronJobSpec | None:
        often = replace(spec, schedule="*/5 * * * * *", overlap=OverlapPolicy.QUEUE, timeout_s=4.0)
        return often if spec.id in ("loop_01", "loop_02") else None

    kinds = ("operator", "leader", "leader_moment", "clock", "lossy_log")
    plan = Plan(seconds=5 * 3_600.0, fault_every_s=120.0, quiet_s=600.0, kinds=kinds, jobs=every_five_seconds)
    counts = sum((run_seed(seed, plan).counts for seed in range(2)), Counter[str]())
    for wanted in ("the job was paused", "all jobs were paused", "the schedule was changed"):
        assert counts[f"recorded: {wanted}"], counts
    assert counts["shared records"] > 4, counts


def fingerprint(seed: int) -> str:
    """Run a seed and return a digest of everything that happened."""
    world = run_seed(seed, Plan(seconds=8 * 3_600.0, fault_every_s=600.0))
    runs = [str((run.token, run.worker, run.started_at, run.ended_at)) for run in world.oracle.runs.values()]
    log = [str(launch) for _, launch in sorted(world.oracle.launches.items())]
    event_log = [*world.trace, *runs, *log, str(sorted(world.counts.items()))]
    return digest(event_log)


@pytest.mark.full
def test_simulation_is_deterministic() -> None:
    """A seed runs identically in two processes with different hash seeds."""
    assert_decides_everything(5, fingerprint)


def _every_minute(spec: CronJobSpec) -> CronJobSpec:
    """Schedule a job often enough to expose a bug within a few hours."""
    often = replace(spec, schedule="* * * * *", overlap=OverlapPolicy.SKIP, jitter_s=0.0, timeout_s=300.0)
    return replace(often, retry=RetryPolicy.ON_LOST, attempts_max=3, catch_up=CatchUpPolicy.LATEST)


def _never(spec: CronJobSpec) -> CronJobSpec:
    return replace(_every_minute(spec), retry=RetryPolicy.NEVER)


@dataclass(frozen=True, slots=True)
class Row:
    """A disabled protection, the faults that expose its absence, and the number of seeds to try."""

    findings: tuple[str, ...]
    """The failure message must contain one of these."""
    kinds: tuple[str, ...]
    jobs: Callable[[CronJobSpec], CronJobSpec | None] = _every_minute
    promises: Promises = Promises()  # noqa: RUF009 - frozen
    switch_off: Callable[[pytest.MonkeyPatch], None] = lambda monkeypatch: None
    """Disables a protection outside the worker."""
    change: Callable[[pytest.MonkeyPatch], None] = lambda monkeypatch: None
    """Setup that applies both with and without the protection."""
    seeds: int = 12

    @property
    def plan(self) -> Plan:
        """A plan of 90 minutes with a fault every two minutes."""
        return Plan(seconds=5_400.0, fault_every_s=120.0, quiet_s=600.0, kinds=self.kinds, jobs=self.jobs)


def _order_before_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the leader dispatch a launch before it is committed."""
    real = Leader._propose

    def propose(self: Leader, action: interface.Propose) -> None:
        commit = action.command.commit_launch
        if action.command.HasField("commit_launch") and commit.worker:
            spec = JOBS.of(self.world.state)[commit.job_id].spec
            launch = Launch(commit.job_id, commit.scheduled_at_unix_ms)  # type: ignore[arg-type]
            self._act(SendLaunch(commit.worker, launch, spec))
        real(self, action)

    monkeypatch.setattr(Leader, "_propose", propose)


def _retry_never(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retry every lost attempt, regardless of the retry policy."""
    monkeypatch.setattr(tracker, "should_retry_loss", lambda spec, launch: launch.attempt < spec.attempts_max)


def _decide_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop decisions from advancing the watermark in the state."""

    def put(draft: Draft, job: CronJob) -> None:
        known = JOBS.of(draft).get(job.id)
        if known is None or replace(job, decided_until_ms=known.decided_until_ms) != known:
            put_job(draft, job)

    monkeypatch.setattr("coordinator.features.cron.machine.launches.put_job", put)


def _lose_by_suspicion(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat the runs of a suspect worker as lost, even if its lease is still valid."""
    real = launch_watch.lost_reason

    def lost_reason(launch, watch, node, *others):  # type: ignore[no-untyped-def]
        is_suspect = node is not None and node.is_suspect
        return "it is suspect" if is_suspect else real(launch, watch, node, *others)

    monkeypatch.setattr(tracker, "lost_reason", lost_reason)


def _lose_at_the_end_of_the_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat every run of a failed worker as lost, even one that goes on without the lease."""
    monkeypatch.setattr(tracker, "may_run_until", lambda *arguments: None)


def _retry_in_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a pause withdraw nothing that the leader has dispatched."""
    monkeypatch.setattr(tracker, "_may_be_withdrawn", lambda launch: False)


def _begin_all(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start every waiting launch, even while another one runs."""

    def may_begin(spec: CronJobSpec, open_launches: Sequence[Launch]) -> list[Launch]:
        return [launch for launch in open_launches if launch.state is LaunchState.WAITING]

    monkeypatch.setattr(tracker, "may_begin", may_begin)


def _leave_pauses_open(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make resumes and edits skip nothing, so that the elapsed times look like missed ones."""
    for module in (machine_cron, pause):
        monkeypatch.setattr(module, "skip_until_now", lambda draft, job, reason: job)


def _forget_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make resumes and edits mark the elapsed times as decided without recording a reason."""

    def skip_until_now(draft: Draft, job: CronJob, reason: str) -> CronJob:
        return replace(job, decided_until_ms=max(job.decided_until_ms, draft.time_ms))

    for module in (machine_cron, pause):
        monkeypatch.setattr(module, "skip_until_now", skip_until_now)


def _ignore_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the leader ignore the launches listed in heartbeats."""
    monkeypatch.setattr(tracker.LaunchTracker, "on_heartbeat", lambda *arguments: [])


def _feed_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop the leader from giving freed slots to waiting launches."""
    monkeypatch.setattr(tracker.LaunchTracker, "_fill_slots", lambda *arguments: [])


def _one_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give workers a single slot in every seed, so that they decline launches."""
    monkeypatch.setattr(worker, "LAUNCHES_MAX", worker.LAUNCHES_FEW)


WITHOUT = {
    "watermark": Row(
        findings=("is decided, due next is",),
        kinds=("leader_moment", "lossy_log"),
        switch_off=_decide_twice,
    ),
    "token_in_the_journal_first": Row(
        findings=("starts twice", "starts with policy never"),
        kinds=("worker_moment",),
        promises=Promises(journals_before_start=False),
    ),
    "stop_at_the_end_of_the_lease": Row(
        findings=("is a success after its lease",),
        kinds=("partition", "paused_worker"),
        promises=Promises(stops_without_lease=False),
    ),
    "never_means_never": Row(
        findings=("starts with policy never", "attempt 2 of 1"),
        kinds=("worker", "partition"),
        jobs=_never,
        switch_off=_retry_never,
    ),
    "intent_before_order": Row(
        findings=("was never committed",),
        kinds=("leader_moment", "lossy_log"),
        switch_off=_order_before_commit,
    ),
    "kill_of_what_outlived_its_agent": Row(
        findings=("still runs when",),
        kinds=("worker", "worker_moment"),
        promises=Promises(kills_what_outlived=False),
    ),
    "queue_one_at_a_time": Row(
        findings=("still runs when",),
        kinds=("worker",),
        jobs=lambda spec: replace(_every_minute(spec), overlap=OverlapPolicy.QUEUE),
        switch_off=_begin_all,
    ),
    "pauses_that_close": Row(
        findings=("is launched, and", "is no mishap", "recorded is"),
        kinds=("operator",),
        switch_off=_leave_pauses_open,
    ),
    "pauses_that_are_recorded": Row(
        findings=("is decided, due next is",),
        kinds=("operator",),
        switch_off=_forget_pauses,
    ),
    "free_slots_are_given_to_who_waits": Row(
        findings=("had a free slot for",),
        kinds=("worker",),
        change=_one_slot,
        switch_off=_feed_nobody,
    ),
    "heartbeats_that_name_launches": Row(
        findings=("is RUNNING for good",),
        kinds=("partition", "paused_worker"),
        switch_off=_ignore_heartbeats,
        seeds=30,
    ),
    "a_last_attempt_counts_until_its_timeout": Row(
        findings=("still runs when",),
        kinds=("partition", "paused_worker"),
        jobs=_never,
        switch_off=_lose_at_the_end_of_the_lease,
    ),
    "no_first_start_after_a_pause": Row(
        findings=("starts for the first time after its pause",),
        kinds=("operator",),
        switch_off=_retry_in_pauses,
    ),
    "lost_only_without_lease": Row(
        findings=("still runs when",),
        kinds=("partition", "paused_worker"),
        switch_off=_lose_by_suspicion,
    ),
}


@pytest.mark.campaign
@pytest.mark.parametrize("name", WITHOUT)
def test_disabling_a_protection_fails_a_seed(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without each protection, one of a few seeds fails in the expected way. With it, that seed passes."""
    row = WITHOUT[name]
    row.change(monkeypatch)
    for seed in range(row.seeds):
        with monkeypatch.context() as switched:
            row.switch_off(switched)
            try:
                run_seed(seed, row.plan, row.promises)
                continue
            except SeedFailed as failure:
                first = str(failure).partition("\n")[0]
        if any(finding in first for finding in row.findings):
            run_seed(seed, row.plan)
            return
    raise AssertionError(f"{row.seeds} seeds do without {name}")
