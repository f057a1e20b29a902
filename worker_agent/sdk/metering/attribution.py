"""Find the attempt for which the current code works.

Asyncio tasks inherit their owner from the code that starts them. That is wrong in two cases, and both are refused: work
that outlives its attempt, and a consumer that one attempt has started but others feed. A consumer that is not
recognized at its call is reported when it outlives the attempt.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from functools import wraps
from typing import Any
from weakref import WeakSet

from worker_agent.sdk.invoke import current_caller
from worker_agent.sdk.metering.call import CallRefused
from worker_agent.sdk.metering.jobs import drains_global, held_replies, waiting_loops
from worker_agent.sdk.metering.meter import Meter

QUEUES_MAX = 16
PRODUCERS_MAX = 8
_QUEUE_ADVICE = (
    "start a shared worker in a startup hook, send contextvars.copy_context() with each job, and run the job with "
    "asyncio.create_task(..., context=...)"
)
_SHARED_WORKER = f"by code that one task started, but that takes work from other tasks through a queue; {_QUEUE_ADVICE}"
UNMETERED_ADVICE = (
    "make it inside `with worker_agent.allow_unmetered():`, and in a task, charge it with ctx.quota.reserve"
)
_log = logging.getLogger(__name__)


@dataclass(eq=False)
class Owner:
    """An attempt, or else code that serves no single user: a hook, a health check or a batch handler."""

    context: object = None
    meter: Meter | None = None
    caller: object = field(default_factory=current_caller)
    """The asyncio task that runs the handler."""
    has_ended: bool = False
    consumed: WeakSet[asyncio.Queue[Any]] = field(default_factory=WeakSet)
    has_indirect_calls: bool = False
    """Whether it was charged for a call of another asyncio task or thread."""

    def owns(self, context: Context) -> bool:
        """Return whether code in that context has inherited this owner."""
        return context.get(current_owner) is self


current_owner: ContextVar[Owner | None] = ContextVar("owner", default=None)
_sources: ContextVar[tuple[set[Owner], ...]] = ContextVar("sources", default=())
"""The producers of each queue from which the current code has taken items."""
_attempts: set[Owner] = set()
is_metered = ContextVar("is_metered", default=False)
may_be_unmetered = ContextVar("may_be_unmetered", default=False)
is_handler_process = threading.Event()
"""Set if all code of this process belongs to the app. A process with an `AppTester` also runs its tests."""


def already_metered() -> AbstractContextManager[None]:
    """Let the HTTP requests of the block pass, because its caller meters them."""
    return _enabled(is_metered)


def allow_unmetered() -> AbstractContextManager[None]:
    """Send the model calls of a `with` block that cannot be metered, instead of raising InvalidRequest.

    Examples are the calls of hooks and batch handlers, and the realtime, batch and video APIs. They count in
    `gpt_unmetered_per_min` and against no quota, so charge them with `ctx.quota.reserve`. Other calls stay metered.
    """
    return _enabled(may_be_unmetered)


@contextmanager
def _enabled(flag: ContextVar[bool]) -> Iterator[None]:
    token = flag.set(True)
    try:
        yield
    finally:
        flag.reset(token)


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
        owner.context, owner.meter, owner.caller, owner.has_ended = None, None, None, True
        current_owner.reset(token)
        _sources.reset(sources_token)
        if meter and owner.has_indirect_calls and (worker := next(waiting_loops(meter.loop, owner.owns), "")):
            _log.warning(
                "this task has left %s() running, and was charged for any model calls that it made for other tasks; %s",
                worker,
                _QUEUE_ADVICE,
            )


def doubt(owner: Owner) -> str:
    """Return why the current code may not be working for the owner that it has inherited, or ""."""
    if owner.has_ended:
        return f"by background work whose task has ended; await that work in the handler, or {_QUEUE_ADVICE}"
    if owner.meter and any(producers - {owner} for producers in _sources.get()):
        return _SHARED_WORKER
    return ""


def may_serve_others(is_thorough: bool) -> bool:
    """Return whether there is a sign that the current code works for other tasks. A thorough check reads its stack."""
    owner = current_owner.get()
    return bool(owner and (not owner.meter or doubt(owner) or (is_thorough and _holds_foreign_job(owner))))


def is_app_code() -> bool:
    """Return whether the current code may belong to the app, and not to a test of it."""
    return bool(current_owner.get() or _attempts or is_handler_process.is_set())


def current_meter() -> Meter:
    """Return the meter for a model call of the current code. Raises CallRefused unless it works for one known task."""
    if owner := current_owner.get():
        meter = owner.meter  # First, because the attempt may end in another thread.
        if not (problem := doubt(owner)):
            if meter and not _holds_foreign_job(owner):
                owner.has_indirect_calls |= current_caller() is not owner.caller
                return meter
            problem = _SHARED_WORKER if meter else f"by a batch handler, a hook or a health check; {UNMETERED_ADVICE}"
    else:
        problem = (
            "by code that does not know its task; start threads with asyncio.to_thread or "
            f"contextvars.copy_context().run, or else {UNMETERED_ADVICE}"
        )
    raise CallRefused(f"a model call cannot be charged to a user, because it was made {problem}")


def _holds_foreign_job(owner: Owner) -> bool:
    if current_caller() is owner.caller:
        return False
    waiters = (each for reply in held_replies(owner.owns) for each in _waiters(reply)) if len(_attempts) > 1 else ()
    return any(each in _attempts and each is not owner for each in waiters) or drains_global(owner.owns)


def _waiters(reply: Any) -> list[Owner | None]:
    """Return who waits for a future or an event. A thread's wait is not visible, so there its creator counts."""
    if isinstance(reply, asyncio.Event):
        return [each for future in list(vars(reply)["_waiters"]) for each in _waiters(future)]
    if isinstance(reply, asyncio.Future):
        return [context.get(current_owner) for _, context in reply._callbacks or ()]
    is_done = reply.done() if isinstance(reply, Future) else reply.is_set()
    return [] if is_done else [vars(reply).get("_creating_attempt")]


def watch_replies() -> None:
    """Note which attempt creates each of the futures and events that threads wait for. Call it once."""

    def patch(kind: Any) -> None:
        create = kind.__init__

        @wraps(create)
        def create_and_note(self: Any) -> None:
            create(self)
            self._creating_attempt = current_owner.get()

        kind.__init__ = create_and_note

    patch(Future)
    patch(threading.Event)


def watch_queues() -> None:
    """Note which attempts feed each `asyncio.Queue`, but do not take from it as from a pool. Call it once."""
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
