"""Decide what an external program may ask of the provider. Pure.

Its requests go out under the operator's key, which all users share. So it may use nothing that the provider stores or
fetches, and nothing whose price the meter does not know. Whatever is not listed here is refused.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, NoReturn

from worker_agent.runtime.llm.formats import LIMIT_NAMES
from worker_agent.runtime.metering.call import CallRefused

_COMMON = "model stream stream_options store temperature top_p top_logprobs tools tool_choice parallel_tool_calls"
_LABELS = "user metadata safety_identifier prompt_cache_key prompt_cache_retention"
FIELDS = {
    "chat/completions": frozenset(
        f"{_COMMON} {_LABELS} messages max_tokens max_completion_tokens n stop seed top_k frequency_penalty "
        "presence_penalty logit_bias logprobs response_format reasoning_effort verbosity".split()
    ),
    "responses": frozenset(
        f"{_COMMON} {_LABELS} input instructions max_output_tokens text reasoning include truncation".split()
    ),
    "embeddings": frozenset({"model", "input", "dimensions", "encoding_format", "user"}),
}
_ITEMS = ("message", "function_call", "function_call_output", "custom_tool_call", "custom_tool_call_output")
_TEXT_PARTS = ("text", "input_text", "output_text", "refusal")
_INLINE = "send the content itself, with images and files as data: URLs"


def check(api: str, body: object, models: Collection[str], extra_fields: Collection[str]) -> dict[str, Any]:
    """Return a request's fields without those that are null. Raises CallRefused."""
    if not isinstance(body, dict):
        raise CallRefused("the request is not a JSON object")
    fields = {name: value for name, value in body.items() if value is not None}
    if not isinstance(model := fields.get("model"), str) or model not in models:
        raise CallRefused(f"model {model!r:.80} is not allowed; use {', '.join(models)}")
    for name in fields:
        if name not in FIELDS[api] and name not in extra_fields:
            _refuse(f"the field {name!r:.80}", "leave it out")
    if fields.get("store", False) is not False:
        _refuse("store", "keep the conversation in the program")
    if type(fields.get("stream", False)) is not bool or not isinstance(fields.get("stream_options", {}), dict):
        raise CallRefused("stream must be a boolean, and stream_options an object")
    for tool in _objects(fields.get("tools", []), "tools"):
        if tool.get("type") not in ("function", "custom"):
            _refuse(f"a tool of type {tool.get('type')!r:.80}", "use function tools")
    if api != "embeddings":
        if not isinstance(fields.get("instructions", ""), str):
            raise CallRefused("instructions must be a string")
        items = fields.get("messages", fields.get("input", []))
        for item in [] if isinstance(items, str) else _objects(items, "the conversation"):
            _check_item(item)
    return fields


def complete(api: str, fields: dict[str, Any], limit_name: str, reply_tokens: int) -> dict[str, Any]:
    """Return the request to send: its reply is bounded, counted, and not stored by the provider."""
    added: dict[str, Any] = {"store": False} if api == "responses" else {}
    if api != "embeddings" and not fields.keys() & set(LIMIT_NAMES):
        added["max_output_tokens" if api == "responses" else limit_name] = reply_tokens
    if api == "chat/completions" and fields.get("stream"):
        added["stream_options"] = fields.get("stream_options", {}) | {"include_usage": True}
    return fields | added


def _check_item(item: dict[str, Any]) -> None:
    kind = item.get("type", "message" if "role" in item else "item_reference")
    if kind == "reasoning" and (item.get("encrypted_content") or not item.get("id")):
        return
    if kind not in _ITEMS or item.get("audio"):
        _refuse(f"a stored or hosted item ({kind!r:.80})", _INLINE)
    for name in ("content", "output"):
        if not isinstance(parts := item.get(name) or "", str):
            for part in _objects(parts, name):
                _check_part(part)


def find_reference(part: dict[str, Any]) -> str:
    """Return the name of the field in which a part of a message has a file id or a URL other than data:, or ""."""
    nested = [value for value in part.values() if isinstance(value, dict)]
    for source in (part, *nested):
        for name, value in source.items():
            if value is None or isinstance(value, dict):
                continue
            is_address = name.lower().endswith(("url", "file_data"))
            if name.lower() == "file_id" or (is_address and not str(value).startswith("data:")):
                return str(name)
    return ""


def _check_part(part: dict[str, Any]) -> None:
    kind = part.get("type")
    if name := find_reference(part):
        _refuse(f"a reference in {name!r:.80}", _INLINE)
    if kind not in (*_TEXT_PARTS, "image_url", "input_image", "input_audio", "file", "input_file"):
        _refuse(f"content of type {kind!r:.80}", _INLINE)


def _objects(value: object, what: str) -> list[dict[str, Any]]:
    if not isinstance(value, list) or not all(isinstance(each, dict) for each in value):
        raise CallRefused(f"{what} must be a list of objects")
    return value


def _refuse(what: str, advice: str) -> NoReturn:
    raise CallRefused(f"{what} is not allowed through ctx.llm.proxy; {advice}")
