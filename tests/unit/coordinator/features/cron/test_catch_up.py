"""Catch-up after an outage in the leader's cron controller: which times are launched, and at what rate."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import pytest

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model import Monotonic, WallMs
from coordinator.common.model.cron import CatchUpPolicy, CronJobSpec, Launch, LaunchState, OverlapPolicy
from coordinator.common.schedule.calendar import CronCalendar
from coordinator.common.schedule.parser import Every, compile_schedule
from coordinator.core.control.timers import Moment
from coordinator.features.cron.codec import job_spec_to_proto
from coordinator.features.cron.machine.tables import JOBS, LAUNCHES
from coordinator.features.cron.scheduler.catch_up import TimeCounter, make_plan
from coordinator.features.cron.scheduler.catch_up_plans import TIMES_PER_SLICE
from coordinator.features.cron.scheduler.throttle import StartThrottle
from tests.support.drivers.cron import START_MS, CronHarness

ONE_AT_A_TIME = (OverlapPolicy.SKIP, OverlapPolicy.QUEUE, OverlapPolicy.CANCEL_PREVIOUS)


def minutely(job_id: str = "tick", **fields: object) -> CronJobSpec:
    """Return a minutely job that catches up on every missed time within an hour."""
    defaults: dict[str, object] = {
        "catch_up": CatchUpPolicy.ALL,
        "catch_up_limit": 60,
        "overlap": OverlapPolicy.ALLOW,
        "overlap_limit": 100,
    }
    return CronJobSpec(**{"id": job_id, "schedule": "* * * * *", "command": ("true",), **defaults, **fields})  # type: ignore[arg-type]


def order_times(harness: CronHarness, seconds: float) -> list[int]:
    """Advance time in 10 ms steps and return the wall time of each dispatch."""
    times: list[int] = []
    for _ in range(round(seconds * 100)):
        before = len(harness.orders)
        harness.advance(0.01)
        times += [harness.clock.wall_ms()] * (len(harness.orders) - before)
    return times


def gaps(times: Sequence[int]) -> list[int]:
    """Return the differences between consecutive times."""
    return [later - earlier for earlier, later in pairwise(times)]


def test_catch_up_after_an_outage_is_rate_limited() -> None:
    """Twenty jobs that missed ten minutes start two launches per second in total, each once.

    A late launch that is still within its start deadline starts by that deadline, even if no slot is free.
    """
    specs = [minutely(f"job_{number:02}") for number in range(20)]
    harness = CronHarness(*specs)
    harness.clock.advance(659)  # 9 times of each job are older than the start deadline, one is on time.
    harness.lead(dispatch_timeout_s=1_000.0, catch_up_per_s=2.0)
    assert len(harness.orders) == 1 + 1  # Late launches do not wait behind catch-up launches.
    for name in ("w1", "w2", "w3"):
        harness.heartbeat(name, slots_free=1_000)
    waiting = [launch for launch in LAUNCHES.of(harness.state).values() if launch.state is LaunchState.WAITING]
    late = [launch for launch in waiting if launch.reason == "throttled because it is late"]
    assert len(late) == 20 - 1
    assert sorted(launch.not_before_ms - START_MS for launch in late) == [659_500, *[660_000] * 18]
    assert len(waiting) == 20 * 9 - 1 + 19
    assert {launch.reason for launch in waiting} - {late[0].reason} == {"throttled during catch-up: no leader"}
    starts = order_times(harness, 91)
    made_up = [o for o in harness.orders if o.launch.due_ms < START_MS + 600_000]
    assert len(made_up) == len({o.launch.key for o in made_up}) == 20 * 9
    # On-time launches, and those at their deadline, start on the minute.
    throttled = [t for t in starts if t % 60_000 > 10 and t > START_MS + 660_000]
    assert len(throttled) >= 20 * 9 - 4
    assert min(gaps(throttled)) >= 490


def test_catch_up_throttling_continues_under_the_next_leader() -> None:
    """Catch-up slots are in the state, so the next leader honors them and adds new ones after them."""
    harness = CronHarness(minutely())
    harness.clock.advance(603)
    harness.lead(dispatch_timeout_s=1_000.0, catch_up_per_s=1.0)
    slots = [launch.not_before_ms for launch in harness.history() if launch.not_before_ms]
    assert gaps(slots) == [1_000] * 7  # Nine, of which the first has begun.
    starts = order_times(harness, 3.5)
    harness.control = None
    harness.clock.advance(1.7)
    harness.orders.clear()
    harness.lead(dispatch_timeout_s=1_000.0, catch_up_per_s=1.0)
    assert harness.control is not None
    waiting = [launch for launch in harness.history() if launch.state is LaunchState.WAITING]
    assert [launch.not_before_ms for launch in waiting] == slots[-len(waiting) :]
    harness.accept(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(minutely("next")), source="api"))
    harness.clock.step_wall(295)  # Another job must catch up, after the slots already taken.
    harness.assign("next", "w1")
    harness.advance(0)
    first = harness.history("next")[0]
    assert first.not_before_ms - 295_000 == slots[-1] + 1_000
    starts = order_times(harness, 3.5)  # Ends before the next minute, whose launch is not throttled.
    assert len(starts) == 3
    assert min(gaps(starts)) >= 990


def test_slot_spacing_ignores_wall_clock_steps() -> None:
    """Slots follow the monotonic clock: a wall-clock step shifts their wall times but not their spacing."""
    slots = StartThrottle((), 4.0, Monotonic(100.0), WallMs(START_MS))
    assert [slots.take(Monotonic(100.0), WallMs(START_MS)) - START_MS for _ in range(3)] == [0, 250, 500]
    assert slots.take(Monotonic(100.0), WallMs(START_MS - 3_600_000)) - START_MS == 750 - 3_600_000
    assert slots.take(Monotonic(200.0), WallMs(START_MS)) == START_MS


def test_new_slots_follow_the_latest_waiting_slot() -> None:
    """Only launches waiting for a future slot count, not retries or past slots."""
    turn = Launch("a", WallMs(START_MS), 0, state=LaunchState.WAITING, not_before_ms=WallMs(START_MS + 5_000))
    retry = Launch("b", WallMs(START_MS), 1, state=LaunchState.WAITING, not_before_ms=WallMs(START_MS + 90_000))
    assert StartThrottle((turn, retry), 2.0, Monotonic(1.0), WallMs(START_MS)).take(
        Monotonic(1.0), WallMs(START_MS)
    ) == (START_MS + 5_500)
    late = WallMs(START_MS + 60_000)
    assert StartThrottle((turn,), 2.0, Monotonic(1.0), late).take(Monotonic(1.0), late) == late


@pytest.mark.parametrize("overlap", ONE_AT_A_TIME)
def test_a_catch_up_runs_one_after_the_other(overlap: OverlapPolicy) -> None:
    """With a one-at-a-time policy, catch-up launches run in sequence instead of being skipped."""
    harness = CronHarness(minutely(overlap=overlap, catch_up_limit=4))
    harness.clock.advance(590)
    harness.lead(dispatch_timeout_s=1_000.0)
    harness.advance(5)
    made_up = [launch for launch in harness.history() if launch.due_ms and launch.due_ms < START_MS + 540_000]
    made_up = [launch for launch in made_up if launch.state is not LaunchState.MISSED]
    if overlap is OverlapPolicy.CANCEL_PREVIOUS:
        # The on-time launch supersedes those that have not started.
        assert {launch.state for launch in made_up} <= {LaunchState.CANCELLED, LaunchState.COMMITTED}
        return
    assert len(made_up) == 4
    for _ in range(10):
        running = [launch for launch in harness.history() if launch.state is LaunchState.COMMITTED]
        assert len(running) <= 1
        for order in harness.orders:
            if LAUNCHES.of(harness.state)[order.launch.key].state is LaunchState.COMMITTED:
                harness.finish(order)
        harness.advance(0.5)
    ended = [LAUNCHES.of(harness.state)[launch.key].state for launch in made_up]
    assert ended == [LaunchState.SUCCEEDED] * 4


def test_on_time_launch_precedes_catch_up_with_skip_policy() -> None:
    """A due time is not skipped because a catch-up launch is waiting; the catch-up launch waits for it to end."""
    harness = CronHarness(minutely(catch_up=CatchUpPolicy.LATEST, overlap=OverlapPolicy.SKIP), minutely("other"))
    harness.clock.advance(659)
    harness.lead(dispatch_timeout_s=1_000.0, catch_up_per_s=0.1)
    harness.advance(1.5)
    event_log = harness.event_log()
    assert event_log[-1] == (660, "COMMITTED") or event_log[-2] == (600, "COMMITTED")
    states = dict(event_log)
    assert states[540] in ("WAITING", "COMMITTED")
    assert list(states.values()).count("COMMITTED") == 1


def test_throttled_launch_without_a_worker_misses_its_deadline() -> None:
    """If its worker is merely busy, a throttled launch's start deadline counts from its slot."""
    harness = CronHarness(minutely(catch_up=CatchUpPolicy.LATEST, start_deadline_s=10.0), workers=("w1",))
    harness.clock.advance(650)
    harness.hold = True
    harness.lead(dispatch_timeout_s=1_000.0)
    harness.heartbeat("w1", slots_free=0)
    while harness.held:
        harness.release()
    harness.hold = False
    harness.advance(9.9)
    assert harness.launch(600).state is LaunchState.WAITING
    harness.advance(0.2)
    assert harness.launch(600).state is LaunchState.MISSED
    assert harness.launch(600).reason == "no worker could run it: w1 has no free slot"


def counted_looks(monkeypatch: pytest.MonkeyPatch, rule: type[Every] | type[CronCalendar]) -> list[int]:
    """Patch `rule.next_after_s` and return a one-element list that counts its calls."""
    looks, real = [0], rule.next_after_s

    def next_after_s(self: Any, after_s: int) -> int | None:
        looks[0] += 1
        return real(self, after_s)

    monkeypatch.setattr(rule, "next_after_s", next_after_s)
    return looks


@pytest.mark.parametrize(
    ("catch_up", "jobs"),
    [
        (CatchUpPolicy.NONE, 20),
        (CatchUpPolicy.LATEST, 20),
        pytest.param(CatchUpPolicy.ALL, 200, marks=pytest.mark.full),
    ],
)
def test_catch_up_planning_is_spread_over_steps(
    catch_up: CatchUpPolicy, jobs: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a day without a leader, catch-up plans are made a few per step, with the same result as if made alone."""
    specs = [
        minutely(f"job_{number:03}", catch_up=catch_up, catch_up_limit=3, schedule=f"* * * * {number % 7}-7,*")
        for number in range(jobs)
    ]
    harness = CronHarness(*specs, minutely("on_time", schedule="0 0 1 1 *"), workers=("w1",))
    harness.hold = True
    harness.clock.advance(86_400)
    harness.accept(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(minutely("on_time"))))
    harness.clock.advance(65)
    # The first step sees every job, so that only the planner's own budget bounds the steps.
    monkeypatch.setattr("coordinator.features.cron.scheduler.controller.RECONCILES_PER_SLICE", jobs + 1)
    looks = counted_looks(monkeypatch, CronCalendar)
    at = Moment(harness.clock.monotonic(), harness.clock.wall_ms())
    harness.lead()
    first = {(launch.commit_launch.job_id or launch.record_no_launch.job_id) for launch in harness.proposed}
    assert "on_time" in first  # It does not wait for other jobs' plans.
    steps = [looks[0]]
    assert harness.control is not None
    while harness.control._planner.next_slice is not None:
        looks[0] = 0
        harness.clock.advance(0.01)
        harness.tick()
        steps.append(looks[0])
    assert max(steps) <= TIMES_PER_SLICE + 1_700 + 2 * len(specs)
    assert max(steps[1:]) <= TIMES_PER_SLICE + 1_700
    for spec in specs:
        job = JOBS.of(harness.state)[spec.id]
        schedule = compile_schedule(spec.schedule, "UTC")
        alone = make_plan(schedule, spec, job.closed_until_ms, at.wall, "no leader", TimeCounter())
        made = harness.control._jobs[spec.id].plan
        assert made is not None
        assert (made.launch, made.reason, made.summary_until_ms) == (alone.launch, alone.reason, alone.summary_until_ms)
        assert made.summary_reason == alone.summary_reason


def test_long_idle_schedule_needs_a_bounded_number_of_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    """The latest times of a schedule that has been idle for weeks are found with a bounded number of lookups."""
    schedule = compile_schedule("* * * 12 *", "UTC")
    looks = counted_looks(monkeypatch, CronCalendar)
    from_ms = WallMs(START_MS - 31 * 86_400_000)
    times = schedule.latest(from_ms, WallMs(START_MS + 40 * 86_400_000), 101)
    assert [time_ms - START_MS for time_ms in times[-2:]] == [-43_320_000, -43_260_000]
    assert len(times) == 101
    assert looks[0] < 3_000
    assert schedule.latest(from_ms, WallMs(START_MS + 40 * 86_400_000), 0) == []


def test_late_launches_within_the_deadline_are_throttled() -> None:
    """Launches later than a failover are throttled too, within their deadline; the others start at once."""
    for gap_s, at_once in ((62.0, 200), (80.0, 1)):
        specs = [minutely(f"job_{number:03}", catch_up=CatchUpPolicy.NONE) for number in range(200)]
        harness = CronHarness(*specs, workers=("w1",))
        harness.clock.advance(gap_s)
        harness.lead(dispatch_timeout_s=1_000.0)
        harness.heartbeat("w1", slots_free=1_000)
        harness.advance(0.05)  # Time for a few slices of the scheduler's queue, but not for a throttled launch.
        assert len(harness.orders) == at_once
        starts = order_times(harness, 20.5)
        assert len(harness.orders) == 200
        assert gap_s == 62.0 or min(gaps(starts)) >= 90


def test_late_launch_slots_continue_under_the_next_leader() -> None:
    """A new leader gives late launches the slots after those already waiting, regardless of catch-up slots."""
    old, late = minutely(catch_up_limit=9), [minutely(f"job_{n}", catch_up=CatchUpPolicy.NONE) for n in range(4)]
    harness = CronHarness(old, workers=("w1",))
    harness.clock.advance(610)
    for spec in late:
        harness.accept(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(spec), source="api"))
    harness.clock.advance(60)
    for spec in late[:3]:
        harness.assign(spec.id, "w1")
    harness.lead(dispatch_timeout_s=1_000.0, catch_up_per_s=1.0)
    harness.lead(dispatch_timeout_s=1_000.0, catch_up_per_s=1.0)
    harness.assign(late[3].id, "w1")
    turns = [harness.history(spec.id)[0].not_before_ms - START_MS for spec in late]
    assert turns == [0 - START_MS, 671_000, 672_000, 674_000]


def test_late_launch_slot_never_exceeds_the_deadline() -> None:
    """If there are more late launches than slots, the rest start at the deadline, whatever the policy."""
    for catch_up in CatchUpPolicy:
        harness = CronHarness(*[minutely(f"job_{number}", catch_up=catch_up) for number in range(9)], workers=("w1",))
        harness.clock.advance(117)
        harness.lead(dispatch_timeout_s=1_000.0, catch_up_per_s=1.0)
        harness.advance(2.9)
        assert len(harness.orders) == 3
        harness.advance(0.1)
        first = [order for order in harness.orders if order.launch.due_ms == START_MS + 60_000]
        assert len(first) == 9


@pytest.mark.parametrize(
    ("overlap", "expected"),
    [
        (OverlapPolicy.SKIP, {"COMMITTED": 1, "SKIPPED": 39}),
        (OverlapPolicy.ALLOW, {"COMMITTED": 10, "SKIPPED": 30}),
        (OverlapPolicy.QUEUE, {"COMMITTED": 1, "WAITING": 10, "SKIPPED": 29}),
        (OverlapPolicy.CANCEL_PREVIOUS, {"COMMITTED": 1, "CANCELLED": 38, "WAITING": 1}),
    ],
)
def test_throttling_does_not_change_overlap_decisions(overlap: OverlapPolicy, expected: dict[str, int]) -> None:
    """For the overlap policy, a late launch that waits for its slot counts as started."""
    spec = minutely(schedule="* * * * * *", overlap=overlap, overlap_limit=10, catch_up=CatchUpPolicy.NONE)
    harness = CronHarness(minutely("a", catch_up=CatchUpPolicy.NONE, schedule="1 * * * * *"), spec, workers=("w1",))
    harness.clock.advance(40.5)
    harness.lead(dispatch_timeout_s=1_000.0)
    assert dict(harness.event_log())[1] in ("WAITING", "CANCELLED")  # The other job has the first slot.
    harness.advance(0)
    harness.clock.step_wall(-1)  # Nothing more comes due while the slots are used.
    harness.advance(1)
    assert Counter(state for _, state in harness.event_log()) == expected


def test_a_pause_or_an_edit_within_a_catch_up() -> None:
    """A pause cancels throttled launches; an edit keeps them and does not catch up on the new schedule."""
    for change in ("pause", "edit"):
        harness = CronHarness(minutely(catch_up_limit=5))
        harness.clock.advance(603)
        harness.lead(dispatch_timeout_s=1_000.0, catch_up_per_s=0.5)
        waiting = [launch for launch in harness.history() if launch.state is LaunchState.WAITING]
        assert len(waiting) == 4
        if change == "pause":
            harness.accept(set_job_paused=command_pb2.SetJobPaused(job_id="tick", paused=True))
            harness.accept(set_job_paused=command_pb2.SetJobPaused(job_id="tick", paused=False))
        else:
            edited = types_pb2.CronJobSpec(
                id="tick",
                schedule="*/5 * * * * *",
                command=["true"],
                overlap=types_pb2.OVERLAP_POLICY_ALLOW,
                overlap_limit=100,
                catch_up=types_pb2.CATCH_UP_POLICY_ALL,
            )
            harness.accept(apply_job=command_pb2.ApplyJob(spec=edited))
        before = len(harness.history())
        harness.advance(0.5)
        assert len(harness.history()) == before
        harness.advance(12)
        states = {LAUNCHES.of(harness.state)[launch.key].state for launch in waiting}
        assert states == {LaunchState.CANCELLED if change == "pause" else LaunchState.COMMITTED}


def test_start_deadline_includes_jitter() -> None:
    """The start deadline counts from the jittered start time."""
    spec = minutely(jitter_s=30.0, catch_up=CatchUpPolicy.NONE, start_deadline_s=20.0)
    harness = CronHarness(spec)
    harness.clock.advance(60 + spec.jitter_ms / 1_000 + 20)
    harness.lead()
    assert harness.event_log() == [(60, "COMMITTED")]
    harness = CronHarness(spec)
    harness.clock.advance(60 + spec.jitter_ms / 1_000 + 20.001)
    harness.lead()
    assert harness.event_log() == [(60, "MISSED")]
