"""Collect the items of concurrent tasks into calls of one function, by size and by wait."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from worker_agent.sdk.errors import PermanentError, Throttled, current_throttles
from worker_agent.sdk.invoke import invoke
from worker_agent.sdk.logs import AttemptLog, current_logs


@dataclass(eq=False)
class _Item:
    arguments: dict[str, Any]
    logs: tuple[AttemptLog, ...]


@dataclass
class _Batch:
    items: list[_Item] = field(default_factory=list)
    """The tasks that still want a result."""
    ready: asyncio.Event = field(default_factory=asyncio.Event)
    call: asyncio.Task[dict[_Item, Any]] = field(init=False)


class Batcher:
    """Calls a function whose parameters and result are lists with one item per task."""

    def __init__(self, function: Callable[..., Any], size: int, wait_s: float) -> None:
        self._function = function
        self._size = size
        self._wait_s = wait_s
        self._open: _Batch | None = None

    async def run(self, arguments: dict[str, Any]) -> Any:
        """Add a task to the open batch and return its result. Cancelling all tasks of a batch cancels the call."""
        if (batch := self._open) is None:
            batch = self._open = _Batch()
            batch.call = asyncio.create_task(self._call(batch))
        batch.items.append(item := _Item(arguments, current_logs.get()))
        if len(batch.items) == self._size:
            self._close(batch)
        try:
            result = (await asyncio.shield(batch.call))[item]
        except asyncio.CancelledError:
            batch.items.remove(item)
            if not batch.items:
                self._close(batch)
                batch.call.cancel()
                await asyncio.wait([batch.call])
            raise
        except Throttled as error:
            result = error
        if isinstance(result, Throttled):
            result.remember()
        if isinstance(result, Exception | Throttled):
            raise result
        return result

    def _close(self, batch: _Batch) -> None:
        batch.ready.set()
        if self._open is batch:
            self._open = None

    async def _call(self, batch: _Batch) -> dict[_Item, Any]:
        timer = asyncio.get_running_loop().call_later(self._wait_s, self._close, batch)
        await batch.ready.wait()
        timer.cancel()
        items = list(batch.items)
        current_logs.set(tuple(log for item in items for log in item.logs))
        current_throttles.set(())  # Inherited from the first task, but a throttle may be meant for another one.
        columns = {name: [item.arguments[name] for item in items] for name in items[0].arguments}
        results = await invoke(self._function, **columns)
        if not isinstance(results, list | tuple) or len(results) != len(items):
            raise PermanentError(f"the batch handler must return a list of {len(items)} results, one per task")
        return dict(zip(items, results, strict=True))
