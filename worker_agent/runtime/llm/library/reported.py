"""Meter a model whose HTTP requests the meter cannot read, from what Pydantic AI reports.

The call is shown to the meter as one of Chat Completions, so it is reserved, recorded and estimated like any other.
The library runs in an asyncio task of its own, so that a stopped call can be read to its end.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from contextvars import copy_context
from dataclasses import replace
from typing import Any

from pydantic_ai import messages as parts
from pydantic_ai.models import Model, ModelRequestParameters, StreamedResponse
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.settings import ModelSettings

from coordinator.common.model.errors import TaskCancelled
from coordinator.common.model.usage import Usage
from coordinator.common.runtime.shielding import shield
from worker_agent.base.metrics import record
from worker_agent.common.model_errors import ModelOutage, cut_off_error, early_end_error
from worker_agent.runtime.llm.defaults import PLAIN_TOKENS
from worker_agent.runtime.llm.endpoint import ModelEndpoint
from worker_agent.runtime.llm.formats import describe
from worker_agent.runtime.llm.health import watch_request
from worker_agent.runtime.llm.library.failures import is_stream_event, may_be_billed, translate
from worker_agent.runtime.llm.library.handover import Handover
from worker_agent.runtime.llm.messages import Reply
from worker_agent.runtime.llm.providers import host_of
from worker_agent.runtime.llm.reading import PartialReply
from worker_agent.runtime.metering.attribution import already_metered, meter_for_call
from worker_agent.runtime.metering.call import ModelRequest
from worker_agent.runtime.metering.stopped import TransferEnd

Json = dict[str, Any]
_Transfer = asyncio.Task[parts.ModelResponse]


class ReportedModel(WrapperModel):
    """Charges each request to the running task, and raises ModelError if the provider fails."""

    def __init__(self, wrapped: Model, priced_as: str = "") -> None:
        super().__init__(wrapped)
        self._priced_as = priced_as

    async def request(
        self,
        messages: list[parts.ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
    ) -> parts.ModelResponse:
        """See `Model.request`."""
        reading = _Reading(self._describe(messages, model_settings, model_request_parameters))

        async def transfer() -> parts.ModelResponse:
            response = await self.wrapped.request(messages, model_settings, model_request_parameters)
            reading.take(response)
            return response

        async with _metered(reading, transfer) as running:
            response = await shield(running)
            _check_whole(response, reading.request)
        return response

    @asynccontextmanager
    async def request_stream(
        self,
        messages: list[parts.ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
        run_context: Any = None,
    ) -> AsyncGenerator[StreamedResponse]:
        """See `Model.request_stream`."""
        reading = _Reading(self._describe(messages, model_settings, model_request_parameters), is_streamed=True)
        handover = Handover()

        async def transfer() -> parts.ModelResponse:
            opening = self.wrapped.request_stream(messages, model_settings, model_request_parameters, run_context)
            async with opening as stream:
                reading.stream = stream
                await handover.read(stream)
                return stream.get()

        async with _metered(reading, transfer) as running:
            with closing(handover):
                stream = await handover.open(running)
                yield stream
            _check_whole(stream.get(), reading.request)

    def _describe(
        self, messages: list[parts.ModelMessage], settings: ModelSettings | None, parameters: ModelRequestParameters
    ) -> ModelRequest:
        functions = [
            {"name": tool.name, "description": tool.description, "parameters": tool.parameters_json_schema}
            for tool in parameters.function_tools + parameters.output_tools
        ]
        body = {
            "model": self.model_name,
            "system": "\n\n".join(part.content for part in parameters.instruction_parts or ()),
            "messages": [each for message in messages for each in _as_chat(message)],
            "tools": [{"type": "function", "function": function} for function in functions],
            "max_tokens": (settings or {}).get("max_tokens"),
        }
        request = describe("chat/completions", self.base_url or "", body, PLAIN_TOKENS)
        needs_final_count = not parameters.native_tools  # Those may go on acting after a stop.
        return replace(request, priced_as=self._priced_as, needs_final_count=needs_final_count)


class _Reading(PartialReply):
    """A `PartialReply` that is filled from Pydantic AI's response, or from its stream on each call of `usage`."""

    def __init__(self, request: ModelRequest, *, is_streamed: bool = False) -> None:
        super().__init__(request)
        self.is_streamed = is_streamed
        self.stream: StreamedResponse | None = None
        self.on_content: Callable[[], object] = lambda: None

    def usage(self) -> Usage:
        if self.stream:
            self.take(self.stream.get())
            self.began_at_s = self.stream.time_to_first_chunk(request_start=0)
            if not self.reply.reasoning:  # The library does not say when reasoning has ended.
                self.answered_at_s = self.began_at_s
        return super().usage()

    def take(self, response: parts.ModelResponse) -> None:
        """Replace the reply and the usage read so far with those of a Pydantic AI response."""
        [message] = _as_chat(response)
        finish_reason = "tool_calls" if response.finish_reason == "tool_call" else response.finish_reason
        completion: Json = {
            "id": response.provider_response_id,
            "model": response.model_name,
            "choices": [{"message": message, "finish_reason": finish_reason}],
        }
        used = response.usage
        if used.input_tokens:
            cache = {"cached_tokens": used.cache_read_tokens, "cache_write_tokens": used.cache_write_tokens}
            completion["usage"] = {
                "prompt_tokens": used.input_tokens,
                "prompt_tokens_details": cache,
                "completion_tokens": used.output_tokens,
            }
        earlier = self.reply
        self.reply = Reply()
        self.read(completion)
        if self.reply != earlier:
            self.on_content()


@asynccontextmanager
async def _metered(
    reading: _Reading, transfer: Callable[[], Awaitable[parts.ModelResponse]]
) -> AsyncIterator[_Transfer]:
    """Reserve a call, and yield the asyncio task that runs its transfer."""
    meter = meter_for_call()
    if meter is None:
        raise TaskCancelled("the attempt has ended")
    async with meter.resources.get(ModelEndpoint).providers.call(meter, reading) as call:
        with watch_request(host_of(reading.request)) as watched:
            record("gpt_requests_per_min")
            reading.on_content = watched.on_reply
            reading.is_billable = True
            running = asyncio.create_task(_translated(reading, transfer), context=copy_context())
            try:
                yield running
            finally:
                if call.is_read_to_end and not running.done():
                    call.rest = asyncio.create_task(_end_of(running), context=copy_context())
                else:
                    running.cancel()
                    await _end_of(running)


async def _translated(reading: _Reading, transfer: Callable[[], Awaitable[parts.ModelResponse]]) -> parts.ModelResponse:
    try:
        with already_metered():
            return await transfer()
    except Exception as error:
        reading.is_billable = bool(reading.stream or reading.counted) or may_be_billed(error)
        failure = translate(error, host_of(reading.request))
        if reading.is_streamed and is_stream_event(error):
            reading.is_billable = bool(reading.stream and reading.stream.get().parts)
            if isinstance(failure, ModelOutage):
                failure.is_unanswered = not reading.is_billable
        if failure:
            raise failure from None
        raise


async def _end_of(transfer: _Transfer) -> TransferEnd:
    await asyncio.gather(transfer, return_exceptions=True)
    return TransferEnd.PROVIDER


def _check_whole(response: parts.ModelResponse, request: ModelRequest) -> None:
    """Raise ModelError for a truncated stream or tool call, by the rules of metered_http/ending.py."""
    has_final_event = response.finish_reason or response.usage.output_tokens
    if response.state == "complete" and not has_final_event:
        raise early_end_error(host_of(request))
    if response.finish_reason == "length" and response.tool_calls:
        raise cut_off_error(request.model)


def _as_chat(message: parts.ModelMessage) -> list[Json]:
    if isinstance(message, parts.ModelResponse):
        calls = [call_as_dict(call) for call in message.tool_calls]
        return [{"role": "assistant", "content": message.text, "reasoning": message.thinking, "tool_calls": calls}]
    converted: list[Json] = []
    for part in message.parts:
        if isinstance(part, parts.SystemPromptPart):
            converted.append({"role": "system", "content": part.content})
        elif isinstance(part, parts.UserPromptPart):
            content = part.content if isinstance(part.content, str) else [_as_part(each) for each in part.content]
            converted.append({"role": "user", "content": content})
        elif isinstance(part, parts.ToolReturnPart):
            items = [part.model_response_str(), *part.files]
            converted.append({"role": "tool", "content": [_as_part(each) for each in items]})
    return converted


def _as_part(item: object) -> Json:
    if not isinstance(item, parts.BinaryContent):
        return {"type": "text", "text": str(item)}
    if item.is_image:
        return {"type": "image_url", "image_url": {"url": item.data_uri}}
    return {"type": "file", "file": {"file_data": item.data_uri}}


def call_as_dict(call: parts.ToolCallPart) -> Json:
    """Return a tool call in the format of Chat Completions."""
    # Claude sends no text for a tool without parameters.
    arguments = call.args if isinstance(call.args, str) else json.dumps(call.args or {}, ensure_ascii=False)
    function = {"name": call.tool_name, "arguments": arguments.strip() or "{}"}
    return {"id": call.tool_call_id, "type": "function", "function": function}
