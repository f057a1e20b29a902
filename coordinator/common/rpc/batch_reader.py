"""Pass an async generator's items to another thread in batches. Waking a thread costs as much as decoding 50 items.

1. A batch has the items that the generator yields without waiting, usually those of one response. It is handed over as
   soon as the generator waits, so a live stream's item never waits for the next one.
2. Each batch needs a request. Without one, the generator stops at its next item, or at once after a full batch. A slow
   consumer is therefore at most one response behind.
3. The generator runs in one task from start to end, and is closed when that task ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from coordinator.common.runtime.background import BackgroundTasks

BATCH_ITEMS_MAX = 1_000
"""The size of the largest page. It also stops a generator that never waits."""


class BatchReader[Item]:
    """Reads one generator. Call its methods on the event loop. The first batch needs no request."""

    def __init__(self, items: AsyncGenerator[Item], deliver: Callable[[list[Item]], None], items_max: int) -> None:
        self._items = items
        self._deliver = deliver
        self._items_max = items_max
        self._batch: list[Item] = []
        self._is_requested = asyncio.Event()
        self._is_requested.set()
        self._task: asyncio.Task[object] | None = None

    async def run(self, calls: BackgroundTasks) -> None:
        """Deliver batches until the generator ends or raises. The running task is added to `calls`."""
        self._task = asyncio.current_task()
        assert self._task is not None
        calls.add(self._task)
        loop = asyncio.get_running_loop()
        try:
            async with aclosing(self._items):
                async for item in self._items:
                    self._batch.append(item)
                    if len(self._batch) == 1:
                        await self._is_requested.wait()
                        loop.call_soon(self._hand_over)  # This runs when the generator next waits.
                    if len(self._batch) == self._items_max:
                        self._hand_over()
                        await self._is_requested.wait()
        finally:
            # The items before an error arrive before it, requested or not.
            self._is_requested.set()
            self._hand_over()

    def request(self) -> None:
        """Ask for the next batch."""
        self._is_requested.set()

    async def close(self) -> None:
        """Stop the generator and wait for its cleanup. An error beyond the items that were consumed is dropped."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def _hand_over(self) -> None:
        if self._batch and self._is_requested.is_set():
            self._is_requested.clear()
            self._deliver(self._batch)
            self._batch = []
