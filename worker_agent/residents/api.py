"""A resident program as an app sees it."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from contextvars import ContextVar
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, cast

from coordinator.common.model.errors import InvalidRequest
from worker_agent.common.protocol.requests import Checkpoint
from worker_agent.errors import NeedsResident
from worker_agent.residents.program import Declaration, Program, ResidentSetup, Running
from worker_agent.runtime.replay.entries.identity import identify
from worker_agent.runtime.unawaited import must_be_awaited
from worker_agent.runtime.values.payloads import ResultType
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals

if TYPE_CHECKING:
    from httpx import AsyncClient


_is_in_turn = ContextVar("is_in_turn", default=False)


@must_be_awaited("resident")
class Resident:
    """A server program that runs for each user in a sandbox, on a stored directory. Get one from `App.resident`."""

    def __init__(self, declaration: Declaration) -> None:
        self.name = declaration.name
        self._declaration = declaration

    def configure[Configure: Callable[[ResidentSetup], Awaitable[Mapping[str, str | None] | None]]](
        self, function: Configure
    ) -> Configure:
        """Run an async function before each start of the program. Nothing that it reads or returns is recorded.

        Args:
            function: Takes a `ResidentSetup`, and returns variables to add to the program's environment, or None.
                A variable whose value is None is left out.
        """
        return self._add_hook("configure", function)

    def before_sleep[BeforeSleep: Callable[[Any], Awaitable[datetime | bool]]](
        self, function: BeforeSleep
    ) -> BeforeSleep:
        """Ask an async function before the program is put to sleep. Without one, it sleeps until its next turn.

        Args:
            function: Takes an HTTP client, as in `turn`. It returns False to stay awake for now, True to sleep until
                the next turn, or the time at which to be woken, with a time zone.
        """
        return self._add_hook("before_sleep", function)

    async def turn[**P, T](
        self,
        ctx: Context,
        function: Callable[Concatenate[AsyncClient, P], Awaitable[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Talk to the user's program in one step, after waking it if necessary. One turn runs at a time.

        The result is stored in one write with a checkpoint of the program's files. If the function raises or is
        cancelled, the program is killed, and starts again from the previous checkpoint. If the program is asleep or on
        another instance, the handler is replayed up to this call where the program runs. A task's turns also
        run one at a time if they are for different residents, and they cannot be nested.

        Args:
            ctx: The context of an async handler whose task has a user.
            function: An async function. Its first argument is an `httpx.AsyncClient` whose base URL is the program.
                A URL like `http://127.0.0.1:8787/` reaches another port in its sandbox.
                It may emit output, and should return only when the program has written what must be kept.
            *args: Its further arguments, as for `ctx.step`.
            **kwargs: The same.

        Raises:
            ResidentError: The connection to the program broke, as when it has crashed.

        Examples:
            ```python
            async def converse(http: httpx.AsyncClient, message: str) -> str:
                return (await http.post("/chat", content=message)).raise_for_status().text


            @app.task(serial=True)
            async def chat(ctx: Context, message: str) -> str:
                return await program.turn(ctx, converse, message)
            ```
        """
        if not isinstance(ctx, Context) or not ctx.user or not callable(function):
            raise InvalidRequest(
                f"cannot run a turn of resident {self.name}; call `await resident.turn(ctx, function)` "
                "in an async handler, and submit its task with a user"
            )
        if _is_in_turn.get():
            raise InvalidRequest(f"cannot run a turn of resident {self.name} in another turn; run one after the other")
        checkpoints: list[Checkpoint] = []

        async def call() -> Any:
            running = Internals(ctx).resources.get(Running)
            # In a TaskGroup, turns for two instances would otherwise cancel each other in every attempt.
            await stack.enter_async_context(running.locks.setdefault((ctx.task_id, ctx.attempt), asyncio.Lock()))
            stack.callback(_is_in_turn.reset, _is_in_turn.set(True))
            if (program := running.programs.get((ctx.user, self.name))) is None:
                raise NeedsResident(self.name)
            # This block ends only once the result is durable, and any error before that stops the program.
            await stack.enter_async_context(program.turn())
            with program.explaining_errors():
                value = await run(partial(function, program.http, *args, **kwargs))
                checkpoints.append(await program.checkpoint())
            return value

        async with AsyncExitStack() as stack, Internals(ctx).inbox.step() as run:
            identity, result_type = identify(self.name, function, args, kwargs), ResultType.of(function)
            result = await Internals(ctx).replay.step(
                identity, call, result_type, may_change_files=True, checkpoint=checkpoints.pop
            )
        return cast(T, result)

    async def _run(self, ctx: Context, command: list[str] | None = None) -> int | dict[str, Any]:
        """Run a resident program until it sleeps, or else an operator's command on its files."""
        program = Program(self._declaration, ctx)
        return await program.run_command(command) if command else await program.run()

    def _add_hook[T](self, name: str, function: T) -> T:
        if not inspect.iscoroutinefunction(hook := function):
            raise TypeError(f"the {name} hook of resident {self.name} is {function!r}; pass an async function")
        self._declaration.hooks[name] = hook
        return function
