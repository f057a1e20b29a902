"""Keep a long conversation from failing the calls of LangChain's chat models. These wrap `BaseChatModel`'s methods.

They change only what is sent, and not the graph's state. Without a thread or a chat client they do nothing.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing, closing
from typing import Any

from langchain_core.messages import AIMessage, BaseMessage, ToolMessage

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.threads.history import valid_arguments, valid_tool_name
from worker_agent.integrations.common.refusals import Corrector
from worker_agent.integrations.langgraph.inputs import TURN_KEY
from worker_agent.integrations.langgraph.run import current_run
from worker_agent.sdk.adapter import block_on

INVALID_CALL = "This tool call was not carried out, because its arguments are not valid JSON."


class _Prompt:
    """The messages of one model call, which are corrected after each refusal."""

    def __init__(self, corrector: Corrector[BaseMessage], messages: Sequence[BaseMessage]) -> None:
        self._corrector = corrector
        self.messages = _with_valid_calls(messages)

    async def correct(self, error: Exception) -> bool:
        """Change the messages so that the provider may accept them. Return whether that is possible."""
        has_history = any(TURN_KEY in each.response_metadata for each in self.messages)
        corrected = await self._corrector.after_refusal(self.messages, error, has_history=has_history)
        self.messages = corrected or self.messages
        return bool(corrected)

    def correct_blocking(self, error: Exception) -> bool:
        """See `correct`. A node that blocks the event loop gets no second try."""
        try:
            return block_on(self.correct(error))
        except InvalidRequest:
            return False


def _corrector() -> Corrector[BaseMessage] | None:
    run = current_run.get()
    return run.corrector if run else None


async def agenerate(model: Any, function: Callable[..., Any], messages: Any, *args: Any, **options: Any) -> Any:
    """Replace `_agenerate_with_cache`. `function` is the original."""
    corrector = _corrector()
    if not corrector:
        return await function(model, messages, *args, **options)
    prompt = _Prompt(corrector, messages)
    while True:
        try:
            return await function(model, prompt.messages, *args, **options)
        except Exception as error:
            if not await prompt.correct(error):
                raise


def generate(model: Any, function: Callable[..., Any], messages: Any, *args: Any, **options: Any) -> Any:
    """Replace `_generate_with_cache`. `function` is the original."""
    corrector = _corrector()
    if not corrector:
        return function(model, messages, *args, **options)
    prompt = _Prompt(corrector, messages)
    while True:
        try:
            return function(model, prompt.messages, *args, **options)
        except Exception as error:
            if not prompt.correct_blocking(error):
                raise


def astream(model: Any, function: Callable[..., Any], input: Any, *args: Any, **options: Any) -> Any:
    """Replace `astream`. `function` is the original."""
    corrector = _corrector()
    if not corrector:
        return function(model, input, *args, **options)
    prompt = _Prompt(corrector, model._convert_input(input).to_messages())

    async def chunks() -> AsyncIterator[Any]:
        has_begun = False
        while True:
            try:
                async with aclosing(function(model, prompt.messages, *args, **options)) as stream:
                    async for chunk in stream:
                        has_begun = has_begun or bool(chunk.content)
                        yield chunk
                return
            except Exception as error:
                if has_begun or not await prompt.correct(error):
                    raise

    return chunks()


def stream(model: Any, function: Callable[..., Any], input: Any, *args: Any, **options: Any) -> Any:
    """Replace `stream`. `function` is the original."""
    corrector = _corrector()
    if not corrector:
        return function(model, input, *args, **options)
    prompt = _Prompt(corrector, model._convert_input(input).to_messages())

    def chunks() -> Iterator[Any]:
        has_begun = False
        while True:
            try:
                with closing(function(model, prompt.messages, *args, **options)) as stream:
                    for chunk in stream:
                        has_begun = has_begun or bool(chunk.content)
                        yield chunk
                return
            except Exception as error:
                if has_begun or not prompt.correct_blocking(error):
                    raise

    return chunks()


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
