"""The `ctx` argument of a handler: the user's state, checkpointed steps, output and child tasks."""

from __future__ import annotations

import asyncio
import json
import logging
import sys
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from functools import cached_property, partial
from typing import Any, NamedTuple, ParamSpec, TypeVar, overload
from uuid import UUID, uuid4

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.keys import check_key
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX
from coordinator.features.blobs.transfer import load_value, store_value
from coordinator.features.tasks.model import parse_priority
from worker_agent.sdk.blobs import Blobs, BlockingBlobs
from worker_agent.sdk.blocking import BlockingView, blocking
from worker_agent.sdk.browser.api import BlockingBrowser, Browser
from worker_agent.sdk.browser.pool import BrowserPool
from worker_agent.sdk.cache.api import Cache
from worker_agent.sdk.cache.tiered import TieredCache
from worker_agent.sdk.cache.tuning import CacheTuning
from worker_agent.sdk.identity import Identity, digest, identify
from worker_agent.sdk.invoke import invoke
from worker_agent.sdk.llm.client import Llm
from worker_agent.sdk.llm.endpoint import Endpoint
from worker_agent.sdk.payloads import ResultType, decoder, encode
from worker_agent.sdk.quota import BlockingQuota, Quota
from worker_agent.sdk.replay import Replay
from worker_agent.sdk.resources import Resources
from worker_agent.sdk.runtime import (
    CacheInvalidate,
    CacheVersion,
    Invocation,
    Result,
    Runtime,
    Submission,
    Submit,
)
from worker_agent.sdk.state import BlockingState, State
from worker_agent.sdk.values import TaskBlobs

P = ParamSpec("P")
T = TypeVar("T")


class _CacheVersions(NamedTuple):
    """Implements the cache's `Versions` with requests."""

    runtime: Runtime

    async def cache_version(self, key: str) -> tuple[int | None, CacheTuning]:
        return await self.runtime.call(CacheVersion(key))

    async def cache_invalidate(self, key: str) -> tuple[int, CacheTuning]:
        return await self.runtime.call(CacheInvalidate(key))


class _TaskInfo:
    log = logging.getLogger("task")
    """A logger. Everything that a handler logs or prints is stored with its attempt."""

    def __init__(self, invocation: Invocation) -> None:
        self._invocation = invocation
        self.task_id = invocation.task_id
        self.user = invocation.user
        """Empty if the task was submitted without a user."""
        self.attempt = invocation.attempt
        """Starts at 1. It also counts runs that do not use up `attempts_max`, such as throttled ones."""
        self.idempotency_key = invocation.idempotency_key
        """The same in every attempt of this task. Pass it to external services so that they can drop duplicates."""


class Context(_TaskInfo):
    """The first argument of an async handler."""

    def __init__(self, invocation: Invocation, runtime: Runtime, replay: Replay, resources: Resources) -> None:
        super().__init__(invocation)
        self.quota = Quota(runtime, replay)
        self.state = State(invocation.user, runtime, replay, resources.settings.value_bytes_max)
        self._runtime = runtime
        self._payload_bytes_max = resources.settings.payload_bytes_max
        self._resources = resources
        self._replay = replay

    @property
    def blobs(self) -> Blobs:
        """The user's named files."""
        return Blobs(self.user, self._runtime, self._replay)

    @cached_property
    def llm(self) -> Llm:
        """The language model."""
        return Llm(self, self._replay, self._resources.get(Endpoint))

    @overload
    async def step(self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    async def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    async def step(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call an async or plain function and store its result. Later attempts get the result without the call.

        The result comes back as the function's annotated return type, or else as plain JSON, in every attempt.

        Raises:
            InvalidRequest: The result cannot be stored, the arguments changed, or concurrent calls look the same.
            NonDeterministic: An earlier attempt made this call with other arguments.
        """
        _check_name(name)
        if not callable(function):
            raise InvalidRequest(f"step {name!r} got a {type(function).__name__}; pass a function, then its arguments")
        identity = identify(name, function, args, kwargs)

        async def call() -> Any:
            value = await invoke(function, *args, **kwargs)
            if identify(name, function, args, kwargs).digest != identity.digest:
                raise InvalidRequest(
                    f"the arguments of step {name!r} changed while it ran, which a replay would not repeat; "
                    "return the new value instead, or pass a copy"
                )
            return value

        return await self._replay.step(identity, call, ResultType.of(function))

    async def now(self, name: str = "ctx.now") -> datetime:
        """Return the time in UTC, and the same time in a replay. Concurrent branches must pass distinct names."""
        return await self._draw(name, datetime, partial(datetime.now, UTC))

    async def uuid(self, name: str = "ctx.uuid") -> UUID:
        """Return a random UUID, and the same one in a replay. Concurrent branches must pass distinct names."""
        return await self._draw(name, UUID, uuid4)

    async def _draw(self, name: str, kind: type, function: Callable[[], T]) -> T:
        async def draw() -> T:
            return function()

        _check_name(name)
        identity = Identity(name, digest([name, kind.__name__]), is_opaque=True)
        value: T = await self._replay.step(identity, draw, ResultType(decoder(kind)))
        return value

    async def emit(self, value: Any) -> None:
        """Stream a value to the caller. A replay does not repeat it."""
        bytes_max = min(self._payload_bytes_max, PAYLOAD_INLINE_BYTES_MAX)
        await self._replay.emit(encode(value, "the emitted value", bytes_max))

    async def submit(
        self,
        name: str,
        arguments: Mapping[str, Any] | None = None,
        *,
        user: str | None = None,
        priority: str = "",
        delay_s: float = 0,
        deadline_s: float = 0,
        timeout_s: float = 0,
    ) -> str:
        """Submit a child task or pipeline, by default for the same user, and return its id.

        A later attempt that submits the same name, user and arguments gets the same child. Like a step's, its
        arguments must not change between attempts unless the state has, or this raises NonDeterministic. Another
        `user` raises Forbidden, unless this task is declared with `cross_user=True`.
        """
        user = self.user if user is None else user
        text = encode(dict(arguments or {}), f"the arguments of {name!r}", self._payload_bytes_max)
        check_key(name, "task name")
        if user:
            check_key(user, "user")
        trace_context = dict(self._invocation.trace_context)
        if "opentelemetry.trace" in sys.modules:
            from opentelemetry import propagate

            propagate.inject(trace_context)
        identity = Identity(f"ctx.submit {name}", digest(["ctx.submit", name, user, json.loads(text)]), is_checked=True)
        submission = Submission(
            name=str(name),
            user=user,
            priority=parse_priority(priority),
            delay_s=float(delay_s),
            deadline_s=float(deadline_s),
            timeout_s=float(timeout_s),
            idempotency_key=await self._replay.child_key(identity),
            arguments=await store_value(TaskBlobs(self._runtime, user), text, PAYLOAD_INLINE_BYTES_MAX),
            trace_context=trace_context,
        )
        return await self._runtime.call(Submit(submission))

    async def result(self, task_id: str) -> Any:
        """Wait for a task's result without occupying a slot.

        Raises:
            TaskError: It finished without a result.
            TaskNotFound: It is unknown, or belongs to another user and this task lacks `cross_user=True`.
            WaitCycle: It waits for this task.
        """
        check_key(task_id, "task id")
        identity = Identity("ctx.result", digest(["ctx.result", task_id]))

        async def wait() -> Any:
            stored, user = await self._runtime.call(Result(task_id))
            return json.loads(await load_value(TaskBlobs(self._runtime, user), stored))

        return await self._replay.step(identity, wait, ResultType())

    async def call(self, /, name: str, arguments: Mapping[str, Any] | None = None, **options: Any) -> Any:
        """Submit a child task and wait for its result. Takes the options of `submit`."""
        return await self.result(await self.submit(name, arguments, **options))

    @property
    def cache(self) -> Cache:
        """The tiered cache."""
        self._replay.note_unrecorded_input()
        tiers = self._resources.get(TieredCache)
        return Cache(tiers, _CacheVersions(self._runtime), self._resources.settings, self.user, self._run_loader)

    @property
    def browser(self) -> Browser:
        """The browser pool."""
        return Browser(self._resources.get(BrowserPool), self.user, self.task_id)

    async def _run_loader(self, name: str, loader: Callable[[], Any]) -> Any:
        return await self._replay.run_loader(name, partial(invoke, loader))


def _check_name(name: str) -> None:
    check_key(name, "step name")
    if not name.isprintable():
        raise InvalidRequest(f"step name {name!r} has control characters; use printable text")


class BlockingCache(BlockingView[Cache]):
    """The blocking form of `Cache`."""

    @property
    def private(self) -> BlockingCache:
        """See `Cache.private`."""
        return BlockingCache(self._target.private, self._loop)

    get = blocking(Cache.get)
    get_or_load = blocking(Cache.get_or_load)
    set = blocking(Cache.set)
    delete = blocking(Cache.delete)


class BlockingLlm(BlockingView[Llm]):
    """The blocking form of `Llm`."""

    chat = blocking(Llm.chat)
    complete = blocking(Llm.complete)


class BlockingContext(_TaskInfo, BlockingView[Context]):
    """The first argument of a plain handler: `Context` without `await`."""

    def __init__(self, context: Context) -> None:
        _TaskInfo.__init__(self, context._invocation)
        BlockingView.__init__(self, context, asyncio.get_running_loop())
        self.state = BlockingState(context.state, self._loop)
        self.quota = BlockingQuota(context.quota, self._loop)

    @property
    def blobs(self) -> BlockingBlobs:
        """The user's named files."""
        return BlockingBlobs(self._target.blobs, self._loop)

    @property
    def cache(self) -> BlockingCache:
        """The tiered cache."""
        return BlockingCache(self._target.cache, self._loop)

    @property
    def browser(self) -> BlockingBrowser:
        """The browser pool."""
        return BlockingBrowser(self._target.browser, self._loop)

    @property
    def llm(self) -> BlockingLlm:
        """The language model."""
        return BlockingLlm(self._target.llm, self._loop)

    step: Callable[..., Any] = blocking(Context.step)
    now = blocking(Context.now)
    uuid = blocking(Context.uuid)
    emit = blocking(Context.emit)
    submit = blocking(Context.submit)
    result = blocking(Context.result)
    call = blocking(Context.call)
