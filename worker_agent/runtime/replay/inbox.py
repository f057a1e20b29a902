"""Messages that arrive during a turn: `ctx.take_pending`, and stopping for `on_busy="interrupt"`.

A *take* is one call of `ctx.take_pending`, recorded as a step whose result is the messages. Their ids go into
`Changes`, so only those that the committing attempt has seen stay taken. A replay reserves them again first, because
they return to the queue when the task becomes a dead letter. When an interruption restarts the task, the last recorded
take also gets the newer messages.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from coordinator.common.model.errors import InvalidArguments, InvalidRequest
from coordinator.features.blobs.transfer import load_value
from coordinator.features.tasks.model import TAKEN_MAX
from worker_agent.runtime.invoke import invoke
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.identity import CallIdentity, digest
from worker_agent.runtime.replay.journal import CallRecord
from worker_agent.runtime.replay.order import settle
from worker_agent.runtime.requests import Invocation, Runtime, StopForMessage, TakePending
from worker_agent.runtime.values.blobs import TaskBlobs
from worker_agent.runtime.values.payloads import ResultType

STEP_NAME = "ctx.take_pending"
POLL_S = 0.02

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
        self.is_serial = is_serial
        self._runtime = runtime
        self._replay = replay
        self._decode = decode
        self.is_starting = True
        """True until the handler has been called. It stays true for a synchronous one, whose thread cannot be
        stopped."""
        self.known_ids: list[str] = []
        """The ids of all messages that this attempt has taken."""
        self._taken_at = -1
        """How many commit points preceded the last take."""
        self._holds: set[object] = set()
        """The calls that must end before the attempt may stop."""
        self._may_restart = True
        """Whether no step has had an effect since the last take. A restart with another message could repeat one."""
        self._has_graph = False
        self._interruption: tuple[str, bool] | None = None
        self._watcher: asyncio.Task[None] | None = None
        self._stopping: asyncio.Future[None] | None = None

    @cached_property
    def _taking(self) -> asyncio.Lock:
        return asyncio.Lock()

    async def take(self, name: str) -> list[PendingMessage]:
        """See `Context.take_pending`."""
        if not self.is_serial:
            raise InvalidRequest(f"task {self._invocation.name!r} has no line to take from; declare it serial=True")
        self._replay.refuse_in_step("calls ctx.take_pending", "call it outside")
        self._holds.add(hold := object())
        try:
            async with self._taking:
                return await self._take(
                    CallIdentity(f"{STEP_NAME} {name}".strip(), digest([STEP_NAME, name]), True, "bookkeeping")
                )
        finally:
            self._holds.discard(hold)

    async def _take(self, identity: CallIdentity) -> list[PendingMessage]:
        replay, restarts = self._replay, self._invocation.restarts
        room = TAKEN_MAX - len(replay.changes.taken)
        revised: dict[str, Any] | None = None

        async def reserve(recorded_ids: list[str], count: int) -> dict[str, Any]:
            # Another branch may not have replayed its take yet.
            texts = [await replay.loaded(each) for each in self._unmatched_takes()]
            recorded = (key for each in texts for key in json.loads(each)["messages"])
            known_ids = [*self.known_ids, *(key for key in recorded if key not in recorded_ids)]
            # Older ids have been committed, so they have left the line.
            found = await replay.request(TakePending(recorded_ids, max(0, count), known_ids[-500:]))
            return {"messages": dict(found), "restarts": restarts}

        async def fetch() -> dict[str, Any]:
            return revised or await reserve([], room)

        # Reserve recorded messages again, unless a later commit point has already made them this task's.
        if (entry := replay.peek(identity)) and not replay.is_behind:
            recorded = json.loads(await replay.loaded(entry))
            ids = list(recorded["messages"])
            is_reopened = recorded["restarts"] < restarts and self._unmatched_takes() == [entry]
            if ids or is_reopened:
                revised = await reserve(ids[:room], room - len(ids) if is_reopened else 0)
                if is_reopened or set(revised["messages"]) != set(ids):
                    replay.reopen(entry)
        messages = (await replay.step(identity, fetch, ResultType()))["messages"]
        taken = []
        for message_id, stored in messages.items():
            arguments = replay.admit(await load_value(TaskBlobs(self._runtime), stored))
            with suppress(InvalidArguments):  # It returns to the queue and fails there, without harm to this turn.
                taken.append(PendingMessage(message_id, await self._decode(arguments, self._invocation.user)))
        self.known_ids += messages
        self._may_restart = True
        replay.changes.taken += [each.id for each in taken]
        self._taken_at = replay.commits_passed
        return taken

    def _unmatched_takes(self) -> list[CallRecord]:
        return [each for each in self._replay.unmatched_steps() if each.name.startswith(STEP_NAME)]

    @asynccontextmanager
    async def step(self, has_effect: bool = True) -> AsyncIterator[Callable[[Function], Awaitable[Any]]]:
        """Wrap a step, and yield a function that calls the step's function.

        An interruption waits while a result is being recorded, and while a synchronous function runs, because a thread
        cannot be stopped. Otherwise the effect would happen twice.
        """
        hold = object()

        async def unheld(result: Awaitable[Any]) -> Any:
            self._holds.discard(hold)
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
            self._may_restart &= not has_effect
        finally:
            self._holds.discard(hold)

    @asynccontextmanager
    async def uninterrupted(self) -> AsyncIterator[None]:
        """Make an interruption wait for the end of the block."""
        await self._stop_if_due()
        self._holds.add(hold := object())
        try:
            yield
        finally:
            self._holds.discard(hold)

    async def begin_graph(self) -> None:
        """See `Adapter.refuse_interruptions`."""
        await self._stop_if_due()
        self._has_graph = True

    def note_effect(self) -> None:
        """Record an effect: until the next take, an interruption requeues the task instead of restarting it at once."""
        self._may_restart = False

    def interrupt(self, message_id: str, may_take: bool) -> None:
        """Stop the attempt for a newer message as soon as that is safe, unless it takes the message first."""
        self._interruption, self._replay.before_action = (message_id, may_take), self._stop_if_due
        self._watcher = self._watcher or asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        """Poll for a safe moment to stop the handler. Between two `ctx` calls, it may still take the message."""
        replay, order = self._replay, self._replay.order
        while self._interruption and not replay.is_closed:
            returned = order.returned
            await settle()
            if replay.waits.is_occupied or not (self.is_starting or order.open_calls or returned != order.returned):
                await self._stop_if_due()
            await asyncio.sleep(POLL_S)
        self._watcher = None

    async def _stop_if_due(self) -> None:
        if self._interruption and not self._holds and not self._replay.order.is_replaying:
            (message_id, may_take), self._interruption = self._interruption, None
            if self._has_graph:
                _log.warning("message %s waits for this turn, because a graph cannot be interrupted", message_id)
            elif message_id not in self.known_ids:
                may_restart = self._taken_at == self._replay.commits_passed and may_take and self._may_restart
                self._stopping = asyncio.ensure_future(self._runtime.call(StopForMessage(message_id, not may_restart)))
                # The attempt's end also fails this call.
                self._stopping.add_done_callback(lambda call: call.cancelled() or call.exception())
        if self._stopping:
            await asyncio.wait([self._stopping])
