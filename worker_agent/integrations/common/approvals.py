"""Ask a person to approve a tool call, or have the user's web page run a front-end tool."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple
from uuid import uuid4

from coordinator.api.v1.thread_pb2 import ExpectedAnswer
from coordinator.common.model.invisible import reveal_in_json
from coordinator.fleet.tasks.waits import USER
from worker_agent.common.conversation.tool_results import UNANSWERED
from worker_agent.errors import UserFacingError
from worker_agent.integrations.common.history import OUTCOME_UNKNOWN, TurnLog
from worker_agent.integrations.common.steps import idle
from worker_agent.integrations.common.transcript import ToolCallTracker
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.sdk.adapter import Adapter, ToolCall
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals
from worker_agent.sdk.steps import Step

DENIED = "This tool call was not approved."
"""The result text of a denied tool call. It does not say who denied it, since staff or a timeout may have decided."""
STILL_OPEN = (
    "This call has not run yet: it is waiting for an approval. Unless its turn was stopped, it runs once that is "
    "given, so making it again could do it twice."
)
"""What a later turn reads for a call whose approval the user's next message does not withdraw."""
_YES_NO_OR_REASON = ExpectedAnswer(schema=json.dumps({"type": "boolean"}), takes_reason=True)
REPEATS_MAX = 3
"""How often a model may repeat a denied call before its turn ends. LangChain's agents would allow thousands."""


class ApprovalRequest(NamedTuple):
    """A tool call that needs an approval."""

    signal: str
    """A signal name for the answer. It belongs to this call alone, so a repeated answer cannot approve another."""
    tool: str
    arguments: Any
    call_id: str


class PendingCall(NamedTuple):
    """A tool call that a framework has held back for an approval."""

    call_id: str
    tool: str
    arguments: Any


Approver = Callable[[Context, ApprovalRequest], Awaitable[object]]
"""Returns True to approve a call. Anything else denies it. Without a guard, the model gets a string as the reason."""


class Denials:
    """The calls that were answered no in one turn of an agent, so that a model which repeats one asks nobody again.

    A replay learns them at other times than the first attempt did. So record what `find` returns, and `is_stuck`.

    Args:
        turn_id: Identifies the turn in every attempt. A handler that runs its agent again asks again.
    """

    def __init__(self, ctx: Context, turn_id: str) -> None:
        self._replay = Internals(ctx).replay
        self._turn_id = turn_id
        self.is_stuck = False

    def add(self, call: object, denial: object) -> None:
        """Record the answer to a call. Both are JSON values, and `call` has the tool's name and its arguments."""
        if self._key(call) not in self._replay.journal.values:
            self._replay.remember(self._key(call), {"denial": denial, "repeats": 0})

    def find(self, call: object) -> Any:
        """Return the earlier answer to a call that the model has made, or None if it was not denied."""
        record = self._replay.journal.values.get(self._key(call))
        if record is None:
            return None
        stored = json.loads(record.value)
        stored["repeats"] += 1
        self._replay.remember(self._key(call), stored)
        self.is_stuck |= stored["repeats"] >= REPEATS_MAX
        return stored["denial"]

    def end_stuck_turn(self) -> None:
        """Raise UserFacingError if the model keeps repeating a denied call. Call it once that call has its result."""
        if self.is_stuck:
            raise UserFacingError("That was not approved, so I have not done it. What would you like instead?")

    def _key(self, call: object) -> str:
        return f"denied {digest([self._turn_id, call])}"


def as_shown(value: object) -> object:
    """Return a JSON value with its invisible characters made visible, as in an approval, for the task's output."""
    text = json.dumps(value, default=str, skipkeys=True)
    shown = reveal_in_json(text)
    return value if shown == text else json.loads(shown)


def approved_by(*senders: str) -> Approver:
    """Return an `approve` that emits `{"signal": ..., "tool": ..., "arguments": ...}`, and waits for that signal.

    Args:
        *senders: Who may answer, such as "token/finance". See `ctx.wait_for`.
    """

    async def approve(ctx: Context, request: ApprovalRequest) -> object:
        call = ToolCall(request.call_id, request.tool, json.dumps(request.arguments, ensure_ascii=False, default=str))
        await ctx.emit({"signal": request.signal, "tool": request.tool, "arguments": as_shown(request.arguments)})
        expects = None if USER in senders else _YES_NO_OR_REASON
        answer = await Adapter(ctx).approval(request.signal, [call], senders, expects=expects)
        return answer and answer.value

    return approve


ask_caller = approved_by("user")


def denial_for(ctx: Context, answer: object) -> str:
    """Return what the model is told about a call that was answered no. A string is the reason."""
    if Internals(ctx).drops_denial_reasons:
        return DENIED
    reason = answer if isinstance(answer, str) else ""
    return f"{DENIED} {reason}".strip()


def tool_step(name: str, options: Mapping[str, Any], *, is_approved: bool) -> Step:
    """Return the step of a tool call. One yes allows one run, unless the tool declares that it may be repeated."""
    defaults: dict[str, Any] = {"at_most_once": is_approved and not options.get("retries")}
    return Step(name, **{**defaults, **options})


async def ask_page(ctx: Context, call: ToolCall, *, turn: TurnLog | None = None) -> str:
    """Return the result of a tool that the user's page runs, and store it in the turn's history."""
    with idle(ctx):
        result = await Adapter(ctx).front_end_result(call)
    if turn:
        await turn.report({call.id: result})
    return result


async def together[T](calls: Iterable[Awaitable[T]]) -> list[T]:
    """Await all calls at once. If one fails, cancel the others."""
    branches = [asyncio.ensure_future(each) for each in calls]
    try:
        return await asyncio.gather(*branches)
    finally:
        for branch in branches:
            branch.cancel()


async def decide(
    ctx: Context,
    calls: Sequence[PendingCall],
    *,
    approve: Approver,
    run: str,
    denials: Denials,
    turn: TurnLog | None,
    transcript: ToolCallTracker | None,
) -> list[str | None]:
    """Request approvals for all tool calls concurrently. Return for each None if approved, or the denial's text.

    `run` is the random token that identifies the agent's run; see `draw_token`.
    """

    async def open_request(call: PendingCall) -> Any:
        """Return a random token for the call's signal, or an object with the denial if the call was denied before."""
        denial = denials.find([call.tool, call.arguments])
        return {"denial": denial, "is_stuck": denials.is_stuck} if denial else uuid4().hex

    async def ask(call: PendingCall, opened: Any) -> str | None:
        if isinstance(opened, dict):
            denial: str = opened["denial"]
            denials.is_stuck |= opened["is_stuck"]  # A replay has not called `find`.
        else:
            request = ApprovalRequest(f"approval-{opened[:16]}", call.tool, call.arguments, call.call_id)
            with Adapter(ctx).acting_for_handler():
                answer = await approve(ctx, request)
            if answer is True:
                return None
            denial = denial_for(ctx, answer)
            denials.add([call.tool, call.arguments], denial)
        if transcript:  # The reason may be another sender's, and only for the model.
            await transcript.deny(call.call_id, DENIED)
        return denial

    ids = [call.call_id for call in calls]
    if turn:
        await turn.report(dict.fromkeys(ids, UNANSWERED if approve is ask_caller else STILL_OPEN))
    step = partial(Adapter(ctx).step, "request approval", role="bookkeeping")
    opened = [await step([run, *call], partial(open_request, call)) for call in calls]
    with idle(ctx):
        decisions = await together(map(ask, calls, opened, strict=False))
    if turn:  # An approved call is about to run, and may be cut off.
        await turn.report({call_id: denial or OUTCOME_UNKNOWN for call_id, denial in zip(ids, decisions, strict=True)})
    if all(decisions):
        denials.end_stuck_turn()
    return decisions
