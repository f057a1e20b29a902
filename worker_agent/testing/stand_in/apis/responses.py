"""OpenAI's Responses API.

The items of one response share the end of their ids, so the item that must follow a reasoning item is known even if
nothing was stored.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise

from cachetools import LRUCache

from worker_agent.testing.stand_in.answer import Answer, Output, new_id
from worker_agent.testing.stand_in.apis import openai
from worker_agent.testing.stand_in.apis.base import Event, Received
from worker_agent.testing.stand_in.models import OpenAiModel
from worker_agent.testing.stand_in.request import Json, ModelRequest, Part, Refusal, Role, canonical
from worker_agent.testing.stand_in.rules import sign

_FIELDS = (
    openai.COMMON_FIELDS
    | {"access_programs", "background", "background_options", "context_management", "conversation", "image"}
    | {"include", "input", "instructions", "max_output_tokens", "max_tool_calls", "previous_response_id", "prompt"}
    | {"reasoning", "storage_routing", "text", "truncation"}
)
_ITEM_FIELDS = {
    "message": {"role", "content", "phase"},
    "reasoning": {"summary", "content", "encrypted_content"},
    "function_call": {"call_id", "name", "arguments", "namespace", "caller"},
    "function_call_output": {"call_id", "output", "name", "namespace", "caller"},
}
_ID_PREFIXES = {"message": "msg", "reasoning": "rs", "function_call": "fc"}
_ROLES: dict[str, Role] = {"system": "system", "developer": "system", "user": "user", "assistant": "assistant"}
_INCOMPLETE_REASONS = {"token_limit": "max_output_tokens", "content_filter": "content_filter"}
_CALL_ID_CHARS_MAX = 64
_STORED_MAX = 10_000


class ResponsesApi(openai.OpenAiApi):
    """POST /v1/responses."""

    def __init__(self) -> None:
        self._items: LRUCache[tuple[str, str], Json] = LRUCache(_STORED_MAX)
        """The stored output items, by API key and item id."""
        self._conversations: LRUCache[tuple[str, str], list[Json]] = LRUCache(_STORED_MAX)
        """The input and output items of each stored response, by API key and response id."""

    def parse(self, received: Received) -> ModelRequest:
        """Validate the request's parameters, tools and input items, and convert it to a `ModelRequest`."""
        body = received.body
        name = openai.required(body, "model")
        model = OpenAiModel.named(name)
        openai.check_fields(body, _FIELDS)
        openai.check_fields(body.get("stream_options") or {}, {"include_obfuscation"}, "stream_options.")
        effort = (body.get("reasoning") or {}).get("effort")
        openai.check_reasoning(model, body, effort, "reasoning.effort")

        parts = []
        tools = {}
        for index, tool in enumerate(body.get("tools") or ()):
            if tool["type"] == "function":
                parts.append(openai.function_definition(tool, f"tools[{index}]."))
                tools[tool["name"]] = tool.get("parameters") or {}
        if body.get("instructions"):
            parts.append(Part("system", "text", body["instructions"], position=-1))
        items = self._input(body, received.api_key)
        for position, item in enumerate(items):
            parts += _item_parts(item, position)
        self._check_reasoning_items(items, received.api_key)
        _check_pairs(parts)

        wanted = (body.get("text") or {}).get("format") or {"type": "text"}
        return ModelRequest(
            api="responses",
            model=name,
            body=body,
            parts=parts,
            api_key=received.api_key,
            is_streamed=bool(body.get("stream")),
            reasons=model.reasons(effort),
            output_tokens_max=openai.token_limit(body, "max_output_tokens", tokens_min=16),
            schema=openai.output_schema(wanted["type"], wanted, parts, "text.format"),
            tools=tools,
            required_tool=openai.required_tool(body.get("tool_choice"), tools),
        )

    def too_long(self, tokens: int, tokens_max: int) -> Refusal:
        """Return the error for a prompt that exceeds the context window. It states no token counts."""
        message = "Your input exceeds the context window of this model. Please adjust your input and try again."
        return Refusal(message, code="context_length_exceeded", param="input")

    def render(self, request: ModelRequest, answer: Answer) -> Json:
        """Return a response, and store it unless the request says not to."""
        suffix = new_id("")
        items = [_item(request, answer, index, suffix) for index in range(len(answer.outputs))]
        reason = _INCOMPLETE_REASONS.get(answer.finish)
        if reason and items and items[-1]["type"] != "reasoning":
            items[-1]["status"] = "incomplete"
        response = {
            "id": f"resp_{suffix}",
            "object": "response",
            "created_at": int(time.time()),
            "model": request.model,
            "status": "incomplete" if reason else "completed",
            "error": None,
            "incomplete_details": {"reason": reason} if reason else None,
            "output": items,
            "parallel_tool_calls": True,
            "tool_choice": "auto",
            "tools": [],
            "usage": _usage(answer),
        }
        if request.body.get("store") is not False:
            earlier = self._input(request.body, request.api_key)
            self._conversations[request.api_key, f"resp_{suffix}"] = earlier + items
            self._items.update({(request.api_key, item["id"]): item for item in items})
        return response

    def stream(self, request: ModelRequest, answer: Answer) -> Iterator[Event]:
        """Yield the server-sent events of a streamed response, each with a `sequence_number` that counts up from 0."""
        for number, event in enumerate(_events(self.render(request, answer), answer)):
            assert isinstance(event.data, dict)
            yield replace(event, data=event.data | {"sequence_number": number})

    def refuse_stream(self, events: Iterator[Event], refusal: Refusal) -> list[Event]:
        """Return the events `created`, `in_progress`, `error` and `failed`. The last has no usage and no error type."""
        created = next(events)
        in_progress = next(events)
        assert isinstance(created.data, dict)
        error = self.render_error(refusal)["error"]
        summary = {"code": error["code"] or error["type"], "message": error["message"]}
        failed = created.data["response"] | {"status": "failed", "error": summary}
        return [
            created,
            in_progress,
            Event({"type": "error", "sequence_number": 2, "error": error}),
            Event({"type": "response.failed", "sequence_number": 3, "response": failed}),
        ]

    def error_event(self, message: str) -> Event:
        """Return the event for a server failure during a stream. As at OpenAI, the details are nested under "error"."""
        error = {"type": "server_error", "code": "server_error", "message": message, "param": None}
        return Event({"type": "error", "error": error, "sequence_number": 0})

    def _input(self, body: Json, api_key: str) -> list[Json]:
        """Return a request's input items, with `previous_response_id` and item references replaced by stored items."""
        items: list[Json] = []
        previous = body.get("previous_response_id")
        if previous:
            if (api_key, previous) not in self._conversations:
                message = f"Previous response with id '{previous}' not found."
                raise Refusal(message, code="previous_response_not_found", param="previous_response_id")
            items += self._conversations[api_key, previous]
        given = body.get("input") or []
        if isinstance(given, str):
            given = [{"role": "user", "content": given}]
        for item in given:
            is_reference = item.get("type") == "item_reference"
            items.append(self._stored_item(item["id"], api_key) if is_reference else item)
        if not items:
            raise Refusal(
                "One of 'input' or 'previous_response_id' must be provided.", code="missing_required_parameter"
            )
        return items

    def _stored_item(self, item_id: str, api_key: str) -> Json:
        if (api_key, item_id) not in self._items:
            message = f"Item with id '{item_id}' not found. Items are not persisted when `store` is set to false."
            raise Refusal(message, status=404, param="input")
        return self._items[api_key, item_id]

    def _check_reasoning_items(self, items: list[Json], api_key: str) -> None:
        ids = [item["id"] for item in items if item.get("id")]
        for item_id in ids:
            if ids.count(item_id) > 1:
                raise Refusal(f"Duplicate item found with id {item_id}.", param="input")
            needed = f"rs_{_suffix(item_id)}"
            if (api_key, needed) in self._items and needed not in ids:
                message = f"Item '{item_id}' was provided without its required 'reasoning' item: '{needed}'."
                raise Refusal(message, param="input")

        for item, following in pairwise([*items, {}]):
            if item.get("type") != "reasoning":
                continue
            item_id = item.get("id") or ""
            encrypted = item.get("encrypted_content")
            if item_id and not encrypted:  # Without an id, as OpenClaw sends it, there is nothing to look up.
                self._stored_item(item_id, api_key)
            if encrypted and encrypted != _encrypt(api_key, _suffix(encrypted)):
                message = f"The encrypted content for item {item_id} could not be verified."
                raise Refusal(message, code="invalid_encrypted_content")
            if item_id and _suffix(following.get("id") or "") != _suffix(item_id):
                message = f"Item '{item_id}' of type 'reasoning' was provided without its required following item."
                raise Refusal(message, param="input")


def _suffix(item_id: str) -> str:
    return item_id.rpartition("_")[2]


def _encrypt(api_key: str, suffix: str) -> str:
    return f"gAAAA{sign(api_key, suffix)}_{suffix}"


def _item_parts(item: Json, position: int) -> list[Part]:
    where = f"input[{position}]."
    kind = item.get("type") or "message"
    if kind not in _ITEM_FIELDS:  # The calls and results of built-in tools.
        return [Part("assistant", "text", canonical(item), position=position)]
    openai.check_fields(item, _ITEM_FIELDS[kind] | {"type", "id", "status"}, where)
    prefix = _ID_PREFIXES.get(kind, "")
    if item.get("id") and not item["id"].startswith(prefix):
        message = f"Invalid '{where}id': '{item['id']}'. Expected an ID that begins with '{prefix}'."
        raise Refusal(message, code="invalid_value", param=f"{where}id")

    if kind == "message":
        openai.check_choice(item.get("role"), _ROLES, f"{where}role")
        return _content_parts(item, "content", _ROLES[item["role"]], position)
    if kind == "reasoning":
        return [Part("assistant", "reasoning", "".join(each["text"] for each in item["summary"]), position=position)]

    call_id = openai.required(item, "call_id", where)
    openai.check_length(call_id, f"{where}call_id", _CALL_ID_CHARS_MAX)
    if kind == "function_call":
        name = openai.required(item, "name", where)
        openai.check_name(name, f"{where}name", chars_max=128)
        arguments = openai.required(item, "arguments", where)
        return [Part("assistant", "tool_call", arguments, name=name, call_id=call_id, position=position)]
    content = _content_parts(item, "output", "tool", position)
    text = "".join(part.text for part in content if part.kind == "text")
    files = [part for part in content if part.kind == "file"]
    return [Part("tool", "tool_result", text, call_id=call_id, position=position), *files]


def _content_parts(item: Json, field: str, role: Role, position: int) -> list[Part]:
    where = f"input[{position}]."
    if not isinstance(item.get(field), list):
        return [Part(role, "text", openai.required(item, field, where), position=position)]
    kinds = ("output_text", "refusal") if role == "assistant" else ("input_text", "input_image", "input_file")
    parts = []
    for content in item[field]:
        kind = content["type"]
        openai.check_choice(kind, kinds, f"{where}{field}.type")
        if kind == "input_image" and content.get("image_url"):
            part = openai.image(openai.required(content, "image_url", f"{where}{field}."), role, position)
        elif kind in ("input_image", "input_file"):
            part = openai.document(content, role, position)
        else:
            text = openai.required(content, "refusal" if kind == "refusal" else "text", f"{where}{field}.")
            part = Part(role, "text", text, position=position)
        parts.append(replace(part, is_cache_point="prompt_cache_breakpoint" in content))
    return parts


def _check_pairs(parts: list[Part]) -> None:
    """Refuse a call or result without the other. Unlike the other APIs, this one allows items between them."""
    called = set()
    answered = {part.call_id for part in parts if part.kind == "tool_result"}
    for part in parts:
        if part.kind == "tool_call":
            called.add(part.call_id)
            if part.call_id not in answered:
                raise Refusal(f"No tool output found for function call {part.call_id}.", param="input")
        elif part.kind == "tool_result" and part.call_id not in called:
            raise Refusal(f"No tool call found for function call output with call_id {part.call_id}.", param="input")


def _item(request: ModelRequest, answer: Answer, index: int, suffix: str) -> Json:
    output = answer.outputs[index]
    if output.kind == "reasoning":
        summary = [_summary(output.text)] if output.text else []
        item: Json = {"type": "reasoning", "id": f"rs_{suffix}", "summary": summary}
        if "reasoning.encrypted_content" in (request.body.get("include") or ()):
            item["encrypted_content"] = _encrypt(request.api_key, suffix)
        return item
    if output.kind == "tool_call":
        call = {"call_id": output.id_with("call_"), "name": output.name, "arguments": output.text}
        return {"type": "function_call", "id": f"fc_{index}_{suffix}", "status": "completed", **call}
    item = {"type": "message", "id": f"msg_{index}_{suffix}", "status": "completed", "role": "assistant"}
    if OpenAiModel.named(request.model).has_phases:
        item["phase"] = "commentary" if answer.finish == "tool_calls" else "final_answer"
    return item | {"content": [_text(output.text)]}


def _text(text: str) -> Json:
    return {"type": "output_text", "text": text, "annotations": [], "logprobs": []}


def _summary(text: str) -> Json:
    return {"type": "summary_text", "text": text}


def _events(response: Json, answer: Answer) -> Iterator[Event]:
    started: Json = {
        **response,
        "status": "in_progress",
        "output": [],
        "usage": None,
        "incomplete_details": None,
    }
    yield Event({"type": "response.created", "response": started})
    yield Event({"type": "response.in_progress", "response": started})
    for index, (item, output) in enumerate(zip(response["output"], answer.outputs, strict=True)):
        empty: dict[str, Json] = {
            "reasoning": {"summary": []},
            "text": {"content": [], "status": "in_progress"},
            "tool_call": {"arguments": "", "status": "in_progress"},
        }
        yield Event({"type": "response.output_item.added", "output_index": index, "item": item | empty[output.kind]})
        yield from _content_events(output, {"output_index": index, "item_id": item["id"]})
        yield Event({"type": "response.output_item.done", "output_index": index, "item": item})
    yield Event({"type": f"response.{response['status']}", "response": response})


def _content_events(output: Output, place: Json) -> Iterator[Event]:
    def event(kind: str, **fields: object) -> Event:
        return Event({"type": f"response.{kind}", **place, **fields}, len(str(fields.get("delta", ""))))

    if output.kind == "tool_call":
        yield from (event("function_call_arguments.delta", delta=piece) for piece in output.pieces)
        yield event("function_call_arguments.done", name=output.name, arguments=output.text)
    elif output.kind == "text":
        yield event("content_part.added", content_index=0, part=_text(""))
        yield from (event("output_text.delta", content_index=0, delta=piece, logprobs=[]) for piece in output.pieces)
        yield event("output_text.done", content_index=0, text=output.text, logprobs=[])
        yield event("content_part.done", content_index=0, part=_text(output.text))
    elif output.text:
        yield event("reasoning_summary_part.added", summary_index=0, part=_summary(""))
        yield from (event("reasoning_summary_text.delta", summary_index=0, delta=piece) for piece in output.pieces)
        yield event("reasoning_summary_text.done", summary_index=0, text=output.text)
        yield event("reasoning_summary_part.done", summary_index=0, part=_summary(output.text))


def _usage(answer: Answer) -> Json:
    cache = answer.cache
    return {
        "input_tokens": answer.input_tokens,
        "output_tokens": answer.output_tokens,
        "total_tokens": answer.input_tokens + answer.output_tokens,
        "input_tokens_details": {"cached_tokens": cache.read_tokens, "cache_write_tokens": cache.written_tokens},
        "output_tokens_details": {"reasoning_tokens": answer.reasoning_tokens},
    }
