"""Track the `asyncio.timeout` blocks that an attempt is in.

Such a timeout is lost when the task leaves memory, and starts anew in each replay. It would never end a long wait. So a
wait that commits is refused inside one. Awaiting a child commits nothing, so the task just stays in memory for that.

asyncio cannot list a task's timeouts, so entering and leaving one are wrapped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any

Blocks = dict[asyncio.Timeout, object]

open_timeouts: ContextVar[Blocks | None] = ContextVar("open_timeouts", default=None)
"""The current attempt's active `asyncio.timeout` blocks, each mapped to its asyncio task. None outside attempts."""


@cache
def track_timeouts() -> None:
    """Patch `asyncio.Timeout`, once, to list active timeouts in `open_timeouts`.

    Its behavior is otherwise unchanged.
    """
    enter = asyncio.Timeout.__aenter__
    leave = asyncio.Timeout.__aexit__

    @wraps(enter)
    async def enter_tracked(self: asyncio.Timeout) -> asyncio.Timeout:
        await enter(self)
        blocks = open_timeouts.get()
        if blocks is not None:
            blocks[self] = asyncio.current_task()
        return self

    @wraps(leave)
    async def leave_tracked(self: asyncio.Timeout, *error: Any) -> None:
        blocks = open_timeouts.get()
        if blocks:
            blocks.pop(self, None)
        await leave(self, *error)

    timeout_class: Any = asyncio.Timeout
    timeout_class.__aenter__ = enter_tracked
    timeout_class.__aexit__ = leave_tracked


def has_deadline(blocks: Blocks, tasks: Collection[object]) -> bool:
    """Return whether one of these asyncio tasks is inside an `asyncio.timeout` block that has a deadline."""
    return any(task in tasks and block.when() is not None for block, task in list(blocks.items()))


def is_inside_timeout(handler_task: object) -> bool:
    """Return whether the current asyncio task or `handler_task` is inside an `asyncio.timeout` that has a deadline."""
    return has_deadline(open_timeouts.get() or {}, (asyncio.current_task(), handler_task))
