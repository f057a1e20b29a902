"""A master's cron launch metrics."""

from __future__ import annotations

import pytest
from prometheus_client import CollectorRegistry

from coordinator.api.v1 import command_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cron import Launch, LaunchAttempt, LaunchState, LaunchTrigger
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.state import State, Transition
from coordinator.features.cron.machine.tables import LAUNCH_COUNTS, LAUNCHES, LaunchChanged
from coordinator.features.cron.metrics import CronMetrics

DUE_MS = WallMs(1_700_000_000_000)


class Counted:
    """The metrics of a master whose leadership the test controls."""

    def __init__(self, *, leads: bool = True) -> None:
        self.leads = leads
        self.state = State()
        self.registry = CollectorRegistry()
        self.metrics = CronMetrics(self.registry, lambda: self.state, lambda: self.leads)

    def see(self, *states: Launch) -> None:
        """Apply successive states of a launch, starting with its creation."""
        before = None
        for after in states:
            launches = LAUNCHES.of(self.state).set(after.key, after)
            state = LAUNCHES.with_rows(State(), launches)
            self.state = LAUNCH_COUNTS.with_rows(state, Map(LAUNCH_COUNTS.build(state)))
            change = LaunchChanged(before, after)
            self.metrics.on_transition(Transition(self.state, command_pb2.CommandResult(), (change,)))
            before = after

    def value(self, name: str, **labels: str) -> float | None:
        """Return a sample's value, or None if it is absent."""
        return self.registry.get_sample_value(f"coordinator_{name}", labels)


def launch(
    state: LaunchState, *, attempt: int = 1, started_ms: int = 0, earlier: tuple[LaunchAttempt, ...] = ()
) -> Launch:
    """Return a launch that was due 100 ms after its scheduled time."""
    return Launch(
        job_id="tick",
        scheduled_at_ms=WallMs(DUE_MS - 100),
        due_ms=DUE_MS,
        attempt=attempt,
        worker="w1",
        state=state,
        started_ms=WallMs(started_ms),
        earlier_attempts=earlier,
    )


COMMITTED, RUNNING, SUCCEEDED = LaunchState.COMMITTED, LaunchState.RUNNING, LaunchState.SUCCEEDED


def test_a_launch_is_counted_once_as_it_starts_and_once_as_it_ends() -> None:
    """Lateness and the end are each counted once, even if the start is known only from the result."""
    counted = Counted()
    counted.see(launch(COMMITTED), launch(RUNNING, started_ms=DUE_MS + 15), launch(SUCCEEDED, started_ms=DUE_MS + 15))
    assert counted.value("cron_launch_lateness_seconds_count") == 1
    assert counted.value("cron_launch_lateness_seconds_sum") == pytest.approx(0.015)
    assert counted.value("cron_launch_lateness_seconds_bucket", le="0.02") == 1
    assert counted.value("cron_launch_lateness_seconds_bucket", le="0.01") == 0
    counted.see(launch(COMMITTED), launch(SUCCEEDED, started_ms=DUE_MS - 5))
    assert counted.value("cron_launch_lateness_seconds_count") == 2
    assert counted.value("cron_launches_ended_total", state="succeeded") == 2
    assert counted.value("cron_launches_ended_total", state="missed") == 0


def test_retries_are_counted_by_cause() -> None:
    """A second attempt counts as one retry and adds no lateness sample; the launch ends once."""
    counted = Counted()
    lost = (LaunchAttempt(1, "w1", LaunchState.LOST, started_ms=WallMs(DUE_MS + 2)),)
    counted.see(
        launch(COMMITTED),
        launch(RUNNING, started_ms=DUE_MS + 2),
        launch(LaunchState.WAITING, earlier=lost),
        launch(COMMITTED, attempt=2, earlier=lost),
        launch(RUNNING, attempt=2, started_ms=DUE_MS + 9_000, earlier=lost),
        launch(LaunchState.FAILED, attempt=2, started_ms=DUE_MS + 9_000, earlier=lost),
    )
    never_started = (LaunchAttempt(1, "w1", LaunchState.LOST),)
    counted.see(launch(COMMITTED), launch(COMMITTED, attempt=2, earlier=never_started))
    assert counted.value("cron_retries_total", after="lost") == 2
    assert counted.value("cron_retries_total", after="failed") == 0
    assert counted.value("cron_launch_lateness_seconds_count") == 1
    assert counted.value("cron_launches_ended_total", state="failed") == 1
    assert counted.value("cron_launches_ended_total", state="lost") == 0


def test_first_attempt_after_waiting_is_not_a_retry() -> None:
    """Going from attempt 0 to 1 is not a retry, and a manual launch adds no lateness sample."""
    counted = Counted()
    counted.see(launch(LaunchState.WAITING, attempt=0), launch(COMMITTED), launch(RUNNING, started_ms=DUE_MS + 1))
    assert counted.value("cron_retries_total", after="lost") == 0
    by_hand = Launch(
        "tick", WallMs(DUE_MS + 1), state=RUNNING, trigger=LaunchTrigger.MANUAL, started_ms=WallMs(DUE_MS + 900)
    )
    counted.see(by_hand)
    assert counted.value("cron_launch_lateness_seconds_count") == 1


def test_declines_are_not_counted_as_retries() -> None:
    """A decline is counted whether the next attempt is dispatched or waits; a loss is not a decline."""
    counted = Counted()
    waiting = launch(LaunchState.WAITING, attempt=2)
    counted.see(launch(COMMITTED), launch(COMMITTED, attempt=2), waiting, launch(COMMITTED, attempt=3))
    assert counted.value("cron_declines_total") == 2
    lost = (LaunchAttempt(1, "w1", LaunchState.LOST),)
    again = launch(COMMITTED, attempt=2, earlier=lost)
    counted.see(launch(COMMITTED), again, launch(COMMITTED, attempt=3, earlier=lost))
    assert counted.value("cron_declines_total") == 3
    assert counted.value("cron_retries_total", after="lost") == 1


def test_only_the_leader_counts() -> None:
    """A follower exports only the launch counts by state; a leader exports everything."""
    counted = Counted(leads=False)
    counted.see(launch(COMMITTED), launch(RUNNING, started_ms=DUE_MS))
    assert counted.value("cron_launch_lateness_seconds_count") == 0
    assert counted.value("cron_running") is None
    assert counted.value("launches", state="running") == 1
    counted.leads = True
    assert counted.value("cron_running") == 1
    assert counted.value("cron_waiting") == 0


def test_a_scrape_does_not_look_at_the_launches() -> None:
    """A scrape reads the state machine's counts, so its cost does not grow with the history."""
    counted = Counted()
    counted.state = LAUNCH_COUNTS.with_rows(State(), Map({RUNNING: 2, SUCCEEDED: 100_000}))
    assert counted.value("launches", state="succeeded") == 100_000
    assert counted.value("launches", state="lost") == 0
    assert counted.value("cron_running") == 2
