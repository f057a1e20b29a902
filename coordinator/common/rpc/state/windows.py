"""Client back pressure: limit the operations in flight, and make further callers wait in order.

Waiting in the client is cheap. Waiting at a worker is not: attempts time out there and are repeated, so that the worker
spends its time on operations whose callers have gone.

A worker's window grows while its responses are fast and shrinks while they are slow or rejected, so many clients
together also keep its queue short. A shard may use half of it, so one stalled shard does not block the others.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Hashable
from weakref import WeakValueDictionary

from coordinator.common.model.errors import Overloaded

WINDOW_MIN = 8
WINDOW_INITIAL = 32
WINDOW_MAX = 256
LATENCY_TARGET_S = 0.5
BATCH_WINDOW = 4
"""Batch RPCs in flight per worker."""


class Window:
    """A FIFO semaphore whose size can change. With a `parent`, it has half of the parent's size."""

    def __init__(self, name: str, size: int = 0, parent: Window | None = None) -> None:
        self._name = name
        self._size = size
        self._parent = parent
        self._in_flight = 0
        self._waiting: OrderedDict[asyncio.Future[None], None] = OrderedDict()

    @property
    def size(self) -> int:
        """The current limit."""
        return self._size if self._parent is None else self._parent.size // 2

    async def acquire(self, wait_s: float) -> Window:
        """Take a slot and return this window. Raises Overloaded after `wait_s`."""
        if self._in_flight < self.size and not self._waiting:
            self._in_flight += 1
            return self
        loop = asyncio.get_running_loop()
        granted: asyncio.Future[None] = loop.create_future()
        self._waiting[granted] = None
        timer = loop.call_later(wait_s, self._time_out, granted)
        try:
            await granted
        except asyncio.CancelledError:
            if not granted.cancelled() and granted.exception() is None:
                self.release()
            raise
        finally:
            timer.cancel()
            self._waiting.pop(granted, None)
            self._grant()
        return self

    def _time_out(self, granted: asyncio.Future[None]) -> None:
        if not granted.done():
            problem = f"timed out behind {self._in_flight} unanswered requests to {self._name}"
            granted.set_exception(Overloaded(f"{problem}; send fewer at once or allow more time"))

    def release(self) -> None:
        """Return a slot."""
        self._in_flight -= 1
        self._grant()

    def _grant(self) -> None:
        while self._waiting and self._in_flight < self.size:
            granted, _ = self._waiting.popitem(last=False)
            if not granted.done():
                self._in_flight += 1
                granted.set_result(None)

    def adapt(self, latency_s: float) -> None:
        """Resize after an attempt, before its slot is released. Pass infinity for a rejection or timeout."""
        if latency_s > LATENCY_TARGET_S:
            self._size = max(WINDOW_MIN, self._size - 1)
        elif self._in_flight >= self._size // 2:
            self._size = min(WINDOW_MAX, self._size + 1)


class Windows:
    """One client's windows. Each exists only while it is in use. Bound to one event loop."""

    def __init__(self) -> None:
        self._windows: WeakValueDictionary[Hashable, Window] = WeakValueDictionary()

    def for_operation(self, address: str, shard_id: int) -> tuple[Window, Window]:
        """Return the shard's and the worker's window, to be acquired in that order."""
        worker = self._get(address, f"worker {address}", WINDOW_INITIAL)
        return self._get((address, shard_id), f"shard {shard_id}", parent=worker), worker

    def for_batch(self, address: str) -> Window:
        """Return the window for batch RPCs to a worker."""
        return self._get((address, "batch"), f"worker {address}", BATCH_WINDOW)

    def _get(self, key: Hashable, name: str, size: int = 0, parent: Window | None = None) -> Window:
        if (window := self._windows.get(key)) is None:
            window = self._windows[key] = Window(name, size, parent)
        return window
