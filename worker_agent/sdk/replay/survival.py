"""Decide which failures of steps the handler has survived, so that they are recorded with the next successful step.

A caller has survived its own failures, those that came before its asyncio task was created, and those of the finished
asyncio tasks that it waited for. Without the last two, a later step could keep a result that was built on a failure,
while the replay runs the failed step again and succeeds.
"""

from __future__ import annotations

import asyncio
import itertools
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from worker_agent.sdk.runtime import JournalEntry


@dataclass(eq=False)
class _Failure:
    entry: JournalEntry
    caller: object
    scope: object


Survived = tuple[_Failure, ...]

_survived: ContextVar[Survived] = ContextVar("survived failures", default=())
"""A new asyncio task inherits these."""


class Survival:
    """The unrecorded failures of one attempt."""

    def __init__(self) -> None:
        self._pending: dict[_Failure, None] = {}
        self._ticks = itertools.count()
        self._activity = WeakKeyDictionary[Any, tuple[int, int]]()
        """When each caller first and last began or ended a call."""

    def begin(self, caller: object, scope: object, *, owns_scope: bool) -> Survived:
        """Note the start of a call. Return the failures to pass to `take` if it succeeds."""
        inherited = set(_survived.get())
        survived = tuple(
            each
            for each in self._pending
            if each.caller is caller
            or each in inherited
            or (each.scope is scope and _is_handled(each.caller) and (owns_scope or self._waited(caller, each.caller)))
        )
        _survived.set(survived)
        self.touch(caller)
        return survived

    def touch(self, caller: object) -> None:
        """Note that a caller is active."""
        tick = next(self._ticks)
        self._activity[caller] = self._activity.get(caller, (tick,))[0], tick

    def fail(self, caller: object, scope: object, entry: JournalEntry) -> None:
        """Hold a failure until it is known to be survived."""
        self._pending[failure := _Failure(entry, caller, scope)] = None
        _survived.set((*_survived.get(), failure))

    def take(self, survived: Survived) -> list[JournalEntry]:
        """Remove failures, and return the entries of those that no other call has taken."""
        taken = [each for each in survived if each in self._pending]
        for each in taken:
            del self._pending[each]
        return [each.entry for each in taken]

    def end(self, scope: object) -> list[JournalEntry]:
        """Remove and return the failures of a scope that has ended."""
        return self.take(tuple(each for each in self._pending if each.scope is scope))

    def _waited(self, caller: object, other: object) -> bool:
        """Asyncio does not tell who waits for whom, but a caller that waits makes no calls meanwhile."""
        return caller not in self._activity or self._activity[caller][1] < self._activity[other][0]


def _is_handled(caller: object) -> bool:
    """Return whether a caller is an asyncio task that has finished, and its exception, if any, has been retrieved."""
    # `exception()` would itself count as retrieving it.
    return isinstance(caller, asyncio.Task) and caller.done() and not getattr(caller, "_log_traceback", False)
