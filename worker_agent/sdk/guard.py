"""`@app.task(guard=...)`: check each message of a thread before its handler or any model reads it.

The invariant: a message gets one verdict, and no code but the guard has its text before that is stored.

One write stores the verdict twice. The thread has it for other tasks and for a regeneration; see
tasks/owner/threads/refusals.py. The journal has it for a replay, which so needs no guard. None of the guard's entries
needs a match, so a deployment may add, change or remove a guard while turns wait.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

import msgspec

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1.thread_pb2 import ThreadEvent
from coordinator.apps.threads import model
from coordinator.common.model.errors import InvalidRequest
from worker_agent.common.protocol.requests import JournalEntry
from worker_agent.errors import Refuse, StaleRead
from worker_agent.runtime.invoke import invoke
from worker_agent.runtime.llm.outages import deciding_error
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import DROPS_REASONS
from worker_agent.sdk.threads import thread_entry

GUARD_HAS_STARTED = "guard has started"
"""The name of a journal's value that precedes the entries of the guard of the turn's own message."""


class Verdict(NamedTuple):
    """What a guard has decided. Journals have these fields, in this order."""

    text: str = ""
    """What the handler and models read."""
    refusal: str = ""
    """If the message is refused, the reply to the user."""

    def apply(self, arguments_json: str) -> str:
        """Return a turn's arguments with `text` as their message."""
        # The others stay encoded, because a user may have made them costly to decode.
        arguments = msgspec.json.decode(arguments_json or "{}", type=dict[str, msgspec.Raw])
        if "message" in arguments:
            arguments["message"] = msgspec.Raw(msgspec.json.encode(self.text))
        return msgspec.json.encode(arguments).decode()


class Guard:
    """Checks the messages of one attempt. Without a `function`, it only replays the verdicts of earlier attempts."""

    def __init__(self, ctx: Context, function: Callable[..., Awaitable[str] | str] | None) -> None:
        self.is_declared = function is not None
        self._ctx = ctx
        self._function = function
        self._replay = ctx._replay
        self._invocation = ctx._invocation

    async def check_own(self) -> Verdict | None:
        """Return the verdict on the turn's own message, or None if the turn has begun without a guard."""
        invocation = self._invocation
        recorded = await self._recall(invocation.task_id)
        if recorded or not self.is_declared or self._has_begun():
            return recorded
        if not invocation.thread:  # The owner accepts a schedule's run or a pipeline's item in any case.
            raise model.guard_needs_thread(invocation.name)
        self._replay.remember(GUARD_HAS_STARTED, True)
        self._replay.remember(DROPS_REASONS, True)
        return await self._check(invocation.task_id, invocation.thread_position)

    async def check_taken(self, task_id: str, arguments_json: str) -> str | None:
        """See `TakenGuard`."""
        verdict = await self._recall(task_id)
        if verdict is None:
            position = await self._position_of(task_id)
            if not position or not self.is_declared:
                return None
            verdict = await self._check(task_id, position)
        return None if verdict.refusal else verdict.apply(arguments_json)

    def _has_begun(self) -> bool:
        """Return whether an earlier attempt's handler has done more than read, although there is no verdict.

        A deployment has then added the guard. The message skips it, because the replay needs the same text.
        """
        journal = self._replay.journal
        # A guard's entries are never ordered, so one that awaits its replay is the handler's.
        if self._replay.order.is_replaying:
            return True
        # An attempt has ended inside the guard. The entries are the guard's own, and it must run again.
        if GUARD_HAS_STARTED in journal.values:
            return False
        # No guard has run, so the unordered entries are the handler's too. A replay may leave out its reads.
        return any(each.role != "read" for each in journal.unmatched.values())

    async def _recall(self, task_id: str) -> Verdict | None:
        fields = await self._replay.recall(_value_name(task_id))
        return Verdict(*fields) if fields else None

    async def _position_of(self, task_id: str) -> int:
        """Return the position of an unfinished turn's message, or 0."""
        if self._ctx.thread is None:
            return 0
        status = await self._ctx.thread._status()
        return next((each.position for each in status.thread.turns if each.id == task_id), 0)

    async def _check(self, task_id: str, position: int) -> Verdict:
        """Return the verdict on a message, once it is stored."""
        replay = self._replay
        await replay.order.catch_up("runs its guard")
        message = await self._read_message(task_id, position)
        if message.HasField("verdict"):  # It is regenerated, or another turn has taken it and left it.
            verdict = Verdict(text=model.checked_text(message), refusal=message.verdict.refusal)
        else:
            verdict = await replay.run_loader(f"guard of message {position}", partial(self._call, message))
        record = replay.remember(_value_name(task_id), verdict)
        record.events = [_verdict_entry(self._invocation.thread, message, verdict)]
        await replay.writer.flush()
        return verdict

    async def _read_message(self, task_id: str, position: int) -> ThreadEvent:
        thread = self._ctx.threads.get(self._invocation.thread)
        page = await thread._page(before=position + 1, limit=1)
        if not page.events or page.events[0].turn != task_id:
            self._replay.fail(StaleRead(f"thread {thread.id!r} was deleted before its message was checked"))
        return page.events[0]

    async def _call(self, message: ThreadEvent) -> Verdict:
        function = self._function
        assert function is not None
        forms = (function, inspect.unwrap(function), type(function).__call__)
        is_async = any(inspect.iscoroutinefunction(each) for each in forms)
        ctx = self._ctx if is_async else self._ctx.blocking
        attachments = [from_proto(records.Attachment, each) for each in message.attachments]
        try:
            text = await invoke(function, ctx, message.text, attachments)
        except Exception as error:
            cause = deciding_error(error)
            if not isinstance(cause, Refuse):
                raise
            return Verdict(refusal=cause.reply)
        if not isinstance(text, str):
            raise InvalidRequest(
                f"the guard of task {self._invocation.name!r} returned a {type(text).__name__}; "
                "return the text that models may read, or raise Refuse(reply)"
            )
        return Verdict(text=text)


def _value_name(task_id: str) -> str:
    return f"verdict {task_id}"


def _verdict_entry(thread: str, message: ThreadEvent, verdict: Verdict) -> JournalEntry:
    fields = {"refusal": verdict.refusal}
    if not verdict.refusal and verdict.text != message.text:
        fields["text"] = verdict.text
    return thread_entry(thread, type="verdict", position=message.position, verdict=fields)
