"""Ask a person to approve a tool call, or have the user's web page run a front-end tool."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from coordinator.common.model.invisible import reveal_in_json
from worker_agent.common.conversation.tool_results import UNANSWERED
from worker_agent.integrations.common.history import OUTCOME_UNKNOWN, TurnLog
from worker_agent.integrations.common.steps import draw_token, idle
from worker_agent.integrations.common.transcript import ToolCallTracker
from worker_agent.sdk.adapter import Adapter, ToolCall
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals
from worker_agent.sdk.steps import Step

T = TypeVar("T")

DENIED = "This tool call was not approved."
"""The result text of a denied tool call. It does not say who denied it, since staff or a timeout may have decided."""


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
        answer = await Adapter(ctx).approval(request.signal, [call], senders)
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


async def together(calls: Iterable[Awaitable[T]]) -> list[T]:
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
    turn: TurnLog | None,
    transcript: ToolCallTracker | None,
) -> list[str | None]:
    """Request approvals for all tool calls concurrently. Return for each None if approved, or the denial's text.

    `run` is the random token that identifies the agent's run; see `draw_token`.
    """

    async def ask(request: ApprovalRequest) -> str | None:
        with Adapter(ctx).acting_for_handler():
            answer = await approve(ctx, request)
        if answer is True:
            return None
        if transcript:  # The reason may be another sender's, and only for the model.
            await transcript.deny(request.call_id, DENIED)
        return denial_for(ctx, answer)

    ids = [call.call_id for call in calls]
    if turn:
        await turn.report(dict.fromkeys(ids, UNANSWERED))
    requests = []
    for call_id, tool, arguments in calls:
        token = await draw_token(ctx, "request approval", [run, call_id, tool, arguments])
        requests.append(ApprovalRequest(f"approval-{token.value[:16]}", tool, arguments, call_id))
    with idle(ctx):
        denials = await together(map(ask, requests))
    if turn:  # An approved call is about to run, and may be cut off.
        await turn.report({call_id: denial or OUTCOME_UNKNOWN for call_id, denial in zip(ids, denials, strict=True)})
    return denials
