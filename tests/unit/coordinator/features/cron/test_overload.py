"""A burst of due jobs runs late but once, and a slow worker is not treated as a dead one."""

import pytest

from coordinator.features.cron.model import LaunchState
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
    assert len(harness.held) == DECISIONS_IN_FLIGHT_MAX
    while harness.held:
        harness.release()
    harness.hold = False
    harness.advance(2)
    assert len(harness.orders) == 4
    assert harness.control is not None
    [warning] = harness.control.problems()
    assert warning.startswith(f"cron backlog: {count - 4} launches are waiting for a worker slot, the oldest for 2 s")
    for number in range(count):
        harness.finish(harness.orders[number])
    assert len({order.launch.job_id for order in harness.orders}) == len(harness.orders) == count
    assert not harness.control.problems()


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
