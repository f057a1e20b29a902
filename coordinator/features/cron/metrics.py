"""Prometheus metrics for cron.

Only the leader updates the `coordinator_cron_*` metrics, so summing over masters counts no event twice. Entries applied
while no leader is ready are not counted, but do appear in the launch history. Counters reset when a master restarts. A
summary record of many missed or skipped times counts once. Start times come from the worker's clock.

Every master exports `coordinator_launches`, `coordinator_jobs` and `coordinator_jobs_without_owner`.

Useful alerts: an increase in `cron_launches_ended_total` with state missed or lost, a high 99th percentile of
`cron_launch_lateness_seconds`, and a growing `cron_waiting`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from prometheus_client import CollectorRegistry, Counter, Histogram
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from coordinator.common.model.cron import Launch, LaunchState, LaunchTrigger
from coordinator.core.machine.state import State, Transition
from coordinator.features.cron.machine.tables import JOBS, LAUNCH_COUNTS, LaunchChanged

PREFIX = "coordinator_"
LATENESS_SECONDS = (
    *(0.001, 0.0025, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5),
    *(1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1_800.0, 3_600.0),
)
"""Histogram bucket bounds for the delay between a launch's due time and its start, in seconds.

A healthy cluster stays within 20 ms. The larger buckets cover failover, queueing and catch-up.
"""
RETRIED = (LaunchState.LOST, LaunchState.FAILED, LaunchState.TIMED_OUT)


class CronMetrics(Collector):
    """Collects one master's cron metrics."""

    def __init__(self, registry: CollectorRegistry, state: Callable[[], State], is_leading: Callable[[], bool]) -> None:
        """Register the metrics. `is_leading` tells whether this master is running the leader's controllers."""
        self._state = state
        self._is_leading = is_leading
        self._lateness = Histogram(
            f"{PREFIX}cron_launch_lateness_seconds",
            "Delay between a scheduled launch's due time and its first start, in seconds.",
            buckets=LATENESS_SECONDS,
            registry=registry,
        )
        self._ended = Counter(
            f"{PREFIX}cron_launches_ended",
            "Launches that ended while this master was leader, by final state.",
            ("state",),
            registry=registry,
        )
        self._retries = Counter(
            f"{PREFIX}cron_retries",
            "Retries while this master was leader, by the previous attempt's result.",
            ("after",),
            registry=registry,
        )
        self._declines = Counter(
            f"{PREFIX}cron_declines",
            "Attempts declined by workers while this master was leader, usually for lack of a slot.",
            registry=registry,
        )
        # Export zeros so that Prometheus sees the first event as an increase.
        for state_ in LaunchState:
            if state_.has_ended:
                self._ended.labels(state_.name.lower())
        for state_ in RETRIED:
            self._retries.labels(state_.name.lower())
        registry.register(self)

    def on_transition(self, transition: Transition) -> None:
        """Count the launch changes in an applied entry if this master is the leader."""
        if not self._is_leading():
            return
        for change in transition.changes:
            if isinstance(change, LaunchChanged):
                self._count(change.before, change.after)

    def _count(self, before: Launch | None, after: Launch) -> None:
        lateness_ms = after.lateness_ms
        has_just_started = lateness_ms is not None and (before is None or before.lateness_ms is None)
        if has_just_started and lateness_ms is not None and after.trigger is LaunchTrigger.SCHEDULE:
            # Below 0 when the worker's clock is behind the leader's.
            self._lateness.observe(max(0, lateness_ms) / 1_000)
        if after.state.has_ended and (before is None or not before.state.has_ended):
            self._ended.labels(after.state.name.lower()).inc()
        if before is None:
            return
        if before.state is LaunchState.COMMITTED and not after.state.has_ended and _is_declined(before, after):
            self._declines.inc()
        # Reassignment after a decline is not a retry.
        last = after.earlier_attempts[-1] if after.earlier_attempts else None
        if last is not None and after.attempt > before.attempt and last.attempt == after.attempt - 1:
            self._retries.labels(last.state.name.lower()).inc()

    def describe(self) -> Iterable[Metric]:
        """Return nothing, which stops the registry from calling `collect` at registration."""
        return ()

    def collect(self) -> Iterable[Metric]:
        """Yield gauges computed from the current state."""
        jobs = JOBS.of(self._state())
        yield GaugeMetricFamily(f"{PREFIX}jobs", "Cron jobs.", value=len(jobs))
        unowned = sum(not job.owner for job in jobs.values())
        yield GaugeMetricFamily(f"{PREFIX}jobs_without_owner", "Cron jobs without an owner.", value=unowned)
        launches = LAUNCH_COUNTS.of(self._state())
        by_state = GaugeMetricFamily(f"{PREFIX}launches", "Launches in the history, by state.", labels=("state",))
        for state in LaunchState:
            by_state.add_metric((state.name.lower(),), launches.get(state, 0))
        yield by_state
        if self._is_leading():
            running = launches.get(LaunchState.RUNNING, 0) + launches.get(LaunchState.COMMITTED, 0)
            yield GaugeMetricFamily(f"{PREFIX}cron_running", "Launches that are dispatched or running.", value=running)
            waiting = launches.get(LaunchState.WAITING, 0)
            yield GaugeMetricFamily(
                f"{PREFIX}cron_waiting",
                "Launches waiting for an earlier run, a retry backoff, the catch-up throttle or a worker slot.",
                value=waiting,
            )


def _is_declined(before: Launch, after: Launch) -> bool:
    """Return whether a worker declined the attempt: it ended without being added to `earlier_attempts`."""
    is_over = after.attempt > before.attempt or after.state is LaunchState.WAITING
    return is_over and after.earlier_attempts == before.earlier_attempts
