"""Wrappers of `BaseChatModel`'s methods that repair or shorten a prompt which the provider would refuse.

They change only what is sent, and not the graph's state.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import aclosing, closing, suppress
from typing import Any, NoReturn

from langchain_core.messages import AIMessage, AIMessageChunk, BaseMessage, HumanMessage, ToolMessage

from coordinator.common.model.errors import InvalidRequest
from worker_agent.common.conversation.files import PDF_TYPE, inline_file
from worker_agent.common.conversation.valid_calls import valid_arguments, valid_tool_name
from worker_agent.common.model_errors import ModelError
from worker_agent.integrations.langgraph.conversation import DIALECT
from worker_agent.integrations.langgraph.inputs import TURN_KEY
from worker_agent.integrations.langgraph.run import GraphRun, Original
from worker_agent.integrations.langgraph.tool_files import without_recordings
from worker_agent.runtime.llm.fitting import ConversationSource, Fitting
from worker_agent.runtime.llm.outages import classify
from worker_agent.sdk.adapter import block_on
from worker_agent.sdk.internals import Internals

INVALID_CALL = "This tool call was not carried out, because its arguments are not valid JSON."
UNFINISHED_CALL = "The JSON arguments of your tool call lacked their end. No tool was run, so make your calls again."
_NAME_FIELDS = {"anthropic": "title", "openai": "filename", "azure": "filename"}
"""By provider, the field for a PDF's name."""
_RECORDING_PROVIDERS = ("google_genai",)
"""The providers to which LangChain can send a tool's audio and video."""


class _Prompt:
    """The messages of one model call, which are corrected after each refusal."""

    def __init__(self, run: GraphRun, model: Any, messages: Sequence[BaseMessage]) -> None:
        details = model._get_ls_params()
        name = details.get("ls_model_name", "")
        provider = details.get("ls_provider", "")
        if provider not in _RECORDING_PROVIDERS:
            messages = [without_recordings(each) for each in messages]
        name_field = _NAME_FIELDS.get(provider)
        if name_field:
            messages = [_with_pdf_names(each, name_field) for each in messages]
        source = run.conversation_source
        if source and not any(TURN_KEY in each.response_metadata for each in messages):
            source = ConversationSource()  # A summary would not make this prompt shorter.
        ctx = run.adapter.ctx
        self.fitting = Fitting(DIALECT, Internals(ctx).resources, user=ctx.user, model=name, source=source)
        self._original = _with_valid_calls(messages)
        self.messages = self._original
        self._has_asked_again = False

    async def prepare(self) -> None:
        """Leave out what the model is known to refuse."""
        self.messages = await self.fitting.fit(self._original)

    def prepare_blocking(self) -> None:
        """Run `prepare` from synchronous code. Do nothing if the calling node is blocking the event loop."""
        if self.fitting.has_remedies:
            with suppress(InvalidRequest):
                block_on(self.prepare())

    async def correct(self, error: Exception) -> bool:
        """Change the messages so that the provider may accept them. Return whether that is possible."""
        if _unfinished_call(error) and not self._has_asked_again:
            self._has_asked_again = True
            self.messages = [*self.messages, HumanMessage(UNFINISHED_CALL)]
            return True
        corrected = await self.fitting.after_refusal(self._original, error)
        self.messages = corrected or self.messages
        return bool(corrected)

    def correct_blocking(self, error: Exception) -> bool:
        """Run `correct` from synchronous code. Return False if the calling node is blocking the event loop."""
        try:
            return block_on(self.correct(error))
        except InvalidRequest:
            return False


async def agenerate(run: GraphRun, function: Original, model: Any, messages: Any, *args: Any, **options: Any) -> Any:
    """Call the original `_agenerate_with_cache` (`function`), and retry with a corrected prompt if it is refused."""
    prompt = _Prompt(run, model, messages)
    await prompt.prepare()
    while True:
        try:
            result = await function(model, prompt.messages, *args, **options)
        except Exception as error:
            if not await prompt.correct(error):
                _raise_plainly(error)
        else:
            prompt.fitting.after_success()
            return result


def generate(run: GraphRun, function: Original, model: Any, messages: Any, *args: Any, **options: Any) -> Any:
    """Call the original `_generate_with_cache` (`function`), and retry with a corrected prompt if it is refused."""
    prompt = _Prompt(run, model, messages)
    prompt.prepare_blocking()
    while True:
        try:
            result = function(model, prompt.messages, *args, **options)
        except Exception as error:
            if not prompt.correct_blocking(error):
                _raise_plainly(error)
        else:
            prompt.fitting.after_success()
            return result


async def astream(run: GraphRun, function: Original, model: Any, input: Any, *args: Any, **options: Any) -> Any:
    """Call the original `astream` (`function`), and retry with a corrected prompt if it is refused before output."""
    prompt = _Prompt(run, model, model._convert_input(input).to_messages())
    await prompt.prepare()
    has_begun = False
    while True:
        try:
            async with aclosing(function(model, prompt.messages, *args, **options)) as chunks:
                async for chunk in chunks:
                    has_begun = has_begun or _has_output(chunk)
                    yield chunk
            prompt.fitting.after_success()
            return
        except Exception as error:
            if has_begun or not await prompt.correct(error):
                _raise_plainly(error)


def stream(run: GraphRun, function: Original, model: Any, input: Any, *args: Any, **options: Any) -> Any:
    """Call the original `stream` (`function`), and retry with a corrected prompt if it is refused before output."""
    prompt = _Prompt(run, model, model._convert_input(input).to_messages())
    prompt.prepare_blocking()
    has_begun = False
    while True:
        try:
            with closing(function(model, prompt.messages, *args, **options)) as chunks:
                for chunk in chunks:
                    has_begun = has_begun or _has_output(chunk)
                    yield chunk
            prompt.fitting.after_success()
            return
        except Exception as error:
            if has_begun or not prompt.correct_blocking(error):
                _raise_plainly(error)


def _unfinished_call(error: Exception) -> ModelError | None:
    """Return the ModelError behind `error` if a reply had a tool call with truncated JSON arguments, or else None.

    The metering layer withholds such a reply, because LangChain would complete the half-written JSON.
    """
    meaning = classify(error)
    return meaning if isinstance(meaning, ModelError) and meaning.has_unfinished_arguments else None


def _raise_plainly(error: Exception) -> NoReturn:
    """Raise `error`, or a ModelError if its cause is a reply that was withheld for its truncated tool call.

    The provider's client would report a withheld reply as a broken connection.
    """
    unfinished = _unfinished_call(error)
    if unfinished:
        raise ModelError(str(unfinished)) from error
    raise error


def _has_output(chunk: BaseMessage) -> bool:
    """Return whether a chunk has part of a reply. The chunks of a tool call may have no content."""
    if isinstance(chunk, AIMessageChunk) and chunk.tool_call_chunks:
        return True
    return bool(chunk.content)


def _with_pdf_names(message: BaseMessage, field: str) -> BaseMessage:
    """Put the name of each PDF into the field of its block that LangChain sends to the provider."""

    def named(block: Any) -> Any:
        file = inline_file(block)
        if not file or not file.name or file.media_type != PDF_TYPE:
            return block
        is_standard_block = block.get("type") == "file" and "mime_type" in block
        has_field = any(field in (fields or ()) for fields in (block, block.get("extras"), block.get("metadata")))
        return block | {field: file.name} if is_standard_block and not has_field else block

    if isinstance(message.content, str):
        return message
    return message.model_copy(update={"content": [named(each) for each in message.content]})


def _with_valid_calls(messages: Sequence[BaseMessage]) -> list[BaseMessage]:
    """Return messages in which each tool call with broken arguments has valid ones, and a result."""
    answered = {each.tool_call_id for each in messages if isinstance(each, ToolMessage)}
    valid: list[BaseMessage] = []
    for message in messages:
        if not isinstance(message, AIMessage) or not message.invalid_tool_calls:
            valid.append(message)
            continue
        arguments = {call["id"]: valid_arguments(call["args"] or "") for call in message.invalid_tool_calls}
        calls = [
            {"id": call["id"], "name": valid_tool_name(call["name"] or ""), "args": json.loads(arguments[call["id"]])}
            for call in message.invalid_tool_calls
            if call["id"]
        ]
        update: dict[str, Any] = {"tool_calls": [*message.tool_calls, *calls], "invalid_tool_calls": []}
        if isinstance(message.content, list):
            update["content"] = [_with_arguments(block, arguments) for block in message.content]
        valid.append(message.model_copy(update=update))
        valid += [ToolMessage(INVALID_CALL, tool_call_id=call["id"]) for call in calls if call["id"] not in answered]
    return valid


def _with_arguments(block: Any, arguments: dict[str | None, str]) -> Any:
    """Correct the copy of a call that OpenAI's Responses API keeps in the content."""
    match block:
        case {"type": "function_call", "call_id": call_id} if call_id in arguments:
            return block | {"arguments": arguments[call_id]}
    return block
