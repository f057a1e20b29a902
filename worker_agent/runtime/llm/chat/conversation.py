"""Convert OpenAI-style messages to those of Pydantic AI, and its response to a `Reply`. No I/O.

A history may have been written by other models, or cut anywhere. What one provider accepts and another refuses is
repaired here, because the same history would otherwise fail every later turn.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pydantic_ai.messages import (
    BinaryContent,
    DocumentUrl,
    ImageUrl,
    ModelMessage,
    ModelRequest,
    ModelRequestPart,
    ModelResponse,
    ModelResponsePart,
    SystemPromptPart,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
    UploadedFile,
    UserContent,
    UserPromptPart,
)
from pydantic_core import to_jsonable_python

from coordinator.apps.common.providers import OPENAI
from coordinator.common.model.errors import InvalidRequest
from worker_agent.common.conversation.files import PDF_TYPE, InlineFile, split_result
from worker_agent.common.conversation.history import EMPTY
from worker_agent.common.conversation.tool_results import OUTCOME_UNKNOWN
from worker_agent.common.conversation.valid_calls import portable_call_id, valid_tool_name
from worker_agent.runtime.llm.accounts import ModelName
from worker_agent.runtime.llm.chat.private_parts import PrivateParts
from worker_agent.runtime.llm.conversion import IMAGE_TYPES
from worker_agent.runtime.llm.library.reported import call_as_dict
from worker_agent.runtime.llm.messages import Message, Reply, is_json_result

OPENING = "(The conversation begins here.)"
"""The user message inserted if the assistant speaks first. Anthropic, Bedrock and Gemini want the user to begin."""
_AUDIO_TYPES = {"mp3": "audio/mpeg"}


@dataclass(frozen=True)
class Conversation:
    """A conversation converted to Pydantic AI's messages for one model."""

    messages: list[ModelMessage]
    has_unsigned_calls: bool
    """Whether an assistant message in the current tool loop lacks valid `Reply.private_parts` for this model.

    Such a message is sent without the provider's signatures and encrypted reasoning.
    """


def convert(messages: Sequence[Message], name: ModelName, private_parts: PrivateParts) -> Conversation:
    """Return a conversation that the API accepts.

    Raises:
        InvalidRequest: A message is malformed, or the tool loop that is under way lacks a call or a result.
    """
    builder = _Builder(name)
    loop_start = _start_of_tool_loop(messages)
    has_unsigned_calls = False
    for index, message in enumerate(messages):
        try:
            if message["role"] == "assistant":
                # Private parts of earlier turns gain nothing, and are refused once anything before them has changed.
                original = private_parts.open(message) if index >= loop_start else None
                has_unsigned_calls |= index >= loop_start and original is None
                builder.add_reply(message, original)
            elif message["role"] == "tool":
                builder.add_result(message)
            elif message["role"] == "user":
                builder.add_prompt(message)
            else:
                builder.add_instructions(message)
        except InvalidRequest as error:
            raise InvalidRequest(f"message {index} {error}") from None
        except (LookupError, TypeError, AttributeError, ValueError) as error:
            problem = f"message {index} is not in the format of Chat Completions ({type(error).__name__}: {error})"
            raise InvalidRequest(f"{problem:.300}; see the guide to models") from None
    return Conversation(builder.finish(), has_unsigned_calls)


def to_reply(response: ModelResponse, private_parts: PrivateParts) -> Reply:
    """Convert a Pydantic AI response to a `Reply`, leaving the token counts at 0."""
    texts = [part for part in response.parts if isinstance(part, TextPart)]
    reply = Reply(
        # As the pieces of a stream add up. `response.text` would put blank lines between some.
        text="".join(part.content for part in texts) or refusal_text(response),
        finish_reason=_finish_reason(response),
        tool_calls=[call_as_dict(call) for call in response.tool_calls],
        id=response.provider_response_id or "",
        reasoning=response.thinking or "",
        citations=[to_jsonable_python(citation) for part in texts for citation in part.citations or ()],
    )
    if reply.tool_calls:
        reply.private_parts = private_parts.seal(response, reply.message)
    return reply


def refusal_text(response: ModelResponse) -> str:
    """Return the refusal message of an OpenAI model, or "". Pydantic AI keeps it outside `response.parts`."""
    return str((response.provider_details or {}).get("refusal") or "")


def _finish_reason(response: ModelResponse) -> str:
    if response.finish_reason in ("length", "content_filter", "error"):
        return response.finish_reason
    return "tool_calls" if response.tool_calls else "stop"  # Gemini says "stop" for both.


def _start_of_tool_loop(messages: Sequence[Message]) -> int:
    """Return the index after the model's last reply without tool calls."""
    for index in reversed(range(len(messages))):
        if messages[index]["role"] == "assistant" and not messages[index].get("tool_calls"):
            return index + 1
    return 0


@dataclass(frozen=True)
class _OpenCall:
    """A tool call that has no result yet."""

    given_id: str
    """The tool call's id in the handler's messages. `part` may have a different id, rewritten for the provider."""
    part: ToolCallPart


class _Builder:
    """Collects alternating requests and responses, in which each tool call is directly followed by its result."""

    def __init__(self, name: ModelName) -> None:
        self._name = name
        self._messages: list[ModelMessage] = []
        self._results: list[ModelRequestPart] = []
        self._prompts: list[ModelRequestPart] = []
        """The user and system prompts since the last assistant message. They follow `_results` in the next request."""
        self._open_calls: list[_OpenCall] = []
        self._used_ids: set[str] = set()
        self._has_begun = False
        """Whether anything but instructions has been added."""

    def add_instructions(self, message: Message) -> None:
        text = "\n".join(each for each in _content(message, self._name) if isinstance(each, str))
        if text:
            self._prompts.append(SystemPromptPart(text))

    def add_prompt(self, message: Message) -> None:
        content = _content(message, self._name) or [EMPTY]
        self._prompts.append(UserPromptPart(_unwrapped(content)))
        self._has_begun = True

    def add_reply(self, message: Message, original: ModelResponse | None) -> None:
        """Add an assistant message. If `original`, the response with its signatures, is given, use that instead."""
        response = original or self._portable_response(message)
        if not response.parts:
            return
        if not self._has_begun and self._name.api.maker is not OPENAI:
            self._prompts.append(UserPromptPart(OPENING))
        self._end_request()
        self._messages.append(response)
        self._has_begun = True
        for call, part in zip(message.get("tool_calls") or (), response.tool_calls, strict=True):
            self._open_calls.append(_OpenCall(call["id"], part))
            self._used_ids.add(part.tool_call_id)

    def add_result(self, message: Message) -> None:
        call_id = message["tool_call_id"]
        call = next((each for each in self._open_calls if each.given_id == call_id), None)
        if call is None and not self._has_begun:
            return  # The history has been cut between a call and its result.
        if call is None:
            raise InvalidRequest(
                f"is the result of tool call {call_id!r:.80}, which the reply before it does not have; "
                "append reply.message before the results"
            )
        self._open_calls.remove(call)
        self._answer(call, _unwrapped(_content(message, self._name) or [EMPTY]))

    def finish(self) -> list[ModelMessage]:
        if self._open_calls and not self._prompts:
            call = self._open_calls[0]
            raise InvalidRequest(
                f"tool call {call.given_id!r:.80} of {call.part.tool_name} has no result; "
                'append {"role": "tool", "tool_call_id": ..., "content": ...} for each call'
            )
        self._end_request()
        return self._messages

    def _answer(self, call: _OpenCall, content: str | list[UserContent]) -> None:
        self._results.append(ToolReturnPart(call.part.tool_name, content, call.part.tool_call_id))

    def _end_request(self) -> None:
        for call in self._open_calls:  # Its turn was stopped, and the conversation has gone on.
            self._answer(call, OUTCOME_UNKNOWN)
        if self._results or self._prompts:
            self._messages.append(ModelRequest([*self._results, *self._prompts]))
        self._open_calls = []
        self._results = []
        self._prompts = []

    def _portable_response(self, message: Message) -> ModelResponse:
        texts = [each for each in _content(message, self._name) if isinstance(each, str)]
        parts: list[ModelResponsePart] = [TextPart(text) for text in texts]
        for call in message.get("tool_calls") or ():
            function = call["function"]
            call_id = portable_call_id(call["id"], self._used_ids)
            parts.append(ToolCallPart(valid_tool_name(function["name"]), function.get("arguments") or "{}", call_id))
        return ModelResponse(parts)


def _unwrapped(content: list[UserContent]) -> str | list[UserContent]:
    """Return a lone text as a string, which is all that some compatible servers take."""
    return content[0] if len(content) == 1 and isinstance(content[0], str) else content


def _content(message: Message, name: ModelName) -> list[UserContent]:
    """Return a message's texts and files, without blank texts."""
    content = message.get("content")
    items: list[UserContent]
    if content is None:
        items = []
    elif isinstance(content, str):
        items = [content]
    elif is_json_result(message):
        items = [*map(_result_item, split_result(content))] or [json.dumps(content, ensure_ascii=False)]
    else:
        items = [_item(part, name) for part in content]
    return [each for each in items if not isinstance(each, str) or each.strip()]


def _result_item(piece: str | InlineFile) -> UserContent:
    """Convert a piece of a tool's result whose files are not in the format of Chat Completions, such as MCP's."""
    if isinstance(piece, str):
        return piece
    content = piece.content() if piece.media_type in (*IMAGE_TYPES, PDF_TYPE) else b""
    if not content:
        return piece.mark
    return BinaryContent(content, media_type=piece.media_type, identifier=piece.name or None)


def _item(part: Mapping[str, Any], name: ModelName) -> UserContent:
    match part:
        case {"type": "text", "text": str(text)} | {"type": "refusal", "refusal": str(text)}:
            return text
        case {"type": "image_url", "image_url": {"url": str(url), **options}}:
            metadata = {"detail": options["detail"]} if "detail" in options and name.api.maker is OPENAI else None
            if url.startswith("data:"):
                return _decoded(url, metadata=metadata)
            return ImageUrl(url, vendor_metadata=metadata)
        case {"type": "file", "file": {"file_data": str(url)}}:
            if url.startswith("data:"):
                return _decoded(url, filename=part["file"].get("filename"))
            return DocumentUrl(url)
        case {"type": "file", "file": {"file_id": str(file_id)}}:
            provider_name: Any = name.provider.name
            return UploadedFile(file_id, provider_name)
        case {"type": "input_audio", "input_audio": {"data": str(data), "format": str(kind)}}:
            return BinaryContent(base64.b64decode(data), media_type=_AUDIO_TYPES.get(kind, f"audio/{kind}"))
    raise InvalidRequest(
        f"has an invalid part of type {part.get('type')!r:.40}; "
        "use text, image_url, file or input_audio, as in Chat Completions"
    )


def _decoded(url: str, *, filename: str | None = None, metadata: dict[str, Any] | None = None) -> BinaryContent:
    """Return the content of a data: URL."""
    content = BinaryContent.from_data_uri(url)
    return BinaryContent(content.data, media_type=content.media_type, identifier=filename, vendor_metadata=metadata)
