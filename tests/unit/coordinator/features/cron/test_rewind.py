"""Jobs go on after the leader's clock was set back."""

from __future__ import annotations

from coordinator.common.model.cron import CatchUpPolicy, OverlapPolicy
from coordinator.features.cron.scheduler.clock_monitor import STEADY_S
from tests.support.drivers.cron import CronHarness, every_second


def leading(schedule: str, catch_up: CatchUpPolicy = CatchUpPolicy.NONE) -> CronHarness:
    spec = every_second(schedule=schedule, overlap=OverlapPolicy.ALLOW, overlap_limit=1000, catch_up=catch_up)
    harness = CronHarness(spec)
    harness.lead(dispatch_timeout_s=100_000.0)
    return harness


def launches_in(harness: CronHarness, seconds: float) -> int:
    before = {order.launch.key for order in harness.orders}
    harness.advance(seconds)
    return len({order.launch.key for order in harness.orders} - before)


def test_a_frequent_job_goes_on_after_a_correction() -> None:
    """It also runs when the times of the wrong clock really come, under keys that no worker has seen."""
    harness = leading("*/20 * * * * *")
    for _ in range(2):
        harness.clock.step_wall(600)
        harness.advance(60)
        harness.clock.step_wall(-600)
        harness.advance(STEADY_S + 10)
        assert launches_in(harness, 100) == 5
    assert launches_in(harness, 600) == 30


def test_a_time_that_ran_early_is_not_repeated() -> None:
    """The clock steps just past an hourly job's time, and back."""
    harness = leading("0 * * * *")
    harness.clock.step_wall(3600 - harness.clock.wall_ms() / 1000 % 3600)
    assert launches_in(harness, 5) == 1
    harness.clock.step_wall(-600)
    assert (launches_in(harness, 4000), launches_in(harness, 300)) == (0, 1)


def test_a_clock_that_was_wrongly_set_back_repeats_no_backlog() -> None:
    """When it is corrected, the job does not catch up on the hours that it has run."""
    harness = leading("0 * * * *", CatchUpPolicy.ALL)
    harness.advance(3 * 3600 + 600)
    harness.clock.step_wall(-3 * 3600)
    harness.advance(2 * STEADY_S)
    harness.clock.step_wall(3 * 3600)
    assert (launches_in(harness, 60), launches_in(harness, 3600)) == (0, 1)
