"""What a program may send to OpenAI's APIs. Pure."""

from __future__ import annotations

from worker_agent.runtime.llm.proxy.checks import SEND_INLINE, Json, objects, parts, refuse
from worker_agent.runtime.metering.call import CallRefused

_SHARED_FIELDS = frozenset(
    {"model", "stream", "stream_options", "store", "temperature", "top_p", "top_logprobs"}
    | {"tools", "tool_choice", "parallel_tool_calls"}
    | {"user", "metadata", "safety_identifier", "prompt_cache_key", "prompt_cache_retention"}
)
CHAT_FIELDS = (
    _SHARED_FIELDS
    | {"messages", "max_tokens", "max_completion_tokens", "n", "response_format", "reasoning_effort", "verbosity"}
    | {"stop", "seed", "top_k", "frequency_penalty", "presence_penalty", "logit_bias", "logprobs"}
)
RESPONSES_FIELDS = _SHARED_FIELDS | {
    "input",
    "instructions",
    "max_output_tokens",
    "text",
    "reasoning",
    "include",
    "truncation",
}
EMBEDDINGS_FIELDS = frozenset({"model", "input", "dimensions", "encoding_format", "user"})

_ITEMS = ("message", "function_call", "function_call_output", "custom_tool_call", "custom_tool_call_output")
_TEXT_PARTS = ("text", "input_text", "output_text", "refusal")
_MEDIA_PARTS = ("image_url", "input_image", "input_audio", "file", "input_file")


def check_conversation(fields: Json) -> None:
    """Check a request of the Chat Completions or Responses API. Raises CallRefused."""
    if fields.get("store", False) is not False:
        refuse("store", "keep the conversation in the program")
    if not isinstance(fields.get("stream_options", {}), dict):
        raise CallRefused("stream_options must be an object")
    if not isinstance(fields.get("instructions", ""), str):
        raise CallRefused("instructions must be a string")
    for tool in objects(fields.get("tools", []), "tools"):
        if tool.get("type") not in ("function", "custom"):
            refuse(f"a tool of type {tool.get('type')!r:.80}", "use function tools")
    for item in parts(fields.get("messages", fields.get("input")), "the conversation"):
        _check_item(item)


def find_reference(part: Json) -> str:
    """Return the name of the field in which a part of a message has a file id or a URL other than data:, or ""."""
    nested: list[Json] = [value for value in part.values() if isinstance(value, dict)]
    for source in (part, *nested):
        for name, value in source.items():
            if value is None:
                continue
            if name.lower() == "file_id":
                return name
            is_address = name.lower().endswith(("url", "file_data")) and not isinstance(value, dict)
            if is_address and not str(value).startswith("data:"):
                return name
    return ""


def _check_item(item: Json) -> None:
    # The Responses API takes an item with neither a type nor a role for a reference.
    kind = item.get("type", "message" if "role" in item else "item_reference")
    if kind == "reasoning":
        is_stored = item.get("id") and not item.get("encrypted_content")
        if not is_stored:
            return
    if kind not in _ITEMS or item.get("audio"):
        refuse(f"a stored or hosted item ({kind!r:.80})", SEND_INLINE)
    for name in ("content", "output"):
        for part in parts(item.get(name), name):
            _check_part(part)


def _check_part(part: Json) -> None:
    field = find_reference(part)
    if field:
        refuse(f"a reference in {field!r:.80}", SEND_INLINE)
    kind = part.get("type")
    if kind not in (*_TEXT_PARTS, *_MEDIA_PARTS):
        refuse(f"content of type {kind!r:.80}", SEND_INLINE)
