"""Record the events of one pool in one dispatcher. reports.py reads them. No I/O.

Invariant: a task's time to start, to its first output and to success are each observed once per run, from when it was
first due. Time that the task asked for does not count: its delay, its waits for a time, a signal or a child, and the
delay of a `RetryAfter`. Failed attempts, their backoff and throttling do count, because the caller waits through them.
"""

from __future__ import annotations

from msgspec import Struct

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptResult
from coordinator.api.v1.task_pb2 import ClassStats, Task
from coordinator.common.metrics.registry import RATE_WINDOW_S
from coordinator.common.metrics.samples import ActiveUsers, EventWindow
from coordinator.fleet.tasks.model import CLASSES, RETRIED_OUTCOMES, Priority
from worker_agent.tasks.dispatcher.context import Observer
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.instances import Claim
from worker_agent.tasks.dispatcher.progress import ProgressMeter
from worker_agent.tasks.dispatcher.symptoms import SymptomMeter

_RATES = frozenset({"request_rate", "refusal_rate", "attempt_rate"})
PLAUSIBLE_DELAY_S_MAX = 1e10
"""The upper bound, in seconds, on a `RetryAfter` delay that is excluded from a task's latency.

The handler chooses the delay, and a longer one would overflow the task's timestamps.
"""


class EventKey(Struct, frozen=True):
    """The key under which metric events are summed: metric name, priority class and pipeline stage."""

    metric: str
    priority: Priority
    stage: str


class LoadMeter:
    """Collects the events of one pool, and passes each to `observer`."""

    def __init__(self, observer: Observer, now_s: float) -> None:
        self.totals = {priority: ClassStats(priority=priority) for priority in CLASSES}
        """The counters of each class, since the worker started."""
        self.rates = EventWindow[EventKey](now_s, RATE_WINDOW_S)
        self.events = EventWindow[EventKey](now_s)
        self.symptoms = SymptomMeter(now_s)
        self.progress = ProgressMeter()
        self._observer = observer
        self._users = ActiveUsers()
        self._new_users: set[str] = set()
        """The users seen since the last report. They are hashed at the next report, so that no task pays for it."""

    def observe(self, metric: str, entry: QueueEntry, value: float) -> None:
        """Record one value of a metric under a task's class and stage, and count the task's user as active."""
        window = self.rates if metric in _RATES else self.events
        window.add(EventKey(metric, entry.priority, entry.stage), value)
        self._new_users.add(entry.user)
        self._observer(metric, entry, value)

    def user_hashes(self, now_s: float) -> list[int]:
        """Return a sketch of the recently active users."""
        if self._new_users:
            self._users.add(self._new_users, now_s)
            self._new_users = set()
        return self._users.hashes(now_s)

    def on_submitted(self, entry: QueueEntry) -> None:
        """Count a new task in the request rate, unless it only wakes a resident."""
        if not entry.is_resident:
            self.totals[entry.priority].submitted_total += 1
            self.observe("request_rate", entry, 1)

    def on_refused(self, entry: QueueEntry) -> None:
        """Count a task that was turned away for lack of slots, so that the autoscaler and the alerts see it."""
        self.observe("request_rate", entry, 1)
        self.observe("refusal_rate", entry, 1)
        self.observe("sla_percent", entry, 0)

    def on_started(self, claim: Claim, now_ms: int) -> None:
        """Note that a task's handler has been called for the first time."""
        task = claim.task
        entry = claim.entry
        # The instance's clock can be a few milliseconds off, so keep its time between the claim and now.
        claimed_ms = task.attempts[-1].started_unix_ms
        task.started_unix_ms = min(max(claim.report.started_unix_ms, claimed_ms), now_ms)
        if entry.is_resident:
            return
        waited_ms = max(0, task.started_unix_ms - task.latency_origin_unix_ms)
        is_in_sla = waited_ms <= CLASSES[entry.priority].sla_s * 1000
        totals = self.totals[entry.priority]
        totals.started_total += 1
        if is_in_sla:
            totals.started_in_sla_total += 1
        self.observe("wait_time", entry, waited_ms)
        self.observe("sla_percent", entry, 100 if is_in_sla else 0)

    def on_first_output(self, claim: Claim, now_ms: int) -> None:
        """Note an attempt's first output, which may be its task's first too."""
        claim.first_output_ms = now_ms - claim.task.attempts[-1].started_unix_ms - claim.idle_ms(now_ms)
        if claim.task.has_output:
            return
        claim.task.has_output = True
        latency_ms = _latency_ms(claim, now_ms)
        self.observe("first_output_time", claim.entry, latency_ms)
        self.observe("task_latency", claim.entry, latency_ms)

    def on_end(self, claim: Claim, result: AttemptResult, *, duration_ms: int, now_ms: int) -> None:
        """Record the end of an attempt, and exclude the waits that the task asked for from its latency."""
        entry = claim.entry
        totals = self.totals[entry.priority]
        has_succeeded = result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED
        has_failed = result.outcome in RETRIED_OUTCOMES
        is_rejected = result.outcome == task_pb2.ATTEMPT_OUTCOME_REJECTED
        if not entry.is_resident:
            self.observe("attempt_rate", entry, 1)
        # Other outcomes, such as a suspension or a cancellation, say nothing about the handler.
        if has_succeeded or has_failed or is_rejected:
            self.observe("error_rate", entry, 0 if has_succeeded else 100)
            self.symptoms.on_result(entry.name, result)
        if has_succeeded or has_failed:
            service_ms = max(0, duration_ms - claim.report.provider_wait_ms)  # Or an outage would look like demand.
            totals.service_s_total += service_ms / 1000
            self.observe("service_time", entry, service_ms)
        if has_succeeded:
            self.observe("tasks_completed", entry, 1)
            latency_ms = _latency_ms(claim, now_ms)
            self.observe("response_time", entry, latency_ms)
            if not claim.task.has_output:
                self.observe("task_latency", entry, latency_ms)
        if has_failed:
            totals.failed_total += 1
        self.progress.on_end(claim, result.outcome)

        claim.task.latency_origin_unix_ms += claim.idle_ms(now_ms)
        if result.outcome == task_pb2.ATTEMPT_OUTCOME_FAILED and 0 < result.retry_after_s < PLAUSIBLE_DELAY_S_MAX:
            claim.task.latency_origin_unix_ms += round(1000 * result.retry_after_s)

    def on_expired(self, entry: QueueEntry, task: Task) -> None:
        """Count a task that ran out of time while it was waiting."""
        self.observe("error_rate", entry, 100)
        self.symptoms.on_result(entry.name, None)
        if not task.started_unix_ms:  # Otherwise its start has been counted.
            self.observe("sla_percent", entry, 0)


def _latency_ms(claim: Claim, now_ms: int) -> int:
    return max(0, now_ms - claim.task.latency_origin_unix_ms - claim.idle_ms(now_ms))
