"""Client back pressure: limit the operations in flight, and make further callers wait in order.

Waiting in the client is cheap. Waiting at a worker is not: attempts time out there and are repeated, so that the worker
spends its time on operations whose callers have gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from weakref import WeakValueDictionary

from coordinator.model.errors import Overloaded


class Windows:
    """A limit on concurrent attempts for each destination. Bound to one event loop."""

    def __init__(self, kind: str, size: int) -> None:
        self._kind = kind
        self._size = size
        self._windows: WeakValueDictionary[Hashable, asyncio.Semaphore] = WeakValueDictionary()

    async def acquire(self, destination: Hashable, wait_s: float) -> asyncio.Semaphore:
        """Take a slot and return the semaphore to release. Raises Overloaded after `wait_s`."""
        if (window := self._windows.get(destination)) is None:
            window = self._windows[destination] = asyncio.Semaphore(self._size)
        if not window.locked():
            await window.acquire()
            return window
        try:
            async with asyncio.timeout(wait_s):
                await window.acquire()
        except TimeoutError:
            raise Overloaded(
                f"timed out behind {self._size} unanswered requests to {self._kind} {destination}; "
                "send fewer at once or allow more time"
            ) from None
        return window
