"""Return recorded calls in the order in which they first ended, because concurrent branches can observe it."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable

GRACE_S = 0.1
"""How long later calls wait for one that this attempt has not made. It may never make it."""


class CompletionOrder:
    """The recorded calls of one scope, identified by their places in the journal."""

    def __init__(self, numbers: Iterable[float]) -> None:
        self._pending: OrderedDict[float, asyncio.Event | None] = OrderedDict.fromkeys(sorted(numbers))
        """A call has an event while it waits."""
        self._waiting = 0
        self._timer: asyncio.TimerHandle | None = None

    async def wait(self, number: float, load: Callable[[], Awaitable[None]] | None = None) -> None:
        """Wait until the earlier calls have returned. Then await `load`, for which the later calls wait too."""
        try:
            if number in self._pending and number != next(iter(self._pending)):
                turn = self._pending[number] = asyncio.Event()
                self._waiting += 1
                self._timer = self._timer or asyncio.get_running_loop().call_later(GRACE_S, self._skip_missing)
                try:
                    await turn.wait()
                finally:
                    self._waiting -= 1
            if load:
                if number in self._pending:
                    self._pending[number] = asyncio.Event()  # It is not missing.
                await load()
        finally:
            self._pending.pop(number, None)
            self._advance()

    def _advance(self) -> None:
        if self._timer:
            self._timer.cancel()
            self._timer = None
        if self._waiting:
            if turn := next(iter(self._pending.values())):
                turn.set()
            else:
                self._timer = asyncio.get_running_loop().call_later(GRACE_S, self._skip_missing)

    def _skip_missing(self) -> None:
        while self._waiting and next(iter(self._pending.values())) is None:
            self._pending.popitem(last=False)
        self._advance()
