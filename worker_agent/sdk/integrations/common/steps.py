"""Run a framework's callbacks as steps.

A framework passes closures, and their inputs hold timestamps and random ids, so neither can identify a step. Instead,
each run of an agent draws a token in a step of its own. Its calls are identified by that token and their place in
the run.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, NamedTuple
from uuid import uuid4
from weakref import WeakKeyDictionary

from worker_agent.sdk.context import Context
from worker_agent.sdk.errors import PermanentError, Throttled
from worker_agent.sdk.integrations.common.snapshot import first_change, snapshot

_body: ContextVar[Callable[[], Awaitable[Any]]] = ContextVar("body")
_enclosing: ContextVar[asyncio.Future[None] | None] = ContextVar("enclosing step", default=None)
_running = WeakKeyDictionary[object, set[asyncio.Future[None]]]()
"""The ends of the tools' steps that are executing, by their enclosing step or else their task's context."""


class Token(NamedTuple):
    """A random value that is the same in every attempt."""

    value: str
    is_new: bool
    """Whether this attempt drew it, so that nothing under it can be a replay."""


async def run_step(
    ctx: Context, name: str, place: object, body: Callable[[], Awaitable[Any]], *, is_tool: bool = False
) -> Any:
    """Run `body` as the step that `name` and the JSON value `place` identify, and return its result as plain JSON.

    If it fails or is cancelled, its output is retracted, because the framework may call the model again.
    Neither a newer message nor a failure beside it cuts off a step that `is_tool`.
    """
    tools, ended = _parallel_tools(ctx), asyncio.get_running_loop().create_future()

    async def run() -> Any:
        if is_tool:
            tools.add(ended)
        inside = _enclosing.set(ended)
        try:
            return await body()
        except (Exception, asyncio.CancelledError):
            ctx._replay.retract_step()
            raise
        finally:
            _enclosing.reset(inside)

    async with letting_tools_finish(ctx), ctx._inbox.uninterrupted() if is_tool else nullcontext():
        reset = _body.set(run)
        try:
            return await ctx.step(name, _run_body, place)
        finally:
            _body.reset(reset)
            tools.discard(ended)
            ended.set_result(None)


@asynccontextmanager
async def letting_tools_finish(ctx: Context) -> AsyncIterator[None]:
    """Hold back a failure until the tools that run beside the block are recorded.

    The framework would cancel them, perhaps after their effects, and the next attempt would run them again.
    """
    try:
        yield
    except (Exception, Throttled):
        while tools := _parallel_tools(ctx):
            await asyncio.wait(tools)
        raise


def _parallel_tools(ctx: Context) -> set[asyncio.Future[None]]:
    return _running.setdefault(_enclosing.get() or ctx, set())


async def _run_body(_place: object) -> Any:
    return await _body.get()()


async def draw_token(ctx: Context, name: str, place: object) -> Token:
    """Draw a token in a step. Unlike `ctx.uuid`, this may be called from any of a framework's asyncio tasks."""
    drawn = uuid4().hex

    async def draw() -> str:
        return drawn

    return Token(value := await run_step(ctx, name, place, draw), value == drawn)


@contextmanager
def unchanged(ctx: Context, value: object, name: str, tool: str, advice: str) -> Iterator[None]:
    """Fail the task if `value`, which the framework calls `name`, changes in a tool's step.

    A replay would skip the change. It cannot be recorded either: tools run in parallel, and tasks may share the object.
    """
    before = snapshot(value)
    try:
        yield
    finally:
        if (path := first_change(before, snapshot(value))) is not None:
            error = PermanentError(f"{name}{path} changed during tool {tool!r}, which a replay would skip; {advice}")
            ctx._replay.abort(error)  # The framework may show a tool's error to the model and go on.
            raise error


def check_context(ctx: object, what: str) -> None:
    """Raise PermanentError unless this is the context of an async handler, used on that handler's event loop."""
    if not isinstance(ctx, Context) or ctx._loop is not asyncio.get_running_loop():
        raise PermanentError(f"{what} needs an async handler; declare the task with `async def`, and await the agent")
