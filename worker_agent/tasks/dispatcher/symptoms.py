"""Measure whether a dispatcher's work is late, stuck or failing, and say why. Pure.

The notes on a sample are shown to the reader role and sent with alerts. They name handlers, steps, exception types and
hosts, and give the reason of an `Outage`. They never quote another error or a user.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptResult
from coordinator.features.monitoring.samples import EventWindow, Sample
from coordinator.features.tasks.model import CLASSES
from worker_agent.runtime.llm.errors import describe_fault
from worker_agent.tasks.dispatcher.queues import Lane, Phase

if TYPE_CHECKING:
    from worker_agent.tasks.dispatcher.pool import Pool

FAILURES_MIN = 5
"""More than the attempts of one task, so that a single bad input is not a failing handler."""
_EXCEPTION = re.compile(r"(\w{1,60})(?::|$)")
_OUTCOMES = {
    task_pb2.ATTEMPT_OUTCOME_TIMED_OUT: "times out",
    task_pb2.ATTEMPT_OUTCOME_LOST: "loses its instance",
    task_pb2.ATTEMPT_OUTCOME_CRASHED: "crashes its process",
}


class SymptomMeter:
    """Measures the failures and delays in one pool of one dispatcher."""

    def __init__(self, now_s: float) -> None:
        self._attempts = EventWindow[str](now_s)
        self._failures: dict[str, str] = {}
        """How each handler last failed."""
        self._moved: dict[Lane, tuple[int, int]] | None = None
        """Each lane's `last_claim`, and the time at which a report first saw that value."""

    def on_result(self, name: str, result: AttemptResult | None) -> None:
        """Record an attempt that succeeded or failed, or with None a task that expired while it was waiting."""
        has_failed = result is None or result.outcome != task_pb2.ATTEMPT_OUTCOME_SUCCEEDED
        self._attempts.add(name, 100 * has_failed)
        if has_failed:
            self._failures[name] = f"task {name} {_describe_failure(result)}"

    def report(self, pool: Sample, source: Pool, lanes: list[Lane], now_s: float, now_ms: int) -> None:
        """Add the symptoms to a pool's sample. `lanes` are those that only need a slot."""
        self._report_failures(pool, now_s)
        self._report_waits(pool, source, lanes, now_ms)
        _report_obstacles(pool, source, now_ms)

    def _report_failures(self, pool: Sample, now_s: float) -> None:
        rows = [(total / count, total / 100, name) for name, total, count, _ in self._attempts.read(now_s) if total]
        percent, _, name = max((row for row in rows if row[1] >= FAILURES_MIN), default=(0, 0, ""))
        pool.values["handler_error_rate"] = percent
        if name:
            pool.notes["handler_error_rate"] = self._failures[name]
        if rows:
            pool.notes["error_rate"] = self._failures[max(rows, key=lambda row: row[1])[2]]

    def _report_waits(self, pool: Sample, source: Pool, lanes: list[Lane], now_ms: int) -> None:
        earlier, self._moved = self._moved, {}
        pool.values.update(overdue_time=0, stalled_time=0)
        for lane in lanes:
            late_ms = lane.oldest.due_ms + round(1000 * CLASSES[lane.priority].sla_s)
            # In a new dispatcher's first report, a stalled lane must not look as if it had just started a task.
            claim, moved_ms = (lane.last_claim, late_ms) if earlier is None else earlier.get(lane, (-1, 0))
            moved_ms = moved_ms if claim == lane.last_claim else now_ms
            self._moved[lane] = lane.last_claim, moved_ms
            for metric, since_ms in (("overdue_time", late_ms), ("stalled_time", max(late_ms, moved_ms))):
                if now_ms - since_ms > pool.values[metric]:
                    pool.values[metric] = now_ms - since_ms
                    reason = source.waiting_reason(lane.oldest).partition("; ")[0]
                    pool.notes[metric] = f"task {lane.name} ({CLASSES[lane.priority].name}) waits: {reason}"


def _report_obstacles(pool: Sample, source: Pool, now_ms: int) -> None:
    obstacles, outages = source.obstacles, source.obstacles.outages.values()
    parked = sum(count for (_, _, phase), count in source.counts.items() if phase is Phase.THROTTLED)
    paused = [entry for entry, pause in obstacles.paused.items() if pause.is_repeated]
    worst = max(outages, key=lambda each: each.stalled_ms(now_ms), default=None)
    pool.values.update(
        throttled_slots=source.slots_in_outage(),
        tasks_throttled=sum(len(each.entries) for each in outages) - len(obstacles.retrying),
        throttled_time=worst.stalled_ms(now_ms) if worst else 0,
        tasks_over_quota=len(obstacles.over_quota) + parked,
        tasks_paused=len(paused),
    )
    if worst:
        pool.notes["throttled_time"] = pool.notes["tasks_throttled"] = worst.cause
    if paused:
        pause = obstacles.paused[entry := min(paused, key=lambda each: each.sequence)]
        difference = pause.cause.partition("; ")[0]  # The alert has its own advice.
        pool.notes["tasks_paused"] = f"task {entry.name}: {difference} (version {pause.version}, task {entry.id})"


def _describe_failure(result: AttemptResult | None) -> str:
    if result is None:
        return "expires before it starts"
    if outcome := _OUTCOMES.get(result.outcome):
        return outcome
    if fault := describe_fault(result.error):
        return f"fails because {fault}"
    return f"raises {kind[1]}" if (kind := _EXCEPTION.match(result.error)) else "fails"
