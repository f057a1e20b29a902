"""The clock of `AppTester`. It stands still while a task runs, and jumps when all of them wait."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from worker_agent.sdk.runtime import Signal, Wait, Wakeup

BUSY_S = 1.0
"""The real time that `settle` gives a task which waits in one branch and runs in another."""


class VirtualClock:
    """Serves the waits of all tasks of one tester."""

    def __init__(self) -> None:
        self.now_ms = time.time_ns() // 1_000_000
        self.signals: dict[str, dict[str, Signal]] = {}
        """The pending signals of each task, by id."""
        self.waits: dict[str, Wait] = {}
        self._running: list[str] = []
        self._awaited: list[str] = []
        self._timers: list[tuple[int, int, Callable[[], object]]] = []
        self._numbers = itertools.count()
        self._changed = asyncio.Event()

    def call_at(self, at_ms: int, callback: Callable[[], object]) -> None:
        """Call a function when the clock reaches a time."""
        heapq.heappush(self._timers, (at_ms, next(self._numbers), callback))

    def begin(self, task_id: str) -> None:
        """Note that a task runs. The clock stands still until it waits, or `end` is called."""
        self._running.append(task_id)

    def end(self, task_id: str) -> None:
        """Note that a task has ended."""
        self._running.remove(task_id)
        self.notify()

    @contextmanager
    def skipping(self, task_id: str) -> Iterator[None]:
        """Within the block, jump to the next timer whenever all tasks wait, until this task has ended."""
        self._awaited.append(task_id)
        self.notify()
        try:
            yield
        finally:
            self._awaited.remove(task_id)

    def notify(self) -> None:
        """Let the waits look at the time and their signals again."""
        if set(self._awaited) & set(self._running) and all(map(self._is_idle, self._running)):
            while self._jump(math.inf) and all(map(self._is_idle, self._running)):
                pass
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait(self, task_id: str, request: Wait) -> Wakeup:
        """Wait for a time or a signal. While another branch runs, the time passes as it really does."""
        self.waits[task_id] = request
        try:
            self.notify()
            is_real = request.activity == "running" and request.until_unix_ms
            with suppress(TimeoutError):
                async with asyncio.timeout((request.until_unix_ms - self.now_ms) / 1000 if is_real else None):
                    while not self._wakeup(task_id, request):
                        await self._changed.wait()
            while not (wakeup := self._wakeup(task_id, request)):
                self._jump(request.until_unix_ms)
                self.notify()
            return wakeup
        finally:
            if self.waits.get(task_id) is request:
                del self.waits[task_id]

    async def settle(self) -> None:
        """Return when every task has ended or waits."""
        while busy := [each for each in self._running if not self._is_idle(each)]:
            is_partly_waiting = all(each in self.waits and self.waits[each].activity == "running" for each in busy)
            try:
                async with asyncio.timeout(BUSY_S if is_partly_waiting else None):
                    await self._changed.wait()
            except TimeoutError:
                return

    async def advance(self, duration_ms: int) -> None:
        """Move on, and stop at each timer until the tasks have reacted."""
        end_ms = self.now_ms + duration_ms
        await self.settle()
        while self._jump(end_ms):
            self.notify()
            await asyncio.sleep(0)
            await self.settle()

    def _jump(self, limit_ms: float) -> bool:
        """Move to the next timer, but not beyond a limit. Return whether there was one."""
        times = [each.until_unix_ms for each in self.waits.values() if each.until_unix_ms > self.now_ms]
        next_ms = min([*times, *(timer[0] for timer in self._timers[:1])], default=math.inf)
        if (target_ms := min(next_ms, limit_ms)) < math.inf:
            self.now_ms = max(self.now_ms, int(target_ms))
        while self._timers and self._timers[0][0] <= self.now_ms:
            heapq.heappop(self._timers)[2]()
        return next_ms <= limit_ms and next_ms < math.inf

    def _is_idle(self, task_id: str) -> bool:
        request = self.waits.get(task_id)
        return (
            request is not None
            and request.activity != "running"
            and not self._wakeup(task_id, request)
            and all(child in self._running for child in request.children)
        )

    def _wakeup(self, task_id: str, request: Wait) -> Wakeup | None:
        pending = reversed(self.signals.get(task_id, {}).values())
        oldest = {each.name: each for each in pending if each.name in request.signals}
        return (
            Wakeup(self.now_ms, list(oldest.values())) if oldest or 0 < request.until_unix_ms <= self.now_ms else None
        )
