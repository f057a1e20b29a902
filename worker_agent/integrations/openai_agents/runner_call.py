"""What the wrappers inside the SDK need to know of the run that has called them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import agents
from agents import Agent, RunConfig

from worker_agent.integrations.common import snapshot
from worker_agent.integrations.common.history import Json, TurnLog
from worker_agent.integrations.common.swaps import SwapCheck
from worker_agent.integrations.common.transcript import ToolCallTracker
from worker_agent.runtime.llm.fitting import ConversationSource
from worker_agent.sdk.adapter import Adapter
from worker_agent.sdk.context import Context

_REASONING = ("response.reasoning_summary_text.delta", "response.reasoning_text.delta")


@dataclass
class RunnerCall:
    """One call of the SDK's runner, or the part of it that is inside an agent used as a tool."""

    ctx: Context
    config: RunConfig
    context: object
    """The object that the application hands to its tools."""
    token: str = ""
    """Identifies the run's steps. See common/steps.py."""
    swap_check: SwapCheck | None = None
    turn: TurnLog | None = None
    source: ConversationSource | None = None
    """The source of the session's history if that is a thread or a chat client's conversation, or else None."""
    added: list[Json] = field(default_factory=list)
    """The items that the SDK has given to the session in this turn."""
    transcript: ToolCallTracker | None = None
    """Adds the run's messages and tool results to the thread. None unless the run produces a thread's reply."""
    stream: bool | None = False
    """The `stream` argument of `run`. It stays None only in a thread."""
    has_failed: bool = False
    """Inside a tool: whether its exception has been turned into text."""
    runs_once: bool = False
    """Inside a tool: whether it must not run twice."""
    approved_call_ids: set[str] = field(default_factory=set)
    """The ids of the approved tool calls.

    The set is shared with the agents that are used as tools, because the outermost run asks for their approvals.
    """
    has_reader: bool = True
    """Whether the application reads the model's events."""
    tool_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    result: agents.RunResultStreaming | None = None
    first_agent: Agent[Any] | None = None
    """For the outermost run: the agent that the application has passed."""
    agent: Agent[Any] | None = None
    """The agent that is currently answering."""
    seen: snapshot.Snapshot | None = None
    """For the outermost run: a snapshot of the context at its last model call."""

    @asynccontextmanager
    async def running_in_order(self) -> AsyncIterator[None]:
        """Run one tool at a time. After a failure the lock stays held, because no further tool may start."""
        await self.tool_lock.acquire()
        try:
            yield
        except asyncio.CancelledError:
            self.tool_lock.release()
            raise
        self.tool_lock.release()

    @property
    def is_guarded(self) -> bool:
        """Whether a guardrail might reject the current agent's reply."""
        return any(each.input_guardrails or each.output_guardrails for each in (self.agent, self.config) if each)

    async def keeps_draft(self) -> bool:
        """Return whether the reply stays a draft until its guardrails have passed, so that it can be discarded."""
        return self.is_guarded and await self.ctx.patched("discard blocked replies")

    @property
    def emits_text(self) -> bool:
        """Whether the current agent's text is emitted. By default it is not if a guardrail might reject it."""
        agent = self.agent
        if not self.transcript or not agent:
            return bool(self.stream)
        is_wanted = not self.is_guarded if self.stream is None else self.stream
        return is_wanted and agent.output_type in (None, str)

    async def emit(self, event: Any) -> None:
        """Emit text, or retract it if a guardrail has tripped. The SDK lets the model finish even then."""
        if self.result and any(each.output.tripwire_triggered for each in self.result.input_guardrail_results):
            Adapter(self.ctx).retract_output()
        elif event.type == "response.output_text.delta":
            await Adapter(self.ctx).emit_reply(event.delta)
        elif event.type in _REASONING:
            await Adapter(self.ctx).emit_reply("", event.delta)


current_call: ContextVar[RunnerCall | None] = ContextVar("run", default=None)
