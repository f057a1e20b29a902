"""OpenAI's Chat Completions API, and the older Completions API.

The model's name decides which server is imitated. OpenAI refuses unknown parameters, whereas an OpenAI-compatible
server accepts them.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace

from worker_agent.testing.stand_in.answer import Answer, Finish, Output, new_id
from worker_agent.testing.stand_in.apis import openai
from worker_agent.testing.stand_in.apis.base import Event, Received
from worker_agent.testing.stand_in.models import OpenAiModel
from worker_agent.testing.stand_in.request import Json, ModelRequest, Part, Refusal, Role
from worker_agent.testing.stand_in.rules import is_json, unpaired

_SAMPLING_FIELDS = {
    "frequency_penalty",
    "logit_bias",
    "logprobs",
    "max_tokens",
    "n",
    "presence_penalty",
    "seed",
    "stop",
}
_FIELDS = (
    openai.COMMON_FIELDS
    | _SAMPLING_FIELDS
    | {"audio", "function_call", "functions", "max_completion_tokens", "messages", "modalities", "prediction"}
    | {"reasoning_effort", "response_format", "verbosity", "web_search_options"}
)
_COMPLETION_FIELDS = openai.COMMON_FIELDS | _SAMPLING_FIELDS | {"best_of", "echo", "prompt", "suffix"}
_MESSAGE_FIELDS = frozenset(
    {"role", "content", "name", "tool_calls", "tool_call_id", "reasoning", "reasoning_content"}
    | {"annotations", "audio", "function_call", "parsed", "refusal"}
)
_ROLES: dict[str, Role] = {
    "system": "system",
    "developer": "system",
    "user": "user",
    "assistant": "assistant",
    "tool": "tool",
}
_FINISH_REASONS: dict[Finish, str] = {
    "stop": "stop",
    "tool_calls": "tool_calls",
    "token_limit": "length",
    "content_filter": "content_filter",
}
_CALL_ID_CHARS_MAX = 40


class ChatApi(openai.OpenAiApi):
    """POST /v1/chat/completions."""

    def parse(self, received: Received) -> ModelRequest:
        """Validate the request's parameters, tools and messages, and convert it to a `ModelRequest`."""
        body = received.body
        name = openai.required(body, "model")
        model = OpenAiModel.named(name)
        _check_parameters(model, body)

        parts = []
        tools = {}
        for index, tool in enumerate(body.get("tools") or ()):
            if tool["type"] == "custom":
                continue
            if "function" not in tool:
                openai.required(tool, "function", f"tools[{index}].")
            parts.append(openai.function_definition(tool["function"], f"tools[{index}].function."))
            tools[tool["function"]["name"]] = tool["function"].get("parameters") or {}
        for position, message in enumerate(body["messages"]):
            parts += _message_parts(model, message, position)
        _check_pairs(parts)
        if _is_thinking_deepseek(body):
            _check_reasoning_is_returned(body["messages"])

        wanted = body.get("response_format") or {"type": "text"}
        limit_name = "max_completion_tokens" if body.get("max_completion_tokens") is not None else "max_tokens"
        return ModelRequest(
            api="chat",
            model=name,
            body=body,
            parts=parts,
            api_key=received.api_key,
            is_streamed=bool(body.get("stream")),
            reasons=model.reasons(body.get("reasoning_effort")) or _is_thinking_deepseek(body),
            output_tokens_max=openai.token_limit(body, limit_name, tokens_min=1),
            schema=openai.output_schema(wanted["type"], wanted.get("json_schema", {}), parts, "response_format"),
            tools=tools,
            required_tool=openai.required_tool(body.get("tool_choice"), tools),
        )

    def render(self, request: ModelRequest, answer: Answer) -> Json:
        """Return a completion with one choice."""
        message: Json = {"role": "assistant", "content": None}
        for output in _shown(request, answer):
            if output.kind == "tool_call":
                message.setdefault("tool_calls", []).append(_tool_call(output, output.text))
            else:
                message[_text_field(output)] = output.text
        choice = {"index": 0, "message": message, "finish_reason": _FINISH_REASONS[answer.finish]}
        return _head(request, "chat.completion") | {"choices": [choice], "usage": _usage(answer)}

    def stream(self, request: ModelRequest, answer: Answer) -> Iterator[Event]:
        """Yield the chunks of a streamed completion. Token usage is sent only with `stream_options.include_usage`."""
        head = _head(request, "chat.completion.chunk")

        def chunk(delta: Json, chars: int = 0, finish_reason: str | None = None) -> Event:
            return Event(head | {"choices": [{"index": 0, "delta": delta, "finish_reason": finish_reason}]}, chars)

        yield chunk({"role": "assistant", "content": ""})
        call_index = 0
        for output in _shown(request, answer):
            if output.kind != "tool_call":
                yield from (chunk({_text_field(output): piece}, len(piece)) for piece in output.pieces)
                continue
            yield chunk({"tool_calls": [{"index": call_index, **_tool_call(output, "")}]})
            for piece in output.pieces:
                yield chunk({"tool_calls": [{"index": call_index, "function": {"arguments": piece}}]}, len(piece))
            call_index += 1
        yield chunk({}, finish_reason=_FINISH_REASONS[answer.finish])
        yield from _end_of_stream(request, answer, head)


class CompletionsApi(openai.OpenAiApi):
    """POST /v1/completions, for one prompt. The server splits a batch, and joins the results with `merge`."""

    def parse(self, received: Received) -> ModelRequest:
        """Validate the request's parameters, and convert it to a `ModelRequest`."""
        body = received.body
        name = openai.required(body, "model")
        if OpenAiModel.named(name).is_hosted:
            openai.check_fields(body, _COMPLETION_FIELDS)
        _check_stream_options(body)
        return ModelRequest(
            api="completions",
            model=name,
            body=body,
            parts=[Part("user", "text", prompt, position=index) for index, prompt in enumerate(_prompts(body))],
            api_key=received.api_key,
            is_streamed=bool(body.get("stream")),
            output_tokens_max=openai.token_limit(body, "max_tokens", tokens_min=0),
        )

    def render(self, request: ModelRequest, answer: Answer) -> Json:
        """Return a completion with one choice."""
        text = "".join(output.text for output in answer.outputs)
        choice = {"index": 0, "text": text, "finish_reason": _FINISH_REASONS[answer.finish]}
        return _head(request, "text_completion") | {"choices": [choice], "usage": _usage(answer)}

    def stream(self, request: ModelRequest, answer: Answer) -> Iterator[Event]:
        """Yield the chunks of a streamed completion. Token usage is sent only with `stream_options.include_usage`."""
        head = _head(request, "text_completion")
        for output in answer.outputs:
            for piece in output.pieces:
                yield Event(head | {"choices": [{"index": 0, "text": piece, "finish_reason": None}]}, len(piece))
        yield Event(head | {"choices": [{"index": 0, "text": "", "finish_reason": _FINISH_REASONS[answer.finish]}]})
        yield from _end_of_stream(request, answer, head)


def merge(completions: list[Json]) -> Json:
    """Merge the completions of a batch of prompts into one. Its choices are reversed, as the API promises no order."""
    choices = [each["choices"][0] | {"index": index} for index, each in enumerate(completions)]
    counts = ("prompt_tokens", "completion_tokens", "total_tokens")
    usage = {name: sum(each["usage"][name] for each in completions) for name in counts}
    return completions[0] | {"choices": choices[::-1], "usage": usage}


def _prompts(body: Json) -> list[str]:
    prompts = body["prompt"] if isinstance(body["prompt"], list) else [body["prompt"]]
    if not prompts or not all(isinstance(each, str) for each in prompts):
        raise Refusal("Invalid 'prompt': expected a string or an array of strings.", param="prompt")
    return prompts


def _check_parameters(model: OpenAiModel, body: Json) -> None:
    for name in ("messages", "tools"):
        if body.get(name) == []:
            raise Refusal(f"Invalid '{name}': empty array.", code="empty_array", param=name)
    _check_stream_options(body)
    if not model.is_hosted:
        return

    openai.check_fields(body, _FIELDS)
    effort = body.get("reasoning_effort")
    openai.check_reasoning(model, body, effort, "reasoning_effort")
    if model.can_reason and body.get("max_tokens") is not None:
        raise openai.unsupported("max_tokens", "Use 'max_completion_tokens' instead.")
    for name in ("tool_choice", "parallel_tool_calls"):
        if body.get(name) is not None and not body.get("tools"):
            raise Refusal(f"'{name}' is only allowed when 'tools' are specified.", param=name)
    if body.get("tools") and model.needs_responses_for_tools and model.reasons(effort):
        raise Refusal(
            f"Function tools with reasoning_effort are not supported for {body['model']} in /v1/chat/completions. "
            "To use function tools, use /v1/responses or set reasoning_effort to 'none'.",
            param="reasoning_effort",
        )


def _check_stream_options(body: Json) -> None:
    if body.get("stream_options") and not body.get("stream"):
        raise Refusal("'stream_options' is only allowed when 'stream' is enabled.", param="stream_options")


def _message_parts(model: OpenAiModel, message: Json, position: int) -> list[Part]:
    where = f"messages[{position}]."
    openai.check_fields(message, _MESSAGE_FIELDS, where)
    openai.check_choice(message.get("role"), _ROLES, f"{where}role")
    role = _ROLES[message["role"]]
    calls = message.get("tool_calls")
    if calls == []:
        raise Refusal(f"Invalid '{where}tool_calls': empty array.", code="empty_array", param=f"{where}tool_calls")

    content = message.get("content")
    if isinstance(content, list):
        parts = [_content_part(each, role, position) for each in content]
    elif content is None and calls:
        parts = []
    else:
        parts = [Part(role, "text", openai.required(message, "content", where), position=position)]

    if role == "tool":
        call_id = openai.required(message, "tool_call_id", where)
        return [Part(role, "tool_result", "".join(part.text for part in parts), call_id=call_id, position=position)]
    reasoning = message.get("reasoning_content") or message.get("reasoning")
    if reasoning:
        parts.insert(0, Part(role, "reasoning", reasoning, position=position))
    return parts + [_call_part(model, call, position) for call in calls or ()]


def _content_part(content: Json, role: Role, position: int) -> Part:
    kinds = ("text", "image_url", "input_audio", "file") if role == "user" else ("text", "refusal")
    kind = content["type"]
    openai.check_choice(kind, kinds, f"messages[{position}].content.type")
    if kind == "image_url":
        part = openai.image(content[kind]["url"], role, position)
    elif kind == "file":
        part = openai.document(content[kind], role, position)
    elif kind == "input_audio":
        part = Part(role, "file", content[kind]["data"], position=position)
    else:
        part = Part(role, "text", openai.required(content, kind, f"messages[{position}].content."), position=position)
    return replace(part, is_cache_point="prompt_cache_breakpoint" in content)


def _call_part(model: OpenAiModel, call: Json, position: int) -> Part:
    where = f"messages[{position}].tool_calls."
    call_id = openai.required(call, "id", where)
    if openai.required(call, "type", where) == "custom":
        return Part("assistant", "tool_call", call["custom"]["input"], call_id=call_id, position=position)
    name = openai.required(call["function"], "name", f"{where}function.")
    arguments = openai.required(call["function"], "arguments", f"{where}function.")
    if model.is_hosted:
        openai.check_length(call_id, f"{where}id", _CALL_ID_CHARS_MAX)
        openai.check_name(name, f"{where}function.name", chars_max=128)
    elif arguments and not is_json(arguments):
        # vLLM and SGLang parse them for the model's chat template.
        raise Refusal(f"Invalid '{where}function.arguments': not valid JSON.", param=f"{where}function.arguments")
    return Part("assistant", "tool_call", arguments, name=name, call_id=call_id, position=position)


def _check_pairs(parts: list[Part]) -> None:
    part = unpaired(parts)
    if part is None:
        return
    if part.kind == "tool_result":
        message = "Messages with role 'tool' must be a response to a preceding message with 'tool_calls'."
    else:
        message = (
            "An assistant message with 'tool_calls' must be followed by tool messages responding to each "
            f"'tool_call_id'. The following tool_call_ids did not have response messages: {part.call_id}"
        )
    raise Refusal(message, param=f"messages.[{part.position}].role")


def _is_thinking_deepseek(body: Json) -> bool:
    if not body["model"].startswith("deepseek-"):
        return False
    default = "disabled" if body["model"] == "deepseek-chat" else "enabled"
    return bool((body.get("thinking") or {}).get("type", default) == "enabled")


def _check_reasoning_is_returned(messages: list[Json]) -> None:
    for message in messages:
        if message.get("tool_calls") and message.get("reasoning_content") is None:
            raise Refusal("The `reasoning_content` in the thinking mode must be passed back to the API.")


def _shown(request: ModelRequest, answer: Answer) -> Iterator[Output]:
    """Yield the outputs to send. Empty reasoning is omitted, or sent as "." in DeepSeek's thinking mode."""
    for output in answer.outputs:
        if output.kind != "reasoning" or output.text:
            yield output
        elif _is_thinking_deepseek(request.body):
            yield replace(output, pieces=(".",))


def _text_field(output: Output) -> str:
    return "reasoning_content" if output.kind == "reasoning" else "content"


def _tool_call(output: Output, arguments: str) -> Json:
    return {
        "id": output.id_with("call_"),
        "type": "function",
        "function": {"name": output.name, "arguments": arguments},
    }


def _head(request: ModelRequest, kind: str) -> Json:
    return {"id": new_id("chatcmpl-"), "object": kind, "created": int(time.time()), "model": request.model}


def _end_of_stream(request: ModelRequest, answer: Answer, head: Json) -> Iterator[Event]:
    if (request.body.get("stream_options") or {}).get("include_usage"):
        yield Event(head | {"choices": [], "usage": _usage(answer)})
    yield Event("[DONE]")


def _usage(answer: Answer) -> Json:
    cache = answer.cache
    return {
        "prompt_tokens": answer.input_tokens,
        "completion_tokens": answer.output_tokens,
        "total_tokens": answer.input_tokens + answer.output_tokens,
        "prompt_tokens_details": {"cached_tokens": cache.read_tokens, "cache_write_tokens": cache.written_tokens},
        "completion_tokens_details": {"reasoning_tokens": answer.reasoning_tokens},
    }
