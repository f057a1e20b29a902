"""Track which attempt the current code belongs to. Asyncio tasks and threads inherit it from their creator."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from coordinator.common.runtime.variables import setting

if TYPE_CHECKING:
    from worker_agent.runtime.metering.meter import Meter


@dataclass(eq=False)
class ChargedAttempt:
    """The attempt that model calls are charged to.

    `context` and `meter` are None after its end, and in a hook, health check or batch handler.
    """

    refuses_unattributed: bool = False
    context: object = None
    meter: Meter | None = None
    has_ended: bool = False
    """Whether the attempt has ended. It stays false for code outside a task, such as a hook."""
    calling_threads: set[threading.Thread] = field(default_factory=set)
    """The threads that the attempt has started, and whose model calls it was charged for only because of that."""
    calling_tasks: set[asyncio.Task[Any]] = field(default_factory=set)
    """The asyncio tasks whose model calls it was charged for."""


PROCESS = ChargedAttempt()
"""The default of `current_owner`, for code that belongs to no attempt, such as the import of the app."""
current_owner = ContextVar("owner", default=PROCESS)
is_metered = ContextVar("is_metered", default=False)
inheriting_threads: ContextVar[tuple[threading.Thread, ...]] = ContextVar("inheriting_threads", default=())
"""The threads through whose starts the current code has inherited `current_owner`."""

if sys.platform != "win32":  # A fork does not run the event loop that the meter needs.
    os.register_at_fork(after_in_child=lambda: current_owner.set(PROCESS))


def meter_for_call() -> Meter | None:
    """Return the meter that a model call of the current code is charged to, if any."""
    owner = current_owner.get()
    if owner.meter:
        owner.calling_threads.update(inheriting_threads.get())
        task = asyncio.current_task() if asyncio._get_running_loop() else None
        if task:
            owner.calling_tasks.add(task)
    return owner.meter


def already_metered() -> AbstractContextManager[None]:
    """Exempt the block's HTTP requests from automatic metering, because the caller meters them."""
    return setting(is_metered, True)


@contextmanager
def owned_by(owner: ChargedAttempt) -> Iterator[None]:
    """Charge the block's model calls to `owner`. Work that the block leaves running belongs to no task afterwards."""
    token = current_owner.set(owner)
    try:
        yield
    finally:
        owner.has_ended = owner.meter is not None
        owner.context = None
        owner.meter = None
        owner.calling_tasks.clear()  # Each refers to the owner through its context.
        current_owner.reset(token)
