"""Describe a waiting call, and decide which of several ends first. No I/O.

The invariant: waits end in the order of their end times and of the times at which their signals were sent. So the
outcome does not depend on how late the task runs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, NamedTuple

from coordinator.fleet.tasks.waits import admits
from worker_agent.common.protocol.requests import Signal, Wakeup
from worker_agent.runtime.replay.work import Work

WaitOutcome = Signal | str | None
"""What has ended a wait: a signal, the id of a task that has ended, or None if the wait has timed out."""


class WaitFuture(asyncio.Future[WaitOutcome]):
    """A future that reports its end at once, whereas a done callback runs in the next event-loop iteration.

    In between, a step whose wait has been cancelled would still count as waiting.
    """

    on_end: Callable[[], None] | None = None

    def set_result(self, result: WaitOutcome, /) -> None:
        super().set_result(result)
        self._report_end()

    def set_exception(self, exception: type | BaseException, /) -> None:
        super().set_exception(exception)
        self._report_end()

    def cancel(self, msg: Any = None) -> bool:
        is_cancelled = super().cancel(msg)
        self._report_end()
        return is_cancelled

    def _report_end(self) -> None:
        on_end = self.on_end
        self.on_end = None
        if on_end:
            on_end()


@dataclass(eq=False, slots=True)
class Pending:
    """A `ctx` call that is waiting for a signal, a child task or a time."""

    work: Work | None
    """The innermost running step around the call, or None outside steps."""
    until_ms: int = 0
    """The Unix time at which the wait times out.

    It is 0 only if the call awaits a child's result, or is a step that may not start.
    """
    _: KW_ONLY
    started_ms: int = 0
    signals: Sequence[str] = ()
    children: Sequence[str] = ()
    senders: Sequence[str] = ()
    """The allowed senders of the signals, as "SIGNAL SENDER" items. See WakeCondition in task.proto."""
    schema: str = ""
    """The JSON Schema of the signals' values, or "" for any. With it, the task's owner refuses a sender's mistake."""
    is_leaving: bool = False
    """Whether it is a step that may not start, because the attempt must leave this process."""

    future: WaitFuture = field(default_factory=WaitFuture)
    number: int = 0
    """Its place in the order in which the attempt's waits began. Of two that are due at one time, the older ends."""
    signal_id: str = ""
    """The id of the signal that has ended the wait, or ""."""
    ended_ms: int = 0

    @property
    def is_held(self) -> bool:
        """Whether the wait is inside a step, so that the attempt must stay in memory and cannot be suspended."""
        if self.work is None:
            return False
        # Awaiting a child is a step itself. That one has nothing to lose, so only a step around it counts.
        return bool(self.until_ms) or self.work.parent is not None

    def takes(self, signal: Signal) -> bool:
        """Return whether a signal's name and sender allow it to end this wait.

        A signal that answers a specific question (`asked_unix_ms`) ends only the wait that asked that question.
        """
        if signal.asked_unix_ms and signal.asked_unix_ms != self.started_ms:
            return False
        return admits(self.signals, self.senders, signal.name, signal.sender)


class Due(NamedTuple):
    """A wait that can end now, with the Unix time of the cause and the signal, which is None for a timeout."""

    at_ms: int
    pending: Pending
    signal: Signal | None


def first_due(waits: Sequence[Pending], wakeup: Wakeup) -> Due | None:
    """Return the wait whose signal or end time came first, if any has come."""
    candidates = []
    for pending in waits:
        has_signal = False
        for signal in wakeup.signals:
            if pending.takes(signal):
                candidates.append(Due(signal.sent_unix_ms, pending, signal))
                has_signal = True
        # A signal that was sent after the end time is too late, even if this clock has not reached that time yet.
        if pending.until_ms and (has_signal or pending.until_ms <= wakeup.now_unix_ms):
            candidates.append(Due(pending.until_ms, pending, signal=None))
    return min(candidates, key=lambda each: each.at_ms, default=None)
