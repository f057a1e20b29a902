"""Track which attempt the current code belongs to. Asyncio tasks and threads inherit it from their creator."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING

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


PROCESS = ChargedAttempt()
"""The default of `current_owner`, for code that belongs to no attempt, such as the import of the app."""
current_owner = ContextVar("owner", default=PROCESS)
is_metered = ContextVar("is_metered", default=False)

if sys.platform != "win32":  # A fork does not run the event loop that the meter needs.
    os.register_at_fork(after_in_child=lambda: current_owner.set(PROCESS))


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
        current_owner.reset(token)
