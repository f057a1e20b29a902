"""Measure how long attempts go without progress: the running ones, and past ones that succeeded or suspended. Pure.

The leader compares the two; see coordinator/features/monitoring/hangs.py.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.metrics_pb2 import HandlerProgress
from worker_agent.tasks.dispatcher.instances import Claim

SUCCESSES_REMEMBERED = 100
"""The usual time without progress is the maximum over the last 100 to 200 successes: this many, up to twice as many."""
_ENDED_WELL = (task_pb2.ATTEMPT_OUTCOME_SUCCEEDED, task_pb2.ATTEMPT_OUTCOME_SUSPENDED)


@dataclass(slots=True)
class _History:
    successes: int = 0
    quiet_s_max: int = 0
    earlier_quiet_s_max: int = 0
    sequence: int = 0
    """The sequence number of the newest task that has succeeded."""
    has_succeeded_lately: bool = False
    succeeded_ms: int = 0


class ProgressMeter:
    """Measures the progress of the attempts in one pool of one dispatcher."""

    def __init__(self) -> None:
        self._histories = defaultdict[str, _History](_History)
        self._quiet_s_max: dict[Claim, int] = {}
        """The longest time without progress of each running attempt."""

    def on_end(self, claim: Claim, outcome: task_pb2.AttemptOutcome.ValueType) -> None:
        """Record the end of an attempt."""
        name, quiet_s = claim.entry.name, self._quiet_s_max.pop(claim, 0)
        if outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED:
            history = self._histories[name]
            history.successes += 1
            history.sequence, history.has_succeeded_lately = max(history.sequence, claim.entry.sequence), True
            if history.successes % SUCCESSES_REMEMBERED == 0:
                history.earlier_quiet_s_max, history.quiet_s_max = history.quiet_s_max, 0
        if quiet_s and outcome in _ENDED_WELL:
            history = self._histories[name]
            history.quiet_s_max = max(history.quiet_s_max, quiet_s)
        elif quiet_s and outcome == task_pb2.ATTEMPT_OUTCOME_TIMED_OUT:
            # Create an empty history, so that a handler that has only ever timed out is not assumed to be slow.
            self._histories.setdefault(name, _History())

    def report(self, claims: Iterable[Claim], now_ms: int) -> list[HandlerProgress]:
        """Return the progress statistics of each handler. The cost is linear in the number of running attempts."""
        earlier, self._quiet_s_max = self._quiet_s_max, {}
        quiet = defaultdict[str, Counter[int]](Counter)
        overtaken = defaultdict[str, Counter[int]](Counter)
        for claim in claims:
            entry, is_waiting = claim.entry, claim.is_waiting
            since_ms = max(claim.task.attempts[-1].started_unix_ms, claim.report.progressed_unix_ms)
            quiet_s = 0 if is_waiting else max(0, now_ms - since_ms) // 1000
            if longest_s := max(quiet_s, earlier.get(claim, 0)):
                self._quiet_s_max[claim] = longest_s
            if not is_waiting:
                history = self._histories.get(entry.name)
                counts = overtaken if history and entry.sequence < history.sequence else quiet
                # Count an attempt as not quiet if it has already recovered from a longer silence.
                counts[entry.name][quiet_s if quiet_s == longest_s else 0] += 1
        reports = []
        for name in {*self._histories, *quiet, *overtaken}:
            report = HandlerProgress(name=name, quiet=quiet[name], overtaken=overtaken[name])
            if history := self._histories.get(name):
                if history.has_succeeded_lately:
                    history.has_succeeded_lately, history.succeeded_ms = False, now_ms
                report.usual_quiet_s = max(history.quiet_s_max, history.earlier_quiet_s_max)
                if history.successes:
                    report.since_success_s = max(0, now_ms - history.succeeded_ms) // 1000
            reports.append(report)
        return reports
