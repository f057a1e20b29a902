"""Measure whether a dispatcher's work is late, stuck or failing, and say why. Pure.

Notes reach readers and pagers. They name handlers, exception types and hosts, but never quote an error or a user.
"""

from __future__ import annotations

import re

from coordinator.api.v1 import task_pb2
from coordinator.features.monitoring.samples import EventWindow, Sample
from coordinator.features.tasks.model import CLASSES
from worker_agent.sdk.llm.errors import describe_fault
from worker_agent.tasks.dispatcher.decisions.machine import DispatchMachine
from worker_agent.tasks.dispatcher.decisions.queues import Entry, Lane, Phase
from worker_agent.tasks.dispatcher.decisions.table import Turn

FAILURES_MIN = 5
"""More than the attempts of one task, so that a single bad input is not a failing handler."""
_EXCEPTION = re.compile(r"(\w{1,60})(?::|$)")
_OUTCOMES = {
    task_pb2.ATTEMPT_OUTCOME_TIMED_OUT: "times out",
    task_pb2.ATTEMPT_OUTCOME_LOST: "loses its instance",
    task_pb2.ATTEMPT_OUTCOME_CRASHED: "crashes its process",
}


class SymptomMeter:
    """Follows the committed turns of one dispatcher."""

    def __init__(self, now_s: float) -> None:
        self._attempts = EventWindow[str](now_s)
        self._failures: dict[str, str] = {}
        """How each handler last failed."""
        self._moved: dict[Lane, tuple[int, int]] | None = None
        """Each lane's latest claim, and when that was first seen."""

    def observe(self, turn: Turn) -> None:
        """Record a committed turn."""
        for metric, entry, value in turn.observations:
            if metric == "error_rate":
                self._attempts.add(entry.name, value)
                if value:
                    self._failures[entry.name] = _describe_failure(entry)

    def report(self, pool: Sample, machine: DispatchMachine, lanes: list[Lane], now_s: float, now_ms: int) -> None:
        """Add the symptoms to a pool's sample. `lanes` are those that only need a slot."""
        self._report_failures(pool, now_s)
        self._report_waits(pool, machine, lanes, now_s, now_ms)
        _report_throttles(pool, machine, now_ms)

    def _report_failures(self, pool: Sample, now_s: float) -> None:
        rows = [(total / count, total / 100, name) for name, total, count, _ in self._attempts.read(now_s) if total]
        percent, _, name = max((row for row in rows if row[1] >= FAILURES_MIN), default=(0, 0, ""))
        pool.values["handler_error_rate"] = percent
        if name:
            pool.notes["handler_error_rate"] = self._failures[name]
        if rows:
            pool.notes["error_rate"] = self._failures[max(rows, key=lambda row: row[1])[2]]

    def _report_waits(
        self, pool: Sample, machine: DispatchMachine, lanes: list[Lane], now_s: float, now_ms: int
    ) -> None:
        earlier, self._moved = self._moved, {}
        pool.values.update(overdue_time=0, stalled_time=0)
        for lane in lanes:
            late_ms = lane.oldest.due_ms + round(1000 * CLASSES[lane.priority].sla_s)
            # A new dispatcher must not make a stalled lane look as if it had moved.
            claim, moved_ms = (lane.last_claim, late_ms) if earlier is None else earlier.get(lane, (-1, 0))
            moved_ms = moved_ms if claim == lane.last_claim else now_ms
            self._moved[lane] = lane.last_claim, moved_ms
            for metric, since_ms in (("overdue_time", late_ms), ("stalled_time", max(late_ms, moved_ms))):
                if now_ms - since_ms > pool.values[metric]:
                    pool.values[metric] = now_ms - since_ms
                    reason = machine.waiting_reason(lane.oldest, now_s, now_ms).partition("; ")[0]
                    pool.notes[metric] = f"task {lane.name} ({CLASSES[lane.priority].name}) waits: {reason}"


def _report_throttles(pool: Sample, machine: DispatchMachine, now_ms: int) -> None:
    table, throttled = machine.table, machine.table.throttled
    waiting, running = len(throttled.by_provider) if throttled.stalled_ms(now_ms) else 0, 0
    if machine.is_throttled(now_ms):
        attempts = (entry for instance in machine.instances.values() for entry in instance.running.values())
        running = sum(entry in throttled.by_provider for entry in attempts)
        queued = sum(count for (_, phase), count in table.class_counts.items() if phase is Phase.READY)
        # The two overlap, and counting their union would visit every task.
        waiting = max(waiting - running, queued)
    stalled_ms = throttled.stalled_ms(now_ms)
    pool.values.update(
        throttled_slots=running,
        tasks_throttled=waiting,
        throttled_time=stalled_ms,
        tasks_over_quota=len(throttled.by_quota) + sum(table.class_counts[each, Phase.THROTTLED] for each in CLASSES),
    )
    if stalled_ms:
        pool.notes["throttled_time"] = throttled.fault or "a handler raises Throttled(pool=True)"


def _describe_failure(entry: Entry) -> str:
    task = entry.record
    if task is None or not task.attempts:
        return f"task {entry.name} {'fails' if task is None else 'expires before it starts'}"
    # A retry without delay may already have started.
    attempt = next((each for each in reversed(task.attempts) if each.finished_unix_ms), task.attempts[-1])
    if outcome := _OUTCOMES.get(attempt.outcome):
        return f"task {entry.name} {outcome}"
    if fault := describe_fault(attempt.error):
        return f"task {entry.name} fails because {fault}"
    kind = _EXCEPTION.match(attempt.error)
    return f"task {entry.name} " + (f"raises {kind[1]}" if kind else "fails")
