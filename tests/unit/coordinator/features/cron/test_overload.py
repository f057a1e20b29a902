"""A burst of due jobs runs late but once, and a slow worker is not treated as a dead one."""

import pytest

from coordinator.common.model.cron import CronJobSpec, LaunchState
from coordinator.features.cron.machine.tables import LAUNCHES
from coordinator.features.cron.scheduler.backlog import ROUND_LAUNCHES_MAX
from coordinator.features.cron.scheduler.controller import DECISIONS_IN_FLIGHT_MAX
from tests.support.drivers.cron import CronHarness, every_second


def test_a_burst_waits_at_the_leader() -> None:
    """Proposals and dispatches are bounded, and the backlog is reported until it has drained."""
    count = DECISIONS_IN_FLIGHT_MAX + 10
    harness = CronHarness(*(every_second(id=f"j{n}", schedule="* * * * *") for n in range(count)), workers=("w1",))
    harness.lead()
    harness.heartbeat("w1", slots_free=4)
    harness.hold = True
    harness.advance(60)
    assert len(harness.held) == 4 + ROUND_LAUNCHES_MAX
    while harness.held:
        harness.release()
    harness.hold = False
    harness.advance(2)
    assert len(harness.orders) == 4
    assert harness.control is not None
    [warning] = map(str, harness.control.problems())
    assert warning.startswith(f"cron backlog: {count - 4} launches are waiting for a worker slot, the oldest for 2 s")
    for number in range(count):
        harness.finish(harness.orders[number])
    assert len({order.launch.job_id for order in harness.orders}) == len(harness.orders) == count
    assert not harness.control.problems()


def in_a_burst(count: int, *others: CronJobSpec, slots_free: int = 0) -> CronHarness:
    """Return a leader whose `count` jobs have just become due on one worker. Its proposals are held."""
    jobs = [every_second(id=f"j{n}", schedule="* * * * *") for n in range(count)]
    harness = CronHarness(*jobs, *others, workers=("w1",))
    harness.lead()
    harness.heartbeat("w1", slots_free=slots_free)
    harness.hold = True
    harness.advance(60)
    return harness


def commit_round(harness: CronHarness, *, after_s: float) -> None:
    """Commit the proposals that are held now."""
    harness.advance(after_s)
    for _ in range(len(harness.held)):
        harness.release()


def test_launches_that_have_a_slot_are_committed_at_full_speed() -> None:
    """Only the number of proposals in flight is bounded."""
    harness = in_a_burst(DECISIONS_IN_FLIGHT_MAX + 10, slots_free=1_000)
    harness.advance(0.1)
    assert len(harness.held) == DECISIONS_IN_FLIGHT_MAX
    commit_round(harness, after_s=0.5)
    assert len(harness.held) == 10


def test_slow_masters_spend_half_of_their_time_on_a_backlog() -> None:
    """Each round is followed by a rest of its length. That delay does not throttle the launches as late ones."""
    rounds = 5
    harness = in_a_burst(rounds * ROUND_LAUNCHES_MAX)
    for _ in range(rounds):
        assert len(harness.held) == ROUND_LAUNCHES_MAX
        commit_round(harness, after_s=1.0)
        harness.advance(0.99)
        assert not harness.held
        harness.advance(0.011)
    launches = LAUNCHES.of(harness.state).values()
    assert [launch.reason for launch in launches] == ["waiting for a free worker slot"] * rounds * ROUND_LAUNCHES_MAX


def test_an_urgent_job_overtakes_the_backlog() -> None:
    """It is in the next round, although it became due later."""
    harness = in_a_burst(
        3 * ROUND_LAUNCHES_MAX, every_second(id="urgent", schedule="@at 2026-01-01T12:01:01Z", priority_class=0)
    )
    commit_round(harness, after_s=1.0)
    harness.advance(1.01)
    assert harness.held[0].command.commit_launch.job_id == "urgent"


def test_a_new_leader_finds_the_deferred_launches() -> None:
    """None is lost."""
    harness = in_a_burst(3 * ROUND_LAUNCHES_MAX)
    commit_round(harness, after_s=0.1)
    harness.hold = False
    harness.lead()
    harness.advance(1.0)
    assert len(LAUNCHES.of(harness.state)) == 3 * ROUND_LAUNCHES_MAX


@pytest.mark.parametrize(
    ("deadline_s", "slot_after_s", "state"),
    [(1.5, 2.5, LaunchState.MISSED), (3.0, 3.5, LaunchState.MISSED), (3.0, 2.5, LaunchState.COMMITTED)],
    ids=["passes while it is deferred", "passes after its commit", "does not pass"],
)
def test_a_deferral_counts_towards_the_start_deadline(
    deadline_s: float, slot_after_s: float, state: LaunchState
) -> None:
    """It is a wait for a slot, and not an outage that is caught up."""
    deferred = every_second(id="deferred", schedule="* * * * *", priority_class=6, start_deadline_s=deadline_s)
    harness = in_a_burst(ROUND_LAUNCHES_MAX, deferred)
    commit_round(harness, after_s=1.0)  # The rest ends 2 s after the due time.
    harness.hold = False
    assert harness.history("deferred") == []
    harness.advance(slot_after_s - 1.0)
    harness.heartbeat("w1", slots_free=1_000)
    [launch] = harness.history("deferred")
    assert launch.state is state
    if state is LaunchState.MISSED:
        assert launch.reason.endswith("no worker could run it: w1 has no free slot")


def test_a_deferred_launch_is_caught_up_after_an_outage_of_its_workers() -> None:
    deferred = every_second(id="deferred", schedule="* * * * *", priority_class=6, start_deadline_s=3.0)
    harness = in_a_burst(ROUND_LAUNCHES_MAX, deferred)
    commit_round(harness, after_s=1.0)
    harness.hold = False
    harness.expire("w1")
    harness.advance(10)
    harness.add_worker("w1", incarnation="2")
    harness.heartbeat("w1", slots_free=1_000)
    harness.advance(1)
    assert harness.event_log("deferred") == [(60, "COMMITTED")]


def test_a_launch_that_waits_for_a_slot_counts_as_overlap() -> None:
    """With `skip`, the backlog holds one launch per job."""
    harness = CronHarness(every_second(), workers=("w1",))
    harness.lead()
    harness.heartbeat("w1", slots_free=0)
    harness.advance(2)
    assert [launch.state for launch in harness.history()] == [LaunchState.WAITING, LaunchState.SKIPPED]


@pytest.mark.parametrize("case", ["connected", "disconnected later", "reconnected", "new leader"])
def test_a_suspect_worker_keeps_what_it_may_have_received(case: str) -> None:
    """Its late result counts, and no other worker runs the launch."""
    harness = CronHarness(every_second())
    harness.lead()
    if case == "reconnected":
        harness.close_session("w1")
    harness.advance(1)
    if case == "reconnected":
        harness.open_session("w1")
    if case == "new leader":
        harness.lead()
    if case != "connected":
        harness.close_session("w1")
    harness.suspect("w1")
    harness.advance(8)
    harness.finish(harness.orders[0])
    assert {order.node_id for order in harness.orders} == {"w1"}
    assert harness.launch(1).state is LaunchState.SUCCEEDED
