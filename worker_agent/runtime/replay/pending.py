"""Decide what a set of waiting calls asks of the worker, and which of them ends first. Pure.

The invariant: waits end in the order of their end times and of the times at which their signals were sent. So the
outcome does not depend on how late the task runs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import NamedTuple

from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks.waits import WAITS_MAX, admits
from worker_agent.common.protocol.requests import Activity, Signal, Wait, Wakeup
from worker_agent.runtime.replay.work import Work

WaitOutcome = Signal | str | None
"""What has ended a wait: a signal, the id of a task that has ended, or None if the wait has timed out."""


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

    future: asyncio.Future[WaitOutcome] = field(default_factory=asyncio.Future)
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


def to_request(waits: Sequence[Pending], *, is_running: bool, is_held: bool, has_timer: bool) -> Wait:
    """Return one request for all the waits of an attempt.

    Args:
        waits: The calls that are waiting.
        is_running: Whether another branch has a step or a read in flight.
        is_held: Whether the attempt uses something that a replay cannot restore.
        has_timer: Whether one of its branches is inside `asyncio.timeout`.

    Raises:
        InvalidRequest: They wait for too many signal names.
    """
    signals = sorted({name for each in waits for name in each.signals})
    if len(signals) > WAITS_MAX:
        raise InvalidRequest(f"the handler waits for {len(signals)} signal names at once; use at most {WAITS_MAX}")
    children = sorted({task_id for each in waits for task_id in each.children})
    timed = [each for each in waits if each.until_ms]

    activity: Activity
    if is_running or not waits:
        activity = "running"
        children = []
    elif is_held or any(each.is_held for each in waits):
        activity = "held"
    elif len(children) > WAITS_MAX:
        activity = "held"  # A suspended task could not be woken by all of them.
    elif timed:
        activity = "committed"
    elif has_timer:
        activity = "held"  # It only awaits children, and a suspended task would lose the timer.
    else:
        activity = "awaiting"

    return Wait(
        activity=activity,
        until_unix_ms=min((each.until_ms for each in timed), default=0),
        signals=signals,
        children=children[:WAITS_MAX],
        since_unix_ms=max((each.started_ms for each in timed), default=0),
        senders=sorted({rule for each in waits for rule in each.senders}),
        schemas={name: each.schema for each in waits if each.schema for name in each.signals},
    )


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
