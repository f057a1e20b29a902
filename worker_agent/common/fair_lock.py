"""A lock that is shared fairly between callers, however many requests each of them has waiting."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary


class FairLock:
    """Each caller has at most one request in the shared queue."""

    def __init__(self) -> None:
        self._shared = asyncio.Lock()
        self._own: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def hold(self, caller: str) -> AsyncIterator[None]:
        """Hold the lock within the block."""
        async with self._own.setdefault(caller, asyncio.Lock()), self._shared:
            yield
