"""Describe a request of the OpenAI, Anthropic or Gemini APIs for the meter. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from worker_agent.common.conversation.budget import TOKEN_BYTES, text_tokens
from worker_agent.runtime.llm.hosted_tools import may_act
from worker_agent.runtime.llm.messages import split_files
from worker_agent.runtime.metering.call import CallRefused, ModelRequest
from worker_agent.runtime.metering.counts import COUNT_MAX
from worker_agent.runtime.metering.files import DOCUMENT, estimate_files

OPERATIONS = {
    "chat/completions": "chat",
    "completions": "text_completion",
    "responses": "chat",
    "responses/compact": "chat",
    "messages": "chat",
    "embeddings": "embeddings",
    "images/generations": "image",
    "images/edits": "image",
    "images/variations": "image",
    "audio/speech": "speech",
    "audio/transcriptions": "transcription",
    "audio/translations": "transcription",
}
"""Maps the URL path suffix of each metered API to its `ModelRequest.operation`. The first match is used."""
LIMIT_NAMES = ("max_tokens", "max_completion_tokens", "max_output_tokens")
RESERVED_REPLY_TOKENS = 4_096
"""The most output tokens that one text reply reserves against rate limits and shared limits.

Few replies are longer. Requests often allow 32,768 or more, and reserving that much would block other users' calls.
"""

_COUNTS = (*LIMIT_NAMES, "n", "best_of")
_CONTENT = ("system", "instructions", "messages", "input", "prompt")
_DEFINITIONS = ("tools", "functions", "response_format", "text", "output_config", "prediction", "suffix")

# For media whose tokens the provider does not count.
IMAGE_TOKENS = 4_160
"""The estimated output tokens of one generated image, assuming a square image of high quality."""
AUDIO_BYTES_PER_S = 16_000
AUDIO_TOKENS_PER_S = 10
TRANSCRIPT_TOKENS_PER_S = 4


def describe(api: str, url: str, body: Mapping[str, Any], reply_tokens: int, upload_bytes: int = 0) -> ModelRequest:
    """Describe a request to one of the OPERATIONS.

    Args:
        api: A key of OPERATIONS.
        url: Where the request goes.
        body: Its fields.
        reply_tokens: The limit to assume if it sets none.
        upload_bytes: The size of its audio.

    Raises:
        CallRefused: A limit or a number of replies is not a positive integer. Servers read those in different ways.
    """
    operation = OPERATIONS[api]
    text, file_parts = split_files([body.get(name) for name in (*_CONTENT, *_DEFINITIONS)])
    tokens = text_tokens(text)
    files = estimate_files(file_parts)
    input_tokens = tokens + files.typical
    input_tokens_max = tokens * TOKEN_BYTES + files.generous  # A user can write text in which each byte is a token.
    limit = max(_count(body, name) for name in LIMIT_NAMES) or reply_tokens
    replies = max(1, _count(body, "n"), _count(body, "best_of"))
    units: dict[str, float] = {}

    match operation:
        case "text_completion":
            replies *= _prompt_count(body.get("prompt"))
        case "embeddings":
            limit = 0
        case "image":
            limit = IMAGE_TOKENS
        case "speech":
            limit = len(str(body.get("input", "")))
            units["input_characters"] = limit
        case "transcription":
            seconds = 1 + upload_bytes // AUDIO_BYTES_PER_S
            units["audio_seconds"] = seconds
            input_tokens += seconds * AUDIO_TOKENS_PER_S
            input_tokens_max = input_tokens
            limit = seconds * TRANSCRIPT_TOKENS_PER_S

    # For media, `limit` is the expected size.
    is_text = operation in ("chat", "text_completion")
    reserved = min(limit, RESERVED_REPLY_TOKENS) if is_text else limit
    return ModelRequest(
        operation=operation,
        url=url,
        model=body.get("model", ""),
        messages=_messages(body),
        parameters={name: value for name, value in body.items() if name not in ("model", *_CONTENT)},
        input_tokens=max(1, input_tokens),
        input_tokens_max=max(1, input_tokens_max),
        output_tokens_max=replies * limit,
        output_tokens_reserved=replies * reserved,
        units=units,
        needs_final_count=operation == "chat" and not may_act(body),
        has_document=files.generous >= DOCUMENT.generous,
    )


def without_invalid_counts(body: Mapping[str, Any]) -> dict[str, Any]:
    """Return a body without the values that `describe` refuses, such as llama.cpp's limit of -1."""
    return {name: value for name, value in body.items() if name not in _COUNTS or _is_count(value)}


def gemini_as_chat(body: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a generateContent request under the names that `describe` reads."""
    config = body.get("generationConfig") or {}
    turns = _as_list(body["contents"])
    return {
        "system": _gemini_parts(body.get("systemInstruction") or {}),
        "messages": [{"role": turn.get("role", "user"), "content": _gemini_parts(turn)} for turn in turns],
        "tools": body.get("tools"),
        "max_tokens": config.get("maxOutputTokens"),
        "n": config.get("candidateCount"),
    }


def _gemini_parts(content: Any) -> list[Any]:
    return [_gemini_part(part) for part in _as_list(content.get("parts"))]


def _gemini_part(part: Any) -> Any:
    """Return a file in Anthropic's form, which the meter can estimate, and any other part as it is."""
    file = part.get("inlineData") or part.get("inline_data") or part.get("fileData") or part.get("file_data")
    if not file:
        return part
    media_type = file.get("mimeType") or file.get("mime_type") or ""
    source = {"type": "base64", "media_type": media_type, "data": file["data"]} if "data" in file else {"type": "url"}
    return {"type": "image" if media_type.startswith("image/") else "file", "source": source}


def _as_list(value: object) -> list[Any]:
    if isinstance(value, list):
        return value
    return [value] if value else []


def _prompt_count(prompt: object) -> int:
    """Return how many prompts a Completions request has. A list of numbers is the tokens of a single one."""
    if not isinstance(prompt, list):
        return 1
    return max(1, sum(not isinstance(each, int) for each in prompt))


def _count(body: Mapping[str, Any], name: str) -> int:
    value = body.get(name)
    if value is None:
        return 0
    if not _is_count(value):
        raise CallRefused(f"{name} must be an integer from 1 to {COUNT_MAX:,}, got {value!r:.60}")
    return int(value)


def _is_count(value: object) -> bool:
    return type(value) is int and 0 < value <= COUNT_MAX


def _messages(body: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the prompt of any API as messages with a role."""
    messages: list[Mapping[str, Any]] = []
    for name in _CONTENT:
        value = body.get(name)
        if not value:
            continue
        if name in ("system", "instructions"):
            messages.append({"role": "system", "content": value})
        elif isinstance(value, list) and all(isinstance(item, Mapping) for item in value):
            # In the Responses API, tool calls and their results are items without a role.
            messages += [item if "role" in item else {"role": item.get("type"), "content": item} for item in value]
        else:
            messages.append({"role": "user", "content": value})
    return messages
