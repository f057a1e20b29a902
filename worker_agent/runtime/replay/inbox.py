"""Messages that arrive during a turn: `ctx.take_pending`, and stopping for `on_busy="interrupt"`.

The invariant: a message leaves the queue only with the commit of an attempt that has seen it, and an interruption never
makes an effect happen twice.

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
from typing import Any, NamedTuple, NotRequired, Protocol, TypedDict

from coordinator.common.model.errors import InvalidArguments, InvalidRequest
from coordinator.features.blobs.transfer import load_value
from coordinator.fleet.tasks.model import TAKEN_MAX
from worker_agent.common.protocol.requests import Invocation, Runtime, StopForMessage, TakePending
from worker_agent.runtime.invoke import ignore_outcome, invoke
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.entries.identity import CallIdentity, digest
from worker_agent.runtime.replay.entries.records import CallRecord
from worker_agent.runtime.replay.order import settle
from worker_agent.runtime.replay.state.actions import TAKE_STEP
from worker_agent.runtime.replay.work import current_work
from worker_agent.runtime.values.blobs import TaskBlobs
from worker_agent.runtime.values.payloads import ResultType

POLL_S = 0.02
KNOWN_IDS_MAX = 500
"""The maximum number of ids of already taken messages that a `TakePending` request tells the worker to skip.

Older messages are committed, and have left the user's queue.
"""

Function = Callable[[], Any]

_log = logging.getLogger("task")


@dataclass(frozen=True)
class PendingMessage:
    """A queued task that `ctx.take_pending` has taken into the running turn."""

    id: str
    arguments: dict[str, Any]
    """The task's arguments by name, as its handler would have got them: validated, converted, and with defaults."""


class _Take(TypedDict):
    """The result of one call of `ctx.take_pending`, as stored in the journal."""

    messages: dict[str, str]
    """The stored arguments of each message, by its id."""
    restarts: int
    """The `Invocation.restarts` of the attempt that took the messages."""
    is_guarded: NotRequired[bool]
    """Whether the task had a guard (a check of incoming messages) when it took the messages.

    A guard that a later deployment adds must not change which messages a replay gets.
    """


class TakenGuard(Protocol):
    """The interface through which `ctx.take_pending` has the task's guard check incoming messages."""

    is_declared: bool

    async def check_taken(self, task_id: str, arguments_json: str) -> str | None:
        """Check a message, and return its JSON arguments with the approved text, or None if it must stay queued."""


class _Interruption(NamedTuple):
    message_id: str
    may_take: bool
    """Whether a restarted turn could take the message."""


class Inbox:
    """Takes queued messages into one attempt, and stops the attempt when a newer message interrupts it.

    `decode` gets a message's JSON arguments and the user's id, and returns the validated arguments.
    """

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
        self.readable_ids: list[str] = []
        """The ids in `known_ids`, except those of messages that the guard has withheld from the handler."""
        self.guard: TakenGuard | None = None
        """Checks the messages that are taken.

        None unless the task has a guard, or an earlier attempt may have had one.
        """
        self._holds: set[object] = set()
        """One token for each running call that must end before an interruption may stop the attempt."""
        self._may_restart = True
        """Whether an interruption may restart the turn: no step has had an effect since the last `take`.

        Otherwise a restart with another message could repeat that effect.
        """
        self._has_graph = False
        self._interruption: _Interruption | None = None
        """The interruption that waits for a safe moment."""
        self._watcher: asyncio.Task[None] | None = None
        self._stopping: asyncio.Future[None] | None = None

    @cached_property
    def _taking(self) -> asyncio.Lock:
        return asyncio.Lock()

    async def take(self, name: str) -> list[PendingMessage]:
        """Take the user's queued messages into this turn, and return them. This implements `Context.take_pending`."""
        if not self.is_serial:
            raise InvalidRequest(f"task {self._invocation.name!r} has no line to take from; declare it serial=True")
        self._replay.refuse_in_step("calls ctx.take_pending", "call it outside")
        identity = CallIdentity(
            name=f"{TAKE_STEP} {name}".strip(), digest=digest([TAKE_STEP, name]), is_opaque=True, role="bookkeeping"
        )
        hold = object()
        self._holds.add(hold)
        try:
            async with self._taking:
                return await self._take(identity)
        finally:
            self._holds.discard(hold)

    async def _take(self, identity: CallIdentity) -> list[PendingMessage]:
        # After the take, a commit would keep the turn from restarting. So the earlier updates commit now.
        await self._replay.commits.commit_before_action(has_effect=False)
        room = TAKEN_MAX - len(self._replay.changes.taken)
        renewed = await self._renew_recorded(identity, room)

        async def fetch() -> _Take:
            return renewed or await self._reserve(recorded_ids=[], new_count=room)

        take: _Take = await self._replay.step(identity, fetch, ResultType())
        taken = []
        readable_ids = []
        for message_id, stored in take["messages"].items():
            arguments = self._replay.admit(await load_value(TaskBlobs(self._runtime), stored))
            if self.guard and take.get("is_guarded"):
                checked = await self.guard.check_taken(message_id, arguments)
                if checked is None:
                    continue  # It returns to the queue, and its own turn gives the guard's reply.
                arguments = checked
            readable_ids.append(message_id)
            with suppress(InvalidArguments):  # It returns to the queue and fails there, without harm to this turn.
                taken.append(PendingMessage(message_id, await self._decode(arguments, self._invocation.user)))
        self.known_ids += take["messages"]
        self.readable_ids += readable_ids
        self._may_restart = True
        self._replay.changes.taken += [each.id for each in taken]
        self._replay.commits.has_open_take = True
        return taken

    async def _renew_recorded(self, identity: CallIdentity, room: int) -> _Take | None:
        """Reserve the messages of a recorded `ctx.take_pending` call again, and return the new result.

        The journal entry is dropped if the messages differ now, or if the turn was restarted to take more. Return None
        if there is nothing to reserve.
        """
        entry = self._replay.peek(identity)
        if entry is None or self._replay.is_behind:  # A later commit point has made the messages this task's.
            return None
        recorded: _Take = json.loads(await self._replay.loaded(entry))
        recorded_ids = list(recorded["messages"])
        # The turn was restarted so that its last take could get a newer message.
        takes_more = recorded["restarts"] < self._invocation.restarts and self._unmatched_takes() == [entry]
        if not recorded_ids and not takes_more:
            return None
        new_count = room - len(recorded_ids) if takes_more else 0
        renewed = await self._reserve(recorded_ids=recorded_ids[:room], new_count=new_count)
        if takes_more or set(renewed["messages"]) != set(recorded_ids):
            self._replay.reopen(entry)
        return renewed

    async def _reserve(self, *, recorded_ids: list[str], new_count: int) -> _Take:
        """Reserve those of the recorded messages that are still queued, and up to `new_count` others."""
        # Another branch may not have replayed its take yet. Its messages are not new.
        others = []
        for entry in self._unmatched_takes():
            other: _Take = json.loads(await self._replay.loaded(entry))
            others += [each for each in other["messages"] if each not in recorded_ids]
        known_ids = [*self.known_ids, *others][-KNOWN_IDS_MAX:]
        found = await self._replay.request(TakePending(recorded_ids, max(0, new_count), known_ids))
        take = _Take(messages=dict(found), restarts=self._invocation.restarts)
        if self.guard and self.guard.is_declared:
            take["is_guarded"] = True
        return take

    def _unmatched_takes(self) -> list[CallRecord]:
        return [each for each in self._replay.journal.unmatched_steps() if each.name.startswith(TAKE_STEP)]

    @asynccontextmanager
    async def step(
        self, has_effect: bool = True, *, must_finish: bool = False
    ) -> AsyncIterator[Callable[[Function], Awaitable[Any]]]:
        """Wrap a step, and yield a function that calls the step's function.

        An interruption waits while a result is being recorded, and while a synchronous function runs, because a thread
        cannot be stopped. With `must_finish` it also waits for an async function, unless that is waiting itself.
        """
        hold = object()

        async def await_without_hold(result: Awaitable[Any]) -> Any:
            self._holds.discard(hold)
            return await result

        def call_in_thread(function: Function) -> Any:
            result = function()
            # A lambda may only return a coroutine, which then runs on the loop and can be stopped.
            return await_without_hold(result) if inspect.isawaitable(result) else result

        async def run(function: Function) -> Any:
            work = current_work.get()
            assert work is not None
            work.must_finish = must_finish
            if inspect.iscoroutinefunction(function):
                value = await invoke(function)
            else:
                self._holds.add(hold)
                value = await invoke(call_in_thread, function)
            self._holds.add(hold)  # Until the result is recorded.
            return value

        try:
            yield run
            if has_effect:
                self._may_restart = False
        finally:
            self._holds.discard(hold)

    @asynccontextmanager
    async def uninterrupted(self) -> AsyncIterator[None]:
        """Make an interruption wait for the end of the block."""
        await self._stop_if_due()
        hold = object()
        self._holds.add(hold)
        try:
            yield
        finally:
            self._holds.discard(hold)

    async def begin_graph(self) -> None:
        """Act on a pending interruption if that is safe, and ignore later ones, because a graph cannot be interrupted.

        This implements `Adapter.refuse_interruptions`.
        """
        await self._stop_if_due()
        self._has_graph = True

    def note_effect(self) -> None:
        """Record an effect: until the next take, an interruption requeues the task instead of restarting it at once."""
        self._may_restart = False

    def interrupt(self, message_id: str, may_take: bool) -> None:
        """Stop the attempt for a newer message as soon as that is safe, unless it takes the message first."""
        self._interruption = _Interruption(message_id, may_take)
        self._replay.call_before_actions(self._stop_if_due)
        if self._watcher is None:
            self._watcher = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        """Poll for a safe moment to stop the handler. Between two `ctx` calls, it may still take the message."""
        order = self._replay.order
        while self._interruption and not self._replay.is_closed:
            returned_before = order.returned
            await settle()
            is_making_calls = self.is_starting or order.open_calls > 0 or order.returned != returned_before
            if self._replay.waits.is_occupied or not is_making_calls:
                await self._stop_if_due()
            await asyncio.sleep(POLL_S)
        self._watcher = None

    async def _stop_if_due(self) -> None:
        """Act on an interruption if that is safe now. Once the attempt is stopping, wait for its end."""
        interruption = self._interruption
        if interruption and self._may_stop():
            self._interruption = None
            self._stop_for(interruption)
        if self._stopping:
            await asyncio.wait([self._stopping])

    def _may_stop(self) -> bool:
        if self._holds or self._replay.order.is_replaying:
            return False
        # A wait for a child, a backoff or a provider can last for hours, so it does not hold the message up.
        return not any(each.must_finish and not each.provider_waits for each in self._replay.waits.running)

    def _stop_for(self, interruption: _Interruption) -> None:
        message_id = interruption.message_id
        if self._has_graph:
            _log.warning("message %s waits for this turn, because a graph cannot be interrupted", message_id)
            return
        if message_id in self.known_ids:
            return  # The turn has taken it meanwhile.
        # A restart gives the message to the last take, which is possible only until the next commit point.
        has_open_take = self._replay.commits.has_open_take
        may_restart = has_open_take and interruption.may_take and self._may_restart
        self._stopping = asyncio.ensure_future(self._runtime.call(StopForMessage(message_id, not may_restart)))
        self._stopping.add_done_callback(ignore_outcome)  # The attempt's end also fails this call.
