"""Anthropic's Messages API.

A thinking block's signature has two halves. The first covers its text, and the second the prompt before it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace

from worker_agent.testing.stand_in.answer import Answer, Finish, Output, new_id
from worker_agent.testing.stand_in.apis.base import Api, Event, Received
from worker_agent.testing.stand_in.cache import CacheUse, PrefixCache
from worker_agent.testing.stand_in.models import ClaudeModel
from worker_agent.testing.stand_in.request import (
    Json,
    ModelRequest,
    Part,
    Refusal,
    Role,
    canonical,
    read,
    tool_definition,
)
from worker_agent.testing.stand_in.rules import IMAGE_TYPES, decode_base64, sign, start_of_turn, unknown_field, unpaired
from worker_agent.testing.stand_in.schemas import anthropic_problem

_FIELDS = frozenset(
    {"cache_control", "compaction", "container", "context_management", "diagnostics", "fallbacks", "inference_geo"}
    | {"max_tokens", "mcp_servers", "messages", "metadata", "model", "output_config", "output_format", "service_tier"}
    | {"speed", "stop_sequences", "stream", "system", "temperature", "thinking", "tool_choice", "tools", "top_k"}
    | {"top_p"}
)
_BLOCK_FIELDS = {
    "text": {"text", "citations", "cache_control"},
    "thinking": {"thinking", "signature"},
    "tool_use": {"id", "name", "input", "caller", "cache_control"},
    "tool_result": {"tool_use_id", "content", "is_error", "cache_control"},
}
_OTHER_PROVIDERS_BLOCKS = ("image_url", "file", "input_text", "input_image", "input_file", "output_text", "reasoning")
_STOP_REASONS: dict[Finish, str] = {
    "stop": "end_turn",
    "tool_calls": "tool_use",
    "token_limit": "max_tokens",
    "content_filter": "refusal",
}
_ERROR_TYPES = {
    400: "invalid_request_error",
    401: "authentication_error",
    402: "billing_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    529: "overloaded_error",
}
_BINDING_BETA = "thinking-binding-controls"
_CACHE_MARKERS_MAX = 4
_THINKING_BUDGET_MIN = 1_024


class MessagesApi(Api):
    """POST /v1/messages and /v1/messages/count_tokens."""

    def find_key(self, headers: Mapping[str, str], query: Mapping[str, str]) -> str:
        """Return the API key from the `x-api-key` header, or from a bearer token."""
        api_key = headers.get("x-api-key") or headers.get("Authorization", "").removeprefix("Bearer").strip()
        if not api_key:
            raise Refusal("x-api-key header is required", status=401)
        return api_key

    def wrong_key(self, api_key: str) -> Refusal:
        """Return the error for an invalid API key. Its message does not contain the key."""
        return Refusal("invalid x-api-key", status=401)

    def parse(self, received: Received) -> ModelRequest:
        """Validate the request's parameters, tools and messages, and convert it to a `ModelRequest`."""
        body = received.body
        if "anthropic-version" not in received.headers:
            raise Refusal("anthropic-version: header is required")
        _check_fields(body, _FIELDS)
        if not received.path.endswith("/count_tokens"):
            _check_token_limit(body)
        model = ClaudeModel.named(body["model"])
        thinking = body.get("thinking") or {"type": "adaptive" if model.thinks_by_default else "disabled"}
        _check_thinking(model, thinking, received)
        thinks = thinking["type"] in ("enabled", "adaptive")
        _check_sampling(model, body, thinks=thinks)

        definitions = [_tool_part(tool, index) for index, tool in enumerate(body.get("tools") or ())]
        if len({part.name for part in definitions}) < len(definitions):
            raise Refusal("tools: Tool names must be unique.")
        parts = definitions + _content_parts(body.get("system") or [], "system", position=-1, where="system")
        _add_messages(parts, model, received)
        _check_pairs(parts)
        _check_last_message(model, parts)
        if thinking["type"] == "enabled":
            _check_turn_starts_with_thinking(parts)
        _place_cache_markers(parts, body)

        tools = {tool["name"]: tool["input_schema"] for tool in body.get("tools") or () if "input_schema" in tool}
        return ModelRequest(
            api="messages",
            model=body["model"],
            body=body,
            parts=parts,
            api_key=received.api_key,
            is_streamed=bool(body.get("stream")),
            reasons=thinks,
            output_tokens_max=body.get("max_tokens"),
            schema=_output_schema(body),
            tools=tools,
            required_tool=_required_tool(model, body, tools),
        )

    def too_long(self, tokens: int, tokens_max: int) -> Refusal:
        """Return the error for a prompt that exceeds the context window. It states the token count and the limit."""
        return Refusal(f"prompt is too long: {tokens} tokens > {tokens_max} maximum")

    def use_cache(self, cache: PrefixCache, request: ModelRequest) -> CacheUse:
        """Apply prompt caching only to the prompt prefixes that end at a `cache_control` marker."""
        return cache.use_marked(request, ClaudeModel.named(request.model).cached_tokens_min)

    def render(self, request: ModelRequest, answer: Answer) -> Json:
        """Return a message. Its `input_tokens` leave out those that the cache read or wrote."""
        cache = answer.cache
        return {
            "id": new_id("msg_"),
            "type": "message",
            "role": "assistant",
            "model": request.model,
            "content": [_block(request, output) for output in _shown(answer)],
            "stop_reason": _STOP_REASONS[answer.finish],
            "stop_sequence": None,
            "usage": {
                "input_tokens": answer.input_tokens - cache.read_tokens - cache.written_tokens,
                "cache_read_input_tokens": cache.read_tokens,
                "cache_creation_input_tokens": cache.written_tokens,
                "output_tokens": answer.output_tokens,
            },
        }

    def stream(self, request: ModelRequest, answer: Answer) -> Iterator[Event]:
        """Yield the server-sent events of a streamed response, from `message_start` to `message_stop`."""
        message = self.render(request, answer)
        started = {**message, "content": [], "stop_reason": None, "usage": message["usage"] | {"output_tokens": 1}}
        yield Event({"type": "message_start", "message": started})
        yield Event({"type": "ping"})
        for index, (block, output) in enumerate(zip(message["content"], _shown(answer), strict=True)):
            yield from _block_events(index, block, output)
        delta = {"stop_reason": message["stop_reason"], "stop_sequence": None}
        yield Event({"type": "message_delta", "delta": delta, "usage": message["usage"]})
        yield Event({"type": "message_stop"})

    def render_error(self, refusal: Refusal) -> Json:
        """Return the body of an error response, with the error type that matches its HTTP status."""
        error: Json = {"type": _ERROR_TYPES.get(refusal.status, "api_error"), "message": refusal.message}
        if refusal.code:
            error["details"] = {"error_code": refusal.code}
        return {"type": "error", "error": error, "request_id": new_id("req_")}

    def refuse_stream(self, events: Iterator[Event], refusal: Refusal) -> list[Event]:
        """Return `message_start`, which has counted the prompt already, and the error."""
        return [next(events), Event(self.render_error(refusal))]

    def error_event(self, message: str) -> Event:
        """Return the event for a server failure during a stream, which is an `overloaded_error`."""
        return Event(self.render_error(Refusal(message, status=529)))


def _check_fields(value: Json, known: Collection[str], where: str = "") -> None:
    name = unknown_field(value, known)
    if name:
        raise Refusal(f"{where}{name}: Extra inputs are not permitted")


def _check_pattern(text: str, pattern: str, where: str) -> None:
    if not re.fullmatch(pattern, text):
        raise Refusal(f"{where}: String should match pattern '^{pattern}$'")


def _check_token_limit(body: Json) -> None:
    if "max_tokens" not in body:
        raise Refusal("max_tokens: Field required")
    if not isinstance(body["max_tokens"], int) or body["max_tokens"] < 0:
        raise Refusal("max_tokens: Input should be a valid integer that is not negative")


def _check_thinking(model: ClaudeModel, thinking: Json, received: Received) -> None:
    if thinking.get("block_binding") and _BINDING_BETA not in received.headers.get("anthropic-beta", ""):
        raise Refusal(f"thinking.block_binding: requires the `{_BINDING_BETA}` value in the `anthropic-beta` header")
    if thinking["type"] == "adaptive" and not model.takes_adaptive_thinking:
        raise Refusal("adaptive thinking is not supported on this model")
    if thinking["type"] != "enabled":
        return
    if not model.takes_thinking_budget:
        raise Refusal('"thinking.type.enabled" is not supported for this model. Use "thinking.type.adaptive".')
    budget = thinking["budget_tokens"]
    if budget < _THINKING_BUDGET_MIN:
        raise Refusal(
            f"thinking.enabled.budget_tokens: Input should be greater than or equal to {_THINKING_BUDGET_MIN}"
        )
    if received.body.get("max_tokens", budget + 1) <= budget:
        raise Refusal("`max_tokens` must be greater than `thinking.budget_tokens`.")


def _check_sampling(model: ClaudeModel, body: Json, *, thinks: bool) -> None:
    for name in ("temperature", "top_p", "top_k"):
        if body.get(name) not in (None, 1) and not model.takes_sampling:
            raise Refusal(f"`{name}` is deprecated for this model.")
    if thinks and body.get("temperature") not in (None, 1):
        raise Refusal("`temperature` may only be set to 1 when thinking is enabled.")


def _tool_part(tool: Json, index: int) -> Part:
    kind = tool.get("type") or "custom"
    if kind == "function":
        raise Refusal(f"tools.{index}: Input tag 'function' found using 'type' does not match any of the expected tags")
    is_marked = bool(tool.get("cache_control"))
    if kind != "custom":
        return tool_definition(tool.get("name") or kind, kind, {}, is_cache_point=is_marked)
    _check_pattern(tool["name"], "[a-zA-Z0-9_-]{1,128}", f"tools.{index}.custom.name")
    schema = tool["input_schema"]
    if schema.get("type") != "object":
        raise Refusal(f"tools.{index}.custom.input_schema.type: Input should be 'object'")
    problem = anthropic_problem(schema) if tool.get("strict") else ""
    if problem:
        raise Refusal(f"tools.{index}.custom: {problem}")
    return tool_definition(tool["name"], tool.get("description"), schema, is_cache_point=is_marked)


def _add_messages(parts: list[Part], model: ClaudeModel, received: Received) -> None:
    messages = received.body["messages"]
    if not messages:
        raise Refusal("messages: at least one message is required")
    position = 0
    for index, message in enumerate(messages):
        where = f"messages.{index}"
        _check_fields(message, {"role", "content", "output_config"}, f"{where}.")
        role = message["role"]
        if role not in ("user", "assistant") and not (role == "system" and index > 0):
            raise Refusal(f'messages: Unexpected role "{role}". Use "user", "assistant" or the top-level `system`.')
        is_prefill = role == "assistant" and index == len(messages) - 1
        if not message["content"] and not is_prefill:
            raise Refusal(f"{where}: all messages must have non-empty content except for the final assistant message")

        # Consecutive messages of one role count as one.
        if role != messages[position]["role"]:
            position = index
        if isinstance(message["content"], list):
            prefix = [part for part in parts if part.position < position or part.kind == "tool_definition"]
            _check_signatures(message["content"], prefix, model=model, received=received, where=where)
        parts += _content_parts(message["content"] or [], role, position=position, where=f"{where}.content")


def _content_parts(content: str | list[Json], role: Role, *, position: int, where: str) -> list[Part]:
    blocks = [{"type": "text", "text": content}] if isinstance(content, str) else content
    parts = []
    for index, block in enumerate(blocks):
        found = [replace(part, position=position) for part in _block_parts(block, role, f"{where}.{index}")]
        if block.get("cache_control"):
            found[-1] = replace(found[-1], is_cache_point=True)
        parts += found
    return parts


def _block_parts(block: Json, role: Role, where: str) -> list[Part]:
    kind = block["type"]
    if kind in _OTHER_PROVIDERS_BLOCKS:
        raise Refusal(f"{where}: Input tag '{kind}' found using 'type' does not match any of the expected tags")
    if kind in _BLOCK_FIELDS:
        _check_fields(block, _BLOCK_FIELDS[kind] | {"type"}, f"{where}.{kind}.")
    match kind:
        case "text":
            if not block["text"].strip():
                raise Refusal(f"{where}: text content blocks must be non-empty")
            return [Part(role, "text", block["text"])]
        case "thinking":
            return [Part(role, "reasoning", block["thinking"])]
        case "redacted_thinking":  # The stand-in issues none.
            raise Refusal(f"{where}: Invalid `data` in `redacted_thinking` block")
        case "image" | "document":
            return [_file_part(block, role, where)]
        case "tool_use":
            _check_pattern(block["id"], "[a-zA-Z0-9_-]+", f"{where}.tool_use.id")
            if not isinstance(block["input"], dict):
                raise Refusal(f"{where}.tool_use.input: Input should be a valid dictionary")
            return [Part(role, "tool_call", canonical(block["input"]), name=block["name"], call_id=block["id"])]
        case "tool_result":
            inner = _content_parts(block.get("content") or [], "tool", position=0, where=f"{where}.content")
            text = "".join(part.text for part in inner if part.kind == "text")
            files = [part for part in inner if part.kind == "file"]
            return [Part("tool", "tool_result", text, call_id=block["tool_use_id"]), *files]
        case _:  # The calls and results of the server's own tools.
            return [Part(role, "text", canonical(block | {"cache_control": None}))]


def _file_part(block: Json, role: Role, where: str) -> Part:
    source = block["source"]
    if source["type"] != "base64":
        return Part(role, "file", source.get("url") or source.get("file_id") or canonical(source))
    media_types = IMAGE_TYPES if block["type"] == "image" else ("application/pdf",)
    if source["media_type"] not in media_types:
        raise Refusal(f"{where}.source.base64.media_type: Input should be {' or '.join(map(repr, media_types))}")
    if not decode_base64(source["data"]):
        raise Refusal(f"{where}.source.base64: invalid base64 data")
    return Part(role, "file", source["data"], name=source["media_type"])


def _sign_prefix(api_key: str, prefix: list[Part]) -> str:
    """Sign a prompt without its thinking, because a client may drop that of earlier turns."""
    return sign(api_key, read(part for part in prefix if part.kind != "reasoning"))


def _check_signatures(
    blocks: list[Json], prefix: list[Part], *, model: ClaudeModel, received: Received, where: str
) -> None:
    binding = (received.body.get("thinking") or {}).get("block_binding") or {}
    is_bound = model.binds_thinking and binding.get("prefix_mismatch_behavior") != "drop_block"
    for index, block in enumerate(blocks):
        if block["type"] != "thinking":
            continue
        invalid = f"{where}.content.{index}: Invalid `signature` in `thinking` block"
        if not block["signature"].startswith(sign(received.api_key, block["thinking"])):
            raise Refusal(invalid)
        if is_bound and not block["signature"].endswith(_sign_prefix(received.api_key, prefix)):
            raise Refusal(
                f"{invalid}. The block is bound to a different conversation. Remove the block, or set "
                '`thinking.block_binding.prefix_mismatch_behavior` to "drop_block".'
            )


def _check_pairs(parts: list[Part]) -> None:
    ids = [part.call_id for part in parts if part.kind == "tool_call"]
    if len(set(ids)) < len(ids):
        raise Refusal("messages: `tool_use` ids must be unique")
    part = unpaired(parts)
    if part is None:
        return
    if part.kind == "tool_result":
        problem = "unexpected `tool_use_id` found in `tool_result` blocks"
    else:
        problem = "`tool_use` ids were found without `tool_result` blocks immediately after"
    raise Refusal(f"messages.{part.position}: {problem}: {part.call_id}.")


def _check_last_message(model: ClaudeModel, parts: list[Part]) -> None:
    if parts[-1].role == "assistant" and not model.takes_prefill:
        raise Refusal(
            "This model does not support assistant message prefill. End the conversation with a user message."
        )


def _check_turn_starts_with_thinking(parts: list[Part]) -> None:
    start = start_of_turn(parts)
    first = next((part for part in parts if part.role == "assistant" and part.position > start), None)
    if first is not None and first.kind != "reasoning":
        raise Refusal(
            f"messages.{first.position}.content.0.type: Expected `thinking` or `redacted_thinking`. "
            "When `thinking` is enabled, a final `assistant` message must start with a thinking block."
        )


def _place_cache_markers(parts: list[Part], body: Json) -> None:
    """Apply a top-level `cache_control` marker to the prompt's last part. Raises Refusal for too many markers."""
    if body.get("cache_control"):
        parts[-1] = replace(parts[-1], is_cache_point=True)
    count = sum(part.is_cache_point for part in parts)
    if count > _CACHE_MARKERS_MAX:
        raise Refusal(f"A maximum of {_CACHE_MARKERS_MAX} blocks with cache_control may be provided. Found {count}.")


def _output_schema(body: Json) -> Json | None:
    wanted = (body.get("output_config") or {}).get("format") or body.get("output_format")
    if not wanted:
        return None
    schema: Json = wanted["schema"]
    problem = anthropic_problem(schema)
    if problem:
        raise Refusal(f"output_config.format.schema: {problem}")
    return schema


def _required_tool(model: ClaudeModel, body: Json, tools: Collection[str]) -> str:
    choice = body.get("tool_choice") or {"type": "auto"}
    if choice["type"] in ("auto", "none"):
        return ""
    if not model.takes_forced_tools:
        raise Refusal('tool_choice: type "tool" and "any" are not supported for this model.')
    if (body.get("thinking") or {}).get("type") == "enabled":
        raise Refusal("Thinking may not be enabled when tool_choice forces tool use.")
    name: str = choice.get("name") or next(iter(tools), "")
    return name if name in tools else ""


def _shown(answer: Answer) -> list[Output]:
    return [output for output in answer.outputs if output.kind != "text" or output.text]


def _block(request: ModelRequest, output: Output) -> Json:
    if output.kind == "reasoning":
        signature = sign(request.api_key, output.text) + _sign_prefix(request.api_key, request.parts)
        return {"type": "thinking", "thinking": output.text, "signature": signature}
    if output.kind == "tool_call":
        return {"type": "tool_use", "id": output.id_with("toolu_"), "name": output.name, "input": output.arguments()}
    return {"type": "text", "text": output.text}


def _block_events(index: int, block: Json, output: Output) -> Iterator[Event]:
    def delta(kind: str, field: str, text: str) -> Json:
        return {"type": "content_block_delta", "index": index, "delta": {"type": kind, field: text}}

    def start(**empty: object) -> Event:
        return Event({"type": "content_block_start", "index": index, "content_block": block | empty})

    if output.kind == "reasoning":
        yield start(thinking="", signature="")
        yield from (Event(delta("thinking_delta", "thinking", piece), len(piece)) for piece in output.pieces)
        yield Event(delta("signature_delta", "signature", block["signature"]))
    elif output.kind == "tool_call":
        yield start(input={})
        yield from (Event(delta("input_json_delta", "partial_json", piece), len(piece)) for piece in output.pieces)
    else:
        yield start(text="")
        yield from (Event(delta("text_delta", "text", piece), len(piece)) for piece in output.pieces)
    yield Event({"type": "content_block_stop", "index": index})
