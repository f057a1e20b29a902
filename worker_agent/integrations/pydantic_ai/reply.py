"""Show a run in the task's thread, and stream its text to the caller."""

from __future__ import annotations

from collections.abc import AsyncIterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from pydantic_ai import RunContext
from pydantic_ai import messages as parts
from pydantic_ai.models import ModelRequestContext
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.wrapper import WrapperModel

from worker_agent.integrations.common.history import Json
from worker_agent.integrations.common.transcript import ToolCallTracker
from worker_agent.integrations.pydantic_ai.messages import tool_names
from worker_agent.runtime.metering.attribution import current_owner
from worker_agent.sdk.adapter import Adapter, ToolCall
from worker_agent.sdk.context import current_context


@dataclass
class Reply(ToolCallTracker):
    """The part of a thread that one run produces."""

    files: Sequence[Json] = ()
    """The attachments of the user's message. They are added to the first model request, and then cleared."""
    is_speaking: bool = False
    """Whether a model request is running whose text is emitted."""
    has_draft: bool = False
    """Whether the text of the last model request was emitted."""


current_reply: ContextVar[Reply | None] = ContextVar("transcript", default=None)
"""The thread reply that the current agent run produces, or None if it produces none."""


async def show_response(transcript: Reply, run: RunContext[Any], response: parts.ModelResponse) -> None:
    """Add a model's response to the thread. A call of an output tool is the run's result, and is left out."""
    output_tools = tool_names(run, "output")
    calls = [
        ToolCall(each.tool_call_id, each.tool_name, each.args_as_json_str())
        for each in response.tool_calls
        if each.tool_name not in output_tools
    ]
    if calls or transcript.has_draft:
        await transcript.add_message(calls)


def think_little(request: ModelRequestContext) -> None:
    """Turn the model's reasoning off or to "low", so that a phone caller does not wait in silence.

    A `thinking` setting of the application is left as it is.
    """
    model = request.model
    while isinstance(model, WrapperModel | FallbackModel):  # The second has no profile of its own.
        model = model.wrapped if isinstance(model, WrapperModel) else model.models[0]
    profile = model.profile
    settings = request.model_settings or {}
    if "thinking" in settings:
        return
    if profile.get("thinking_always_enabled"):
        request.model_settings = {**settings, "thinking": "low"}
    elif profile.get("thinking_enabled_by_default"):
        request.model_settings = {**settings, "thinking": False}


async def emit_text(_run: RunContext[Any] | None, events: AsyncIterable[parts.AgentStreamEvent]) -> None:
    """Stream the model's text to the task's caller. Pass this as the `event_stream_handler` of `Durability`.

    Args:
        _run: Passed by Pydantic AI, and not used.
        events: The events of one model call.
    """
    # A run outside a task emits nothing, nor does one that its thread does not show.
    transcript = current_reply.get()
    adapter = Adapter(current_context()) if current_owner.get().context else None
    if adapter and adapter.ctx.thread and not (transcript and transcript.is_speaking):
        adapter = None
    async for event in events:
        match event:
            case (
                parts.PartStartEvent(part=parts.TextPart(content=text))
                | parts.PartDeltaEvent(delta=parts.TextPartDelta(content_delta=text))
            ) if adapter:
                await adapter.emit_reply(text)
            case (
                parts.PartStartEvent(part=parts.ThinkingPart(content=reasoning))
                | parts.PartDeltaEvent(delta=parts.ThinkingPartDelta(content_delta=reasoning))
            ) if adapter:
                await adapter.emit_reply("", reasoning or "")


class Streaming(WrapperModel):
    """Emits a reply as it arrives, for a run that does not stream."""

    async def request(self, *args: Any, **kwargs: Any) -> parts.ModelResponse:
        async with self.wrapped.request_stream(*args, **kwargs) as stream:
            await emit_text(None, stream)
        return stream.get()
