"""Find the attempt for which the current code works."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING

from coordinator.common.model.errors import InvalidRequest

if TYPE_CHECKING:
    from worker_agent.sdk.context import Context


@dataclass(eq=False)
class Owner:
    """An attempt. Asyncio tasks inherit it, and may outlive it."""

    context: Context | None
    """None once it has ended."""


current_owner: ContextVar[Owner | None] = ContextVar("owner", default=None)


@contextmanager
def owned_by(context: Context) -> Iterator[None]:
    """Run an attempt in the block."""
    token = current_owner.set(owner := Owner(context))
    try:
        yield
    finally:
        owner.context = None
        current_owner.reset(token)


def current_context() -> Context:
    """Return the `ctx` of the running task, for code that is not passed one, such as a framework's tool.

    It is always the async form. In a thread, use `current_context().blocking`.

    Raises:
        InvalidRequest: The caller is not part of a running task.
    """
    if (owner := current_owner.get()) is None:
        raise InvalidRequest(
            "current_context() was called outside a task; call it from a handler that is not a batch handler, and "
            "start threads with asyncio.to_thread or contextvars.copy_context().run"
        )
    if (context := owner.context) is None:
        raise InvalidRequest(
            "current_context() was called by background work whose task has ended; await that work in the handler, "
            "or start it with ctx.submit"
        )
    return context
