"""What OpenAI's APIs share: keys, errors, the cache, and the rules for tools, files and parameters."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import replace

from worker_agent.testing.stand_in.apis.base import Api
from worker_agent.testing.stand_in.cache import CacheUse, PrefixCache
from worker_agent.testing.stand_in.models import OpenAiModel
from worker_agent.testing.stand_in.request import Json, ModelRequest, Part, Refusal, Role, tool_definition
from worker_agent.testing.stand_in.rules import IMAGE_TYPES, decode_base64, unknown_field
from worker_agent.testing.stand_in.schemas import openai_problem

COMMON_FIELDS = frozenset(
    {"metadata", "model", "moderation", "parallel_tool_calls", "safety_identifier", "service_tier", "store", "user"}
    | {"prompt_cache_key", "prompt_cache_options", "prompt_cache_retention", "stream", "stream_options"}
    | {"temperature", "tool_choice", "tools", "top_logprobs", "top_p"}
)
_EFFORTS = ("none", "minimal", "low", "medium", "high", "xhigh", "max")
_SAMPLING_DEFAULTS = {"temperature": 1, "top_p": 1, "presence_penalty": 0, "frequency_penalty": 0, "logprobs": False}
_CACHED_TOKENS_MIN = 1_024


class OpenAiApi(Api):
    """The base of Chat Completions, Completions and Responses."""

    def find_key(self, headers: Mapping[str, str], query: Mapping[str, str]) -> str:
        """Return the API key from the bearer token, or from Azure's `api-key` header."""
        api_key = headers.get("Authorization", "").removeprefix("Bearer").strip() or headers.get("api-key")
        if not api_key:
            raise Refusal("You didn't provide an API key in an Authorization header.", status=401)
        return api_key

    def wrong_key(self, api_key: str) -> Refusal:
        """Return the error for an invalid API key. It quotes the key, as some servers do, so tests can detect leaks."""
        return Refusal(f"Incorrect API key provided: {api_key}.", status=401, code="invalid_api_key")

    def too_long(self, tokens: int, tokens_max: int) -> Refusal:
        """Return the error for a prompt that exceeds the context window. It states the token count and the limit."""
        return Refusal(
            f"This model's maximum context length is {tokens_max} tokens. However, your messages resulted in "
            f"{tokens} tokens. Please reduce the length of the messages.",
            code="context_length_exceeded",
            param="messages",
        )

    def use_cache(self, cache: PrefixCache, request: ModelRequest) -> CacheUse:
        """Apply prompt caching to every prefix of the prompt, or only at breakpoints if the mode is "explicit"."""
        is_explicit = (request.body.get("prompt_cache_options") or {}).get("mode") == "explicit"
        use = cache.use_marked if is_explicit else cache.use_automatic
        used = use(request, _CACHED_TOKENS_MIN)
        return used if OpenAiModel.named(request.model).bills_cache_writes else replace(used, written_tokens=0)

    def render_error(self, refusal: Refusal) -> Json:
        """Return the body of an error response, with the error type that matches its HTTP status."""
        kind = "server_error" if refusal.status >= 500 else "invalid_request_error"
        code = refusal.code
        if refusal.status == 429 and code not in (None, "rate_limit_exceeded"):
            kind = "insufficient_quota"
        elif refusal.status == 429:
            kind = "requests"
            code = "rate_limit_exceeded"
        return {"error": {"message": refusal.message, "type": kind, "param": refusal.param, "code": code}}


def required(value: Json, name: str, where: str = "") -> str:
    """Return the required string field `name` of a JSON object, or raise Refusal. `where` prefixes `name` in errors."""
    found = value.get(name)
    param = f"{where}{name}"
    if found is None:
        raise Refusal(f"Missing required parameter: '{param}'.", code="missing_required_parameter", param=param)
    if not isinstance(found, str):
        raise Refusal(f"Invalid type for '{param}': expected a string.", code="invalid_type", param=param)
    return found


def check_fields(value: Json, known: Collection[str], where: str = "") -> None:
    """Refuse a field that the API does not have."""
    name = unknown_field(value, known)
    if name:
        raise Refusal(f"Unknown parameter: '{where}{name}'.", code="unknown_parameter", param=f"{where}{name}")


def check_choice(value: object, choices: Collection[str], param: str) -> None:
    """Refuse a value that is not one of the choices."""
    if value not in choices:
        listed = ", ".join(map(repr, choices))
        raise Refusal(f"Invalid value: {value!r}. Supported values are: {listed}.", code="invalid_value", param=param)


def check_name(name: str, param: str, chars_max: int = 64) -> None:
    """Raise Refusal if the name of a tool or schema is empty, is too long or has invalid characters."""
    if not re.fullmatch(r"[a-zA-Z0-9_-]+", name):
        message = f"Invalid '{param}': string does not match pattern '^[a-zA-Z0-9_-]+$'."
        raise Refusal(message, code="invalid_value", param=param)
    check_length(name, param, chars_max)


def check_length(text: str, param: str, chars_max: int) -> None:
    """Refuse a string that is empty or too long."""
    if not text:
        raise Refusal(f"Invalid '{param}': empty string.", code="empty_string", param=param)
    if len(text) > chars_max:
        message = f"Invalid '{param}': string too long. Expected a string with maximum length {chars_max}."
        raise Refusal(message, code="string_above_max_length", param=param)


def token_limit(body: Json, name: str, tokens_min: int) -> int | None:
    """Return the output token limit in the request field `name`, or None. Raises Refusal if below `tokens_min`."""
    limit: int | None = body.get(name)
    if limit is not None and limit < tokens_min:
        message = f"Invalid '{name}': integer below minimum value. Expected a value >= {tokens_min}, but got {limit}."
        raise Refusal(message, code="integer_below_min_value", param=name)
    return limit


def unsupported(param: str, advice: str = "") -> Refusal:
    """Return the refusal of a parameter that only other models take."""
    message = f"Unsupported parameter: '{param}' is not supported with this model. {advice}"
    return Refusal(message.strip(), code="unsupported_parameter", param=param)


def check_reasoning(model: OpenAiModel, body: Json, effort: str | None, param: str) -> None:
    """Refuse an unsupported reasoning effort, and non-default sampling parameters while reasoning is on.

    Only OpenAI's own models are checked.
    """
    if not model.is_hosted:
        return
    if effort is not None:
        if not model.can_reason:
            raise unsupported(param)
        check_choice(effort, _EFFORTS, param)
    if model.reasons(effort):
        for name, default in _SAMPLING_DEFAULTS.items():
            if body.get(name) not in (None, default):
                raise unsupported(name)


def function_definition(function: Json, where: str) -> Part:
    """Check a function tool, and return its part of the prompt."""
    name = required(function, "name", where)
    check_name(name, f"{where}name", chars_max=128)
    schema = function.get("parameters") or {}
    problem = openai_problem(schema, is_strict=bool(function.get("strict"))) if schema else ""
    if problem:
        message = f"Invalid schema for function '{name}': {problem}"
        raise Refusal(message, code="invalid_function_parameters", param=f"{where}parameters")
    return tool_definition(name, function.get("description"), schema)


def required_tool(choice: str | Json | None, tools: Collection[str]) -> str:
    """Return the name of a tool to call in order to satisfy `tool_choice`, or "" if no call is required."""
    if choice == "required":
        return next(iter(tools), "")
    if not isinstance(choice, dict) or choice["type"] != "function":
        return ""
    name: str = choice.get("function", choice)["name"]
    if name not in tools:
        raise Refusal(f"Tool choice '{name}' not found in 'tools' parameter.", param="tool_choice")
    return name


def output_schema(kind: str, details: Json, parts: list[Part], param: str) -> Json | None:
    """Check a response format, and return the schema that it demands."""
    check_choice(kind, ("text", "json_object", "json_schema"), f"{param}.type")
    if kind == "text":
        return None
    if kind == "json_object":
        if not any("json" in part.text.lower() for part in parts if part.kind == "text"):
            raise Refusal(f"The messages must contain the word 'json' to use '{param}' of type 'json_object'.")
        return {"type": "object"}
    name = required(details, "name", f"{param}.")
    check_name(name, f"{param}.name")
    schema: Json = details.get("schema") or {}
    problem = openai_problem(schema, is_strict=bool(details.get("strict")))
    if problem:
        raise Refusal(
            f"Invalid schema for response_format '{name}': {problem}", code="invalid_json_schema", param=param
        )
    return schema


def image(url: str, role: Role, position: int) -> Part:
    """Validate the URL or data URL of an image, and return the image as a part of the prompt."""
    if url.startswith(("http://", "https://")):
        return Part(role, "file", url, position=position)
    part = _inline(url, role, position)
    if part.name not in IMAGE_TYPES:
        raise Refusal(f"Unsupported image type '{part.name}'.", code="invalid_image_format")
    return part


def document(file: Json, role: Role, position: int) -> Part:
    """Validate a file that is given by its content, id or URL, and return it as a part of the prompt."""
    if not file.get("file_data"):
        return Part(role, "file", file.get("file_id") or file["file_url"], position=position)
    required(file, "filename")
    return _inline(file["file_data"], role, position)


def _inline(url: str, role: Role, position: int) -> Part:
    found = re.fullmatch(r"data:([^;,]+)[^,]*;base64,(.*)", url, re.DOTALL)
    if not found or not decode_base64(found[2]):
        raise Refusal("Invalid file: expected a base64-encoded data URL with a MIME type.", code="invalid_value")
    return Part(role, "file", found[2], name=found[1], position=position)
