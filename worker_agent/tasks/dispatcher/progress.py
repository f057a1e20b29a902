"""Measure how long attempts go without progress: the running ones, and past ones that succeeded or suspended. No I/O.

Invariant: time in a wait never counts. The leader compares the two measures; see
coordinator/fleet/monitoring/hangs.py.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.metrics_pb2 import HandlerProgress
from worker_agent.tasks.dispatcher.instances import Claim

SUCCESSES_REMEMBERED = 100
"""The number of successes in one batch of a handler's history.

The usual time without progress is the maximum over the current and the previous batch, so over 100 to 200 successes.
"""
_ENDED_WELL = (task_pb2.ATTEMPT_OUTCOME_SUCCEEDED, task_pb2.ATTEMPT_OUTCOME_SUSPENDED)


@dataclass(slots=True)
class _History:
    """One handler's past successes and longest times without progress: the baseline for detecting hangs."""

    successes: int = 0
    quiet_s_max: int = 0
    """The longest time without progress, in the current batch of SUCCESSES_REMEMBERED."""
    earlier_quiet_s_max: int = 0
    """The longest time without progress in the previous batch of successes, in seconds."""
    sequence: int = 0
    """The sequence number of the newest task that has succeeded."""
    has_succeeded_lately: bool = False
    """Whether a task has succeeded since the last report. The next report then sets `succeeded_ms`."""
    succeeded_ms: int = 0


class ProgressMeter:
    """Measures the progress of the attempts in one pool of one dispatcher."""

    def __init__(self) -> None:
        self._histories = defaultdict[str, _History](_History)
        self._quiet_s_max: dict[Claim, int] = {}
        """The longest time without progress of each running attempt."""

    def on_end(self, claim: Claim, outcome: task_pb2.AttemptOutcome.ValueType) -> None:
        """Record the end of an attempt."""
        name = claim.entry.name
        quiet_s = self._quiet_s_max.pop(claim, 0)
        if outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED:
            history = self._histories[name]
            history.successes += 1
            history.sequence = max(history.sequence, claim.entry.sequence)
            history.has_succeeded_lately = True
            if history.successes % SUCCESSES_REMEMBERED == 0:
                history.earlier_quiet_s_max = history.quiet_s_max
                history.quiet_s_max = 0
        if quiet_s and outcome in _ENDED_WELL:
            history = self._histories[name]
            history.quiet_s_max = max(history.quiet_s_max, quiet_s)
        elif quiet_s and outcome == task_pb2.ATTEMPT_OUTCOME_TIMED_OUT:
            # Create an empty history, so that a handler that has only ever timed out is not assumed to be slow.
            self._histories.setdefault(name, _History())

    def report(self, claims: Iterable[Claim], now_ms: int) -> list[HandlerProgress]:
        """Return the progress statistics of each handler. The cost is linear in the number of running attempts."""
        earlier = self._quiet_s_max
        self._quiet_s_max = {}
        # By handler, the number of attempts by their seconds without progress. An attempt is *overtaken* if a newer
        # task has succeeded meanwhile.
        quiet = defaultdict[str, Counter[int]](Counter)
        overtaken = defaultdict[str, Counter[int]](Counter)
        for claim in claims:
            quiet_s = _quiet_s(claim, now_ms)
            longest_s = max(quiet_s, earlier.get(claim, 0))
            if longest_s:
                self._quiet_s_max[claim] = longest_s
            if claim.is_waiting:
                continue
            if quiet_s < longest_s:  # It has already recovered from a longer silence, so this one is no hang.
                quiet_s = 0
            name = claim.entry.name
            history = self._histories.get(name)
            if history and claim.entry.sequence < history.sequence:
                overtaken[name][quiet_s] += 1
            else:
                quiet[name][quiet_s] += 1

        reports = []
        for name in {*self._histories, *quiet, *overtaken}:
            report = HandlerProgress(name=name, quiet=quiet[name], overtaken=overtaken[name])
            if name in self._histories:
                _add_history(report, self._histories[name], now_ms)
            reports.append(report)
        return reports


def _quiet_s(claim: Claim, now_ms: int) -> int:
    if claim.is_waiting:
        return 0
    since_ms = max(claim.task.attempts[-1].started_unix_ms, claim.report.progressed_unix_ms)
    return max(0, now_ms - since_ms) // 1000


def _add_history(report: HandlerProgress, history: _History, now_ms: int) -> None:
    if history.has_succeeded_lately:
        history.has_succeeded_lately = False
        history.succeeded_ms = now_ms
    report.usual_quiet_s = max(history.quiet_s_max, history.earlier_quiet_s_max)
    if history.successes:
        report.since_success_s = max(0, now_ms - history.succeeded_ms) // 1000
