"""Count the tasks in a row that a handler has failed, across all shard workers. No I/O.

The workers' clocks order the results, so a failure within their skew of a success may be counted on its wrong side.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from coordinator.api.v1.metrics_pb2 import HandlerResults
from coordinator.common.metrics.samples import clean_note


class Streak(NamedTuple):
    """The number of one handler's tasks that have failed since its last success, and the latest failure's cause."""

    tasks: int = 0
    cause: str = ""


class StreakCounter:
    """Counts the consecutive failed tasks of each handler in one pool, from the reports of all dispatchers."""

    def __init__(self) -> None:
        self._succeeded_ms: dict[str, int] = {}
        """By name of a failing handler, the time of its last success in Unix milliseconds.

        The leader keeps it, because the worker that saw the success may stop.
        """

    def longest(self, reports: Sequence[HandlerResults]) -> Streak:
        """Take the current reports of all dispatchers, and return the longest streak of any handler."""
        failing = [report for report in reports if report.failed_unix_ms]
        succeeded_ms = {report.name: self._succeeded_ms.get(report.name, 0) for report in failing}
        for report in reports:
            if report.name in succeeded_ms:
                succeeded_ms[report.name] = max(succeeded_ms[report.name], report.succeeded_unix_ms)
        self._succeeded_ms = succeeded_ms

        tasks = Counter[str]()
        causes: dict[str, str] = {}
        for report in sorted(failing, key=lambda each: each.failed_unix_ms[-1]):
            tasks[report.name] += sum(at_ms >= succeeded_ms[report.name] for at_ms in report.failed_unix_ms)
            causes[report.name] = clean_note(report.cause)
        return max((Streak(count, causes[name]) for name, count in tasks.items() if count), default=Streak())
