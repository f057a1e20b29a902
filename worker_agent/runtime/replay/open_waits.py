"""Index the waits of an attempt that have no outcome yet, and sum them up in one request to the worker. No I/O.

The monitor (waits.py) reads this whenever a step or a wait begins or ends. With 8,000 children that is about 30,000
times, so no method walks the waits for children or times. It walks only the few that wait for signals.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Callable
from operator import attrgetter

from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks.waits import WAITS_MAX
from worker_agent.common.protocol.requests import Activity, Signal, Wait, Wakeup
from worker_agent.runtime.replay.pending import Due, Pending, first_due

_END_ORDER = attrgetter("until_ms", "number")


class OpenWaits:
    """The waits of one attempt that have not ended."""

    def __init__(self) -> None:
        self.children: OrderedDict[str, int] = OrderedDict()
        """By the id of each awaited task, the number of waits for it. A plain dict would get slow to begin to iterate,
        because it skips the places of all deleted keys."""
        self.children_version = 0
        """Grows whenever a task is added to `children`, or removed."""
        self.leaving_count = 0
        """The number of waits with `is_leaving`."""
        self._count = 0
        self._held_count = 0
        self._numbers = itertools.count()
        self._for_signals: dict[Pending, None] = {}
        self._timed: list[Pending] = []
        """The waits with an end time, in `_END_ORDER`."""
        self._starts_ms: list[int] = []
        """Their start times, in ascending order."""

    def add(self, pending: Pending) -> None:
        """Add a wait that begins."""
        pending.number = next(self._numbers)
        self._tally(pending, change=1)
        if pending.signals:
            self._for_signals[pending] = None
        if pending.until_ms:
            insort(self._timed, pending, key=_END_ORDER)
            insort(self._starts_ms, pending.started_ms)
        for task_id in pending.children:
            if task_id not in self.children:
                self.children[task_id] = 0
                self.children_version += 1
            self.children[task_id] += 1

    def remove(self, pending: Pending) -> None:
        """Remove a wait that has ended."""
        self._tally(pending, change=-1)
        if pending.signals:
            del self._for_signals[pending]
        if pending.until_ms:
            del self._timed[bisect_left(self._timed, _END_ORDER(pending), key=_END_ORDER)]
            del self._starts_ms[bisect_left(self._starts_ms, pending.started_ms)]
        for task_id in pending.children:
            self.children[task_id] -= 1
            if not self.children[task_id]:
                del self.children[task_id]
                self.children_version += 1

    def _tally(self, pending: Pending, *, change: int) -> None:
        self._count += change
        if pending.is_held:
            self._held_count += change
        if pending.is_leaving:
            self.leaving_count += change

    def takes(self, signal: Signal) -> bool:
        """Return whether a signal may end any wait."""
        return any(each.takes(signal) for each in self._for_signals)

    def first_due(self, wakeup: Wakeup) -> Due | None:
        """Return the wait whose signal or end time came first, if any has come."""
        candidates = {*self._for_signals, *self._timed[:1]}
        return first_due(sorted(candidates, key=attrgetter("number")), wakeup)

    def activity(self, *, is_running: bool, is_held: bool, has_timer: Callable[[], bool]) -> Activity:
        """Return what the attempt is doing.

        Args:
            is_running: Whether another branch has a step or a read in flight.
            is_held: Whether the attempt uses something that a replay cannot restore.
            has_timer: Tells whether one of its branches is inside `asyncio.timeout`.
        """
        if is_running or not self._count:
            return "running"
        if is_held or self._held_count:
            return "held"
        if len(self.children) > WAITS_MAX:
            return "held"  # A suspended task could not be woken by all of them.
        if self._timed:
            return "committed"
        if has_timer():
            return "held"  # It only awaits children, and a suspended task would lose the timer.
        return "awaiting"

    def to_request(self, activity: Activity, *, children_max: int) -> Wait:
        """Return one request for all waits, which lists up to `children_max` of the awaited tasks.

        Raises:
            InvalidRequest: They wait for too many signal names.
        """
        signals = sorted({name for each in self._for_signals for name in each.signals})
        if len(signals) > WAITS_MAX:
            raise InvalidRequest(f"the handler waits for {len(signals)} signal names at once; use at most {WAITS_MAX}")
        return Wait(
            activity=activity,
            until_unix_ms=self._timed[0].until_ms if self._timed else 0,
            signals=signals,
            children=[] if activity == "running" else sorted(itertools.islice(self.children, children_max)),
            since_unix_ms=self._starts_ms[-1] if self._timed else 0,
            senders=sorted({rule for each in self._for_signals for rule in each.senders}),
            schemas={name: each.schema for each in self._for_signals if each.schema for name in each.signals},
        )
