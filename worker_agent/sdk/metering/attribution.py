"""Find the attempt for which the current code works.

Asyncio tasks inherit their owner from the code that starts them. That is wrong in two cases, and both are refused: work
that outlives its attempt, and a consumer that one attempt has started but others feed through an `asyncio.Queue`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, wraps
from typing import Any
from weakref import WeakSet

from coordinator.common.model.errors import InvalidRequest
from worker_agent.sdk.metering.meter import Meter

QUEUES_MAX = 16
PRODUCERS_MAX = 8
_QUEUE_ADVICE = (
    "start a shared worker in a startup hook, send contextvars.copy_context() with each job, and run the job with "
    "asyncio.create_task(..., context=...)"
)


class CallRefused(InvalidRequest):
    """A model call was not sent, because it could not be metered."""


@dataclass(eq=False)
class Owner:
    """An attempt, or else code that serves no single user: a hook, a health check or a batch handler."""

    context: object = None
    meter: Meter | None = None
    has_ended: bool = False
    consumed: WeakSet[asyncio.Queue[Any]] = field(default_factory=WeakSet)


current_owner: ContextVar[Owner | None] = ContextVar("owner", default=None)
_sources: ContextVar[tuple[set[Owner], ...]] = ContextVar("sources", default=())
"""The producers of each queue from which the current code has taken items."""
_attempts: set[Owner] = set()
is_metered = ContextVar("is_metered", default=False)


@contextmanager
def already_metered() -> Iterator[None]:
    """Let the HTTP requests of the block pass, because its caller meters them."""
    token = is_metered.set(True)
    try:
        yield
    finally:
        is_metered.reset(token)


@contextmanager
def owned_by(context: object = None, meter: Meter | None = None) -> Iterator[None]:
    """Run an attempt in the block, or without arguments, code that serves no single user."""
    token, sources_token = current_owner.set(owner := Owner(context, meter)), _sources.set(())
    if meter:
        _attempts.add(owner)
    try:
        yield
    finally:
        _attempts.discard(owner)
        owner.context, owner.meter, owner.has_ended = None, None, True
        current_owner.reset(token)
        _sources.reset(sources_token)


def doubt(owner: Owner) -> str:
    """Return why the current code may not be working for the owner that it has inherited, or ""."""
    if owner.has_ended:
        return f"by background work whose task has ended; await that work in the handler, or {_QUEUE_ADVICE}"
    if owner.meter and any(producers - {owner} for producers in _sources.get()):
        return f"by code that one task started, but that takes work from other tasks through a queue; {_QUEUE_ADVICE}"
    return ""


def current_meter() -> Meter | None:
    """Return the meter for a model call of the current code, or None if it serves no single user.

    Raises:
        CallRefused: It may be working for a task, but it is not known for which.
    """
    if owner := current_owner.get():
        meter = owner.meter  # First, because the attempt may end in another thread.
        if not (problem := doubt(owner)):
            return meter
    elif _attempts:
        problem = (
            "by a thread or asyncio task that does not know its task; start it with asyncio.to_thread or "
            "contextvars.copy_context().run"
        )
    else:
        return None
    raise CallRefused(f"a model call cannot be charged to a user, because it was made {problem}")


@cache
def watch_queues() -> None:
    """Note which attempts feed each `asyncio.Queue`. One that also takes from it does not count, as in a pool."""
    put = asyncio.Queue.put_nowait

    @wraps(put)
    def put_nowait(self: asyncio.Queue[Any], item: Any) -> None:
        put(self, item)
        owner = current_owner.get()
        if owner and owner.meter and self not in owner.consumed and len(producers := _producers(self)) < PRODUCERS_MAX:
            producers.add(owner)

    def watching(get: Any) -> Any:
        # Not a coroutine, because `asyncio.wait_for` would run that in a copy of the caller's context.
        @wraps(get)
        def take(self: asyncio.Queue[Any]) -> Any:
            if (owner := current_owner.get()) and owner.meter:
                producers, sources = _producers(self), _sources.get()
                if not any(each is producers for each in sources):
                    owner.consumed.add(self)
                    producers.discard(owner)
                    _sources.set((producers, *sources[: QUEUES_MAX - 1]))
            return get(self)

        return take

    queue: Any = asyncio.Queue
    queue.put_nowait, queue.get, queue.get_nowait = put_nowait, watching(queue.get), watching(queue.get_nowait)


def _producers(queue: asyncio.Queue[Any]) -> set[Owner]:
    producers: set[Owner] = vars(queue).setdefault("_producing_attempts", set())
    return producers
