"""The attempt for which the current code works. Asyncio tasks and threads inherit it from the code that starts them."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

if TYPE_CHECKING:
    from worker_agent.sdk.metering.meter import Meter


@dataclass(eq=False)
class Owner:
    """An attempt. The context and the meter are None after its end, and in a hook, health check or batch handler."""

    refuses_unattributed: bool = False
    context: object = None
    meter: Meter | None = None
    package: str = ""
    """The top-level package of the handler."""
    tasks: WeakSet[asyncio.Task[Any]] = field(default_factory=WeakSet)
    """The asyncio tasks that it has started, if the loop's task factory is `create_owned_task`."""


PROCESS = Owner()
"""The owner of code that has inherited no other, such as the app's import."""
current_owner = ContextVar("owner", default=PROCESS)
is_metered = ContextVar("is_metered", default=False)

if sys.platform != "win32":  # A fork does not run the event loop that the meter needs.
    os.register_at_fork(after_in_child=lambda: current_owner.set(PROCESS))


@contextmanager
def already_metered() -> Iterator[None]:
    """Let the HTTP requests of the block pass, because its caller meters them."""
    token = is_metered.set(True)
    try:
        yield
    finally:
        is_metered.reset(token)


@contextmanager
def owned_by(owner: Owner) -> Iterator[None]:
    """Run the block for an owner. What the block leaves running belongs to no task afterwards."""
    token = current_owner.set(owner)
    try:
        yield
    finally:
        owner.context = owner.meter = None
        current_owner.reset(token)


def create_owned_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    """Create an asyncio task, and add it to its owner's."""
    task, context = asyncio.Task(coroutine, loop=loop, **options), options.get("context")
    owner = current_owner.get() if context is None else context.get(current_owner, PROCESS)
    if owner.meter:
        owner.tasks.add(task)
    return task


def own_tasks() -> set[asyncio.Task[Any]]:
    """Return the current attempt's unfinished asyncio tasks, or those of the whole loop if it does not track them."""
    if asyncio.get_running_loop().get_task_factory() is not create_owned_task:
        return asyncio.all_tasks()
    return {task for task in current_owner.get().tasks if not task.done()}
