"""Batch the arguments of concurrent tasks into one function call, up to a maximum batch size and waiting time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import copy_context
from dataclasses import dataclass, field
from typing import Any

from coordinator.common.runtime.shielding import shield
from worker_agent.errors import NeedsOwnProcess, PermanentError, Throttled, current_throttles
from worker_agent.runtime.invoke import invoke
from worker_agent.runtime.logs import AttemptLog, current_logs
from worker_agent.runtime.metering.attribution import ChargedAttempt, current_owner, owned_by


@dataclass(eq=False)
class _Item:
    arguments: dict[str, Any]
    logs: tuple[AttemptLog, ...]
    on_start: Callable[[], object]


@dataclass
class _Batch:
    items: list[_Item] = field(default_factory=list)
    """The tasks that still want a result."""
    ready: asyncio.Event = field(default_factory=asyncio.Event)
    call: asyncio.Task[dict[_Item, Any]] = field(init=False)


class TaskBatcher:
    """Calls a function whose parameters and result are lists with one item per task."""

    def __init__(self, function: Callable[..., Any], size: int, wait_s: float, takes_context: bool = False) -> None:
        self._takes_context = takes_context
        self._function = function
        self._size = size
        self._wait_s = wait_s
        self._open: _Batch | None = None

    async def run(
        self, arguments: dict[str, Any], is_retry: bool = False, on_start: Callable[[], object] = lambda: None
    ) -> Any:
        """Add a task to the open batch and return its result. Cancelling all tasks of a batch cancels the call."""
        # A batch with `ctx` cannot be bisected within one attempt, so its tasks are retried one by one.
        is_alone = is_retry and self._takes_context
        if is_alone:
            batch = self._start_batch()
        else:
            batch = self._open or self._start_batch()
            self._open = batch
        item = _Item(arguments, current_logs.get(), on_start)
        batch.items.append(item)
        if is_alone or len(batch.items) == self._size:
            self._close(batch)
        try:
            result = (await shield(batch.call))[item]
        except asyncio.CancelledError:
            batch.items.remove(item)
            if not batch.items:
                self._close(batch)
                batch.call.cancel()
                await asyncio.wait([batch.call])
            raise
        if isinstance(result, Throttled):
            result.remember()
        if isinstance(result, Exception | Throttled):
            raise result
        return result

    def _start_batch(self) -> _Batch:
        batch = _Batch()
        context = copy_context()
        context.run(current_logs.set, ())  # The call does not belong to the task that happens to come first.
        batch.call = asyncio.create_task(self._call(batch), context=context)
        return batch

    def _close(self, batch: _Batch) -> None:
        batch.ready.set()
        if self._open is batch:
            self._open = None

    async def _call(self, batch: _Batch) -> dict[_Item, Any]:
        timer = asyncio.get_running_loop().call_later(self._wait_s, self._close, batch)
        await batch.ready.wait()
        timer.cancel()
        current_throttles.set(())  # Inherited from the first task, but a throttle may be meant for another one.
        for item in batch.items:
            item.on_start()
        return await self._call_or_split(batch, list(batch.items))

    async def _call_or_split(self, batch: _Batch, items: list[_Item]) -> dict[_Item, Any]:
        """Call the function. If it raises, bisect the items until the exception belongs to one task.

        The exception may be caused by one item, and quote it, so it must not reach the other tasks.
        """
        items = [item for item in items if item in batch.items]  # Some may have been cancelled.
        if not items:
            return {}
        try:
            return await self._invoke(items)
        except NeedsOwnProcess:
            pass  # The task whose `ctx` raised it remembers that. The others stay in this process.
        except Throttled as error:
            return dict.fromkeys(items, error)
        except Exception as error:
            if len(items) == 1:
                return {items[0]: error}
        if self._takes_context:  # Only a new attempt forgets what the failed call did with `ctx`.
            return {item: Throttled(0.01, "its batch failed, so it runs again alone") for item in items}
        middle = len(items) // 2
        return await self._call_or_split(batch, items[:middle]) | await self._call_or_split(batch, items[middle:])

    async def _invoke(self, items: list[_Item]) -> dict[_Item, Any]:
        current_logs.set(tuple(log for item in items for log in item.logs))
        columns = {name: [item.arguments[name] for item in items] for name in items[0].arguments}
        with owned_by(ChargedAttempt(current_owner.get().refuses_unattributed)):
            results = await invoke(self._function, **columns)
        if not isinstance(results, list | tuple) or len(results) != len(items):
            raise PermanentError(f"the batch handler must return a list of {len(items)} results, one per task")
        return dict(zip(items, results, strict=True))
