"""Messages that arrive during a turn: `ctx.take_pending`, and stopping for `on_busy="interrupt"`.

A take is a step whose result is the messages. Their ids go into `Changes`, so only those that the committing attempt
has seen stay taken. A replay confirms them first, because they return to the queue when the task becomes a dead letter.
When an interruption restarts the task, the last recorded take also gets the newer messages.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

from coordinator.common.model.errors import InvalidArguments, InvalidRequest
from coordinator.features.blobs.transfer import load_value
from coordinator.features.tasks.model import TAKEN_MAX
from worker_agent.sdk.invoke import invoke
from worker_agent.sdk.payloads import ResultType
from worker_agent.sdk.replay.calls import Replay
from worker_agent.sdk.replay.identity import Identity, digest
from worker_agent.sdk.runtime import Invocation, Runtime, StopForMessage, TakePending
from worker_agent.sdk.values import TaskBlobs

STEP_NAME = "ctx.take_pending"
GRAPH_RUN_PREFIX = "langgraph run "
"""Begins the name of the step in which a graph runs."""
GRAPH_STEP_NAME = "langgraph input"
"""A turn that has this step is never interrupted. It could not continue on a thread that another turn has changed."""
START_GRACE_S = 1.0
"""How long a handler has to reach its first take, or to replay what followed it.

Before that, it is unknown whether the task can start again or must step aside.
"""
REPLAY_POLL_S = 0.05

Function = Callable[[], Any]

_log = logging.getLogger("task")


@dataclass(frozen=True)
class PendingMessage:
    """A queued task that `ctx.take_pending` has taken into the running turn."""

    id: str
    arguments: dict[str, Any]
    """As its handler would have got them: validated, converted, and with defaults."""


class Inbox:
    """The messages of one attempt. `decode` converts JSON arguments for a user."""

    def __init__(
        self,
        invocation: Invocation,
        is_serial: bool,
        runtime: Runtime,
        replay: Replay,
        decode: Callable[[str, str], Awaitable[dict[str, Any]]],
    ) -> None:
        self._invocation = invocation
        self._is_serial = is_serial
        self._runtime = runtime
        self._replay = replay
        self._decode = decode
        self._loop = asyncio.get_running_loop()
        self._grace_until_s = self._loop.time() + START_GRACE_S
        self._taking = asyncio.Lock()
        self._known_ids: list[str] = []
        self._taken_at = -1
        """How many commit points preceded the last take."""
        self._holds: set[object] = set()
        """The calls that must end before the attempt may stop."""
        self._is_replaying = True
        """Whether its next calls may come from the journal, as far as the takes tell."""
        self._may_restart = True
        """Whether nothing has had an effect since the last take. With another message, it might be repeated."""
        self._has_graph = False
        self._interruption: tuple[str, bool] | None = None
        self._stopping: asyncio.Future[None] | None = None

    async def take(self, name: str) -> list[PendingMessage]:
        """See `Context.take_pending`."""
        if not self._is_serial:
            raise InvalidRequest(f"task {self._invocation.name!r} has no line to take from; declare it serial=True")
        self._replay.refuse_in_step("calls ctx.take_pending", "call it outside")
        self._holds.add(hold := object())
        try:
            async with self._taking:
                return await self._take(Identity(f"{STEP_NAME} {name}".strip(), digest([STEP_NAME, name]), True))
        finally:
            self._release(hold)

    async def _take(self, identity: Identity) -> list[PendingMessage]:
        replay, restarts = self._replay, self._invocation.restarts
        room = TAKEN_MAX - len(replay.changes.taken)
        revised: dict[str, Any] | None = None

        async def reserve(recorded_ids: list[str], count: int) -> dict[str, Any]:
            # Another branch may not have replayed its take yet.
            entries = [await replay.loaded(each) for each in list(replay.unused(STEP_NAME))]
            recorded = (key for each in entries for key in json.loads(each.value)["messages"])
            known_ids = [*self._known_ids, *(key for key in recorded if key not in recorded_ids)]
            # Older ids have been committed, so they have left the line.
            found = await self._runtime.call(TakePending(recorded_ids, max(0, count), known_ids[-500:]))
            return {"messages": dict(found), "restarts": restarts}

        async def fetch() -> dict[str, Any]:
            self._is_replaying = False
            return revised or await reserve([], room)

        self._is_replaying = True
        # Before a commit point, the messages are this task's for good.
        if (entry := await replay.peek(identity)) and not replay.reads.is_behind:
            recorded = json.loads((await replay.loaded(entry)).value)
            ids = list(recorded["messages"])
            is_reopened = recorded["restarts"] < restarts and all(each is entry for each in replay.unused(STEP_NAME))
            if ids or is_reopened:
                revised = await reserve(ids[:room], room - len(ids) if is_reopened else 0)
                if is_reopened or set(revised["messages"]) != set(ids):
                    replay.forget(identity)
        messages = (await replay.step(identity, fetch, ResultType()))["messages"]
        taken = []
        for message_id, stored in messages.items():
            arguments = replay.admit(await load_value(TaskBlobs(self._runtime), stored))
            with suppress(InvalidArguments):  # It returns to the queue and fails there, without harm to this turn.
                taken.append(PendingMessage(message_id, await self._decode(arguments, self._invocation.user)))
        self._known_ids += messages
        self._may_restart = True
        replay.changes.taken += [each.id for each in taken]
        self._taken_at = replay.reads.passed
        return taken

    @asynccontextmanager
    async def step(self) -> AsyncIterator[Callable[[Function], Awaitable[Any]]]:
        """Enclose a step, and yield what invokes its function.

        An interruption waits while a result is being recorded, and while a plain function runs, because a thread
        cannot be stopped. Otherwise the effect would happen twice.
        """
        hold = object()

        async def unheld(result: Awaitable[Any]) -> Any:
            self._release(hold)
            return await result

        async def run(function: Function) -> Any:
            def call() -> Any:
                return unheld(result) if inspect.isawaitable(result := function()) else result

            if inspect.iscoroutinefunction(function):
                value = await invoke(function)
            else:
                self._holds.add(hold)
                value = await invoke(call)
            self._holds.add(hold)
            return value

        try:
            yield run
            self.note_effect()
        finally:
            self._release(hold)
        await self._let_stop()

    @asynccontextmanager
    async def uninterrupted(self) -> AsyncIterator[None]:
        """Make an interruption wait for the end of the block."""
        await self._let_stop()
        self._holds.add(hold := object())
        try:
            yield
        finally:
            self._release(hold)
        await self._let_stop()

    async def begin_graph(self) -> None:
        """Let the turn run to its end from here. See GRAPH_STEP_NAME."""
        await self._let_stop()
        self._has_graph = True

    async def _let_stop(self) -> None:
        while self._stopping and not self._stopping.done():
            await asyncio.wait([self._stopping])

    def note_effect(self) -> None:
        """Make an interruption step aside instead of starting again, until the next take."""
        self._may_restart = False

    def interrupt(self, message_id: str, may_take: bool) -> None:
        """Stop the attempt for a newer message as soon as that is safe, unless it takes the message first."""
        self._interruption = message_id, may_take
        self._stop_if_due()
        self._loop.call_at(self._grace_until_s, self._end_grace)

    def _end_grace(self) -> None:
        self._grace_until_s = 0  # A timer can fire a little early.
        if self._replay.reads.is_behind and not self._replay.is_closed:
            self._loop.call_later(REPLAY_POLL_S, self._end_grace)
        self._stop_if_due()

    def _release(self, hold: object) -> None:
        self._holds.discard(hold)
        self._stop_if_due()

    def _stop_if_due(self) -> None:
        if self._interruption is None or self._holds or self._stopping or self._replay.reads.is_behind:
            return
        (message_id, may_take), has_taken = self._interruption, self._taken_at == self._replay.reads.passed
        is_starting = may_take and self._is_replaying and self._loop.time() < self._grace_until_s
        if message_id not in self._known_ids and not is_starting:
            request = StopForMessage(message_id, steps_aside=not (has_taken and may_take and self._may_restart))
            self._stopping = asyncio.ensure_future(self._stop(request))
            # The attempt's end also fails this call.
            self._stopping.add_done_callback(lambda call: call.cancelled() or call.exception())

    async def _stop(self, request: StopForMessage) -> None:
        if self._invocation.attempt > 1:
            await self._replay.load()
        if self._has_graph or any(self._replay.unused(GRAPH_STEP_NAME)):
            _log.warning("message %s waits for this turn, because a graph cannot be interrupted", request.message_id)
            return
        if request.steps_aside:
            await self._replay.pin_finished(self._invocation.attempt)
            if self._holds:  # A call has begun meanwhile. Its end tries again.
                self._stopping = None
                return
        await self._runtime.call(request)
