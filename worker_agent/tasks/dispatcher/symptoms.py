"""Measure whether a dispatcher's work is late, stuck or failing, and say why. No I/O.

Invariant: the notes on a sample never quote a user or an app. They are shown to the reader role and sent with alerts,
so they only name handlers, lines of code, exception types and the hosts of models.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import NamedTuple

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptResult, InstanceStatus
from coordinator.api.v1.metrics_pb2 import HandlerResults
from coordinator.common.metrics.samples import EventWindow, Sample
from coordinator.common.model import errors
from coordinator.fleet.tasks.model import CLASSES, SUMMARY_TASK_PREFIX
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.instances import Claim
from worker_agent.tasks.dispatcher.obstacles import CAUSE_CHARS_MAX, Obstacles
from worker_agent.tasks.dispatcher.queues import Lane
from worker_agent.tasks.dispatcher.wait_reason import WaitReason

FAILURES_MIN = 5
"""The number of recent failures from which a handler counts towards "handler_error_rate".

It exceeds the attempts of one task, so that a single bad input does not look like a failing handler.
"""
STREAK_TTL_S = 12 * 3600
"""Seconds after its last failure until a streak of consecutive failures is forgotten.

It is twice the longest delay before a thread's summary is tried again.
"""
STREAK_TASKS_MAX = 100
"""The maximum number of failures kept in a handler's streak, because every heartbeat carries the time of each."""
_EXCEPTION = re.compile(r"(?P<type>\w{1,60})(?::|$)")
_REFUSALS = frozenset(
    kind.__name__
    for kind in (
        errors.InvalidArguments,
        errors.QuotaExceeded,
        errors.TaskCancelled,
        errors.UserErased,
        errors.UserSuspended,
    )
)
"""The names of the errors that a caller or an operator causes, which do not extend a handler's failure streak.

The app's own refusals are recognized by their error code instead.
"""
_OUTCOMES = {
    task_pb2.ATTEMPT_OUTCOME_TIMED_OUT: "times out",
    task_pb2.ATTEMPT_OUTCOME_LOST: "loses its instance",
    task_pb2.ATTEMPT_OUTCOME_CRASHED: "crashes its process",
}


class _Failures(NamedTuple):
    """How often one handler has failed lately."""

    percent: float
    attempts: float
    name: str


class _Streak(NamedTuple):
    """The failures of one handler since its last success."""

    attempts: int = 0
    last_s: float = 0


class _FailedTasks(NamedTuple):
    """The tasks of one handler that have failed for good since its last success, in one release."""

    times_ms: tuple[int, ...]
    app: str
    release: int
    last_s: float
    cause: str


class FailureStreaks:
    """Counts each handler's consecutive failed tasks. A quiet cluster has too few tasks for an error rate.

    A dispatcher sees only the tasks of its own shards, so the leader combines the `results` of all.

    Args:
        releases: A live view of the number of each app's current release.
    """

    def __init__(self, releases: Mapping[str, int]) -> None:
        self._releases = releases
        self._by_handler: dict[str, _FailedTasks] = {}
        self._succeeded_ms: dict[str, int] = {}

    def on_success(self, name: str, now_ms: int) -> None:
        """End a handler's streak."""
        self._by_handler.pop(name, None)
        self._succeeded_ms[name] = now_ms

    def on_final_failure(
        self, claim: Claim, result: AttemptResult, *, instance: InstanceStatus, now_s: float, now_ms: int
    ) -> None:
        """Count a task that has failed on this instance, and is not retried."""
        name = claim.entry.name
        has_own_alert = claim.entry.is_resident or name.startswith(SUMMARY_TASK_PREFIX)
        is_refusal = bool(result.error_code) or result.error.partition(":")[0] in _REFUSALS
        release = self._releases.get(instance.app, 0)
        is_old_code = instance.release < release or claim.task.attempts[-1].app_version != instance.app_version
        if has_own_alert or is_refusal or is_old_code:
            return
        self._forget_outdated(now_s)
        earlier = self._by_handler.get(name)
        times_ms = (*earlier.times_ms, now_ms) if earlier else (now_ms,)
        where = f"in release {release}, " if release else ""
        self._by_handler[name] = _FailedTasks(
            times_ms=times_ms[-STREAK_TASKS_MAX:],
            app=instance.app,
            release=release,
            last_s=now_s,
            cause=f"{where}task {name} {_describe_failure(result)}",
        )

    def results(self, now_s: float) -> list[HandlerResults]:
        """Return each handler's last success, and its failures since then."""
        self._forget_outdated(now_s)
        results = {
            name: HandlerResults(name=name, succeeded_unix_ms=at_ms) for name, at_ms in self._succeeded_ms.items()
        }
        for name, streak in self._by_handler.items():
            handler = results.setdefault(name, HandlerResults(name=name))
            handler.failed_unix_ms.extend(streak.times_ms)
            handler.cause = streak.cause
        return list(results.values())

    def _forget_outdated(self, now_s: float) -> None:
        for name, streak in list(self._by_handler.items()):
            if streak.release != self._releases.get(streak.app, 0) or now_s - streak.last_s >= STREAK_TTL_S:
                del self._by_handler[name]


class _LastStart(NamedTuple):
    """When a lane last started a task, as far as the reports have seen."""

    claim: int
    """The value of `Lane.last_claim` at that time. A different value shows that the lane has started another task."""
    seen_ms: int


class SymptomMeter:
    """Measures the failures and delays in one pool of one dispatcher."""

    def __init__(self, now_s: float) -> None:
        self._results = EventWindow[str](now_s)
        """By handler, 1 for each failure and 0 for each success."""
        self._last_failures: dict[str, str] = {}
        """By handler name, a description of its latest failure."""
        self._summary_failures: dict[str, _Streak] = {}
        """By name, the consecutive failures of each handler that summarizes threads. They run too rarely for a rate."""
        self._reported_s = now_s
        self._last_starts: dict[Lane, _LastStart] | None = None
        """When each lane was last seen to start a task, or None before the first report."""

    def on_result(self, name: str, result: AttemptResult | None) -> None:
        """Record an attempt that succeeded or failed, or with None a task that expired while it was waiting."""
        if result is not None and result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED:
            self._results.add(name, 0)
            self._summary_failures.pop(name, None)
        else:
            self._results.add(name, 1)
            self._last_failures[name] = f"task {name} {_describe_failure(result)}"
            if name.startswith(SUMMARY_TASK_PREFIX):
                streak = self._summary_failures.get(name, _Streak())
                self._summary_failures[name] = _Streak(streak.attempts + 1, self._reported_s)

    def report_failures(self, sample: Sample, now_s: float) -> None:
        """Add the error rate of the worst handler to a pool's sample, and say how the handlers fail."""
        handlers = [
            _Failures(percent=100 * failed / results, attempts=failed, name=name)
            for name, failed, results, _ in self._results.read(now_s)
            if failed
        ]
        worst = max((each for each in handlers if each.attempts >= FAILURES_MIN), default=None)
        sample.values["handler_error_rate"] = worst.percent if worst else 0
        if worst:
            sample.notes["handler_error_rate"] = self._last_failures[worst.name]
        if handlers:  # The pool's own rate is explained by the handler that adds most to it.
            most_frequent = max(handlers, key=lambda each: each.attempts)
            sample.notes["error_rate"] = self._last_failures[most_frequent.name]

        self._reported_s = now_s
        sample.values["summary_failures"] = 0
        for name, streak in self._summary_failures.items():
            if now_s - streak.last_s < STREAK_TTL_S:
                sample.add("summary_failures", streak.attempts)
                sample.notes["summary_failures"] = self._last_failures[name]

    def report_waits(
        self, sample: Sample, lanes: list[Lane], *, explain: Callable[[QueueEntry], WaitReason], now_ms: int
    ) -> None:
        """Set "overdue_time" and "stalled_time" in a pool's sample, each in milliseconds and for the worst lane.

        The first is how long a lane has been past its SLA. The second is how long it has also started no task.

        `lanes` are those that only need a slot. `explain` says why a task has not started.
        """
        sample.values["overdue_time"] = 0
        sample.values["stalled_time"] = 0
        last_starts = {}
        for lane in lanes:
            overdue_since_ms = lane.oldest.due_ms + round(1000 * CLASSES[lane.priority].sla_s)
            last_starts[lane] = self._last_start(lane, overdue_since_ms, now_ms)
            stalled_since_ms = max(overdue_since_ms, last_starts[lane].seen_ms)
            times_ms = {"overdue_time": now_ms - overdue_since_ms, "stalled_time": now_ms - stalled_since_ms}
            for metric, time_ms in times_ms.items():
                if time_ms > sample.values[metric]:
                    sample.values[metric] = time_ms
                    reason = explain(lane.oldest).summary  # An alert has its own advice.
                    sample.notes[metric] = f"task {lane.name} ({CLASSES[lane.priority].name}) waits: {reason}"
        self._last_starts = last_starts

    def _last_start(self, lane: Lane, overdue_since_ms: int, now_ms: int) -> _LastStart:
        if (
            self._last_starts is None
        ):  # After a failover, a stalled lane must not look as if it had just started a task.
            return _LastStart(lane.last_claim, seen_ms=overdue_since_ms)
        known = self._last_starts.get(lane)
        if known and known.claim == lane.last_claim:
            return known
        return _LastStart(lane.last_claim, seen_ms=now_ms)


def report_obstacles(sample: Sample, obstacles: Obstacles, *, slots_in_outage: int, parked: int, now_ms: int) -> None:
    """Add the metrics of outages, quotas and pauses to a pool's sample. `parked` is the number of THROTTLED tasks."""
    outages = obstacles.outages.values()
    longest = max(outages, key=lambda outage: outage.stalled_ms(now_ms), default=None)
    # A single pause may be only a slow replay.
    paused = [entry for entry, pause in obstacles.paused.items() if pause.is_repeated]
    sample.values.update(
        throttled_slots=slots_in_outage,
        tasks_throttled=sum(len(outage.entries) for outage in outages) - len(obstacles.retrying),
        throttled_time=longest.stalled_ms(now_ms) if longest else 0,
        tasks_over_quota=len(obstacles.over_quota) + parked,
        tasks_paused=len(paused),
    )
    if longest:
        sample.notes["throttled_time"] = longest.cause
        sample.notes["tasks_throttled"] = longest.cause
    if paused:
        oldest = min(paused, key=lambda entry: entry.sequence)
        pause = obstacles.paused[oldest]
        sample.notes["tasks_paused"] = (
            f"task {oldest.name}: {pause.cause}, in version {pause.version}, task {oldest.id}"
        )


def _describe_failure(result: AttemptResult | None) -> str:
    if result is None:
        return "expires before it starts"
    if result.outcome in _OUTCOMES:
        return _OUTCOMES[result.outcome]
    if result.provider_fault:
        return f"fails because {result.provider_fault[:CAUSE_CHARS_MAX]}"
    if result.error_code:  # Its message is for the user, and does not begin with the exception's type.
        return "refuses its user"
    exception = _EXCEPTION.match(result.error)
    return f"raises {exception['type']}" if exception else "fails"
