"""The stand-in model refuses what the providers refuse, and caches as they do."""

from __future__ import annotations

from datetime import date
from typing import Any, Literal

import pytest
from pydantic import BaseModel, Field

from worker_agent.testing import ModelReply, ModelRequest, ToolCall
from worker_agent.testing.stand_in.answer import generate
from worker_agent.testing.stand_in.apis.base import Api, Received
from worker_agent.testing.stand_in.apis.chat import ChatApi
from worker_agent.testing.stand_in.apis.gemini import GeminiApi
from worker_agent.testing.stand_in.apis.messages import MessagesApi
from worker_agent.testing.stand_in.apis.responses import ResponsesApi
from worker_agent.testing.stand_in.cache import PrefixCache
from worker_agent.testing.stand_in.request import Json, Refusal
from worker_agent.testing.stand_in.schemas import example

HI = {"role": "user", "content": "hi"}
OBJECT = {"type": "object", "properties": {"city": {"type": "string"}}}
CALLING = ModelReply(tool_calls=[ToolCall("look", {"city": "Oslo"}, id="c1")], reasoning="Hm.")
MARKER = {"cache_control": {"type": "ephemeral"}}


class Provider:
    """An API without its server."""

    def __init__(self, api: Api, path: str = "", **defaults: Any) -> None:
        self._api = api
        self._path = path
        self._defaults = defaults
        self._cache = PrefixCache()

    def parse(self, key: str = "key", **body: Any) -> ModelRequest:
        headers = {"anthropic-version": "2023-06-01", "anthropic-beta": "thinking-binding-controls-2026-08-01"}
        return self._api.parse(Received(path=self._path, headers=headers, body=self._defaults | body, api_key=key))

    def ask(self, reply: ModelReply = CALLING, **body: Any) -> Json:
        request = self.parse(**body)
        return self._api.render(request, generate(request, reply, self._api.use_cache(self._cache, request)))

    def refuses(self, message: str, **body: Any) -> None:
        with pytest.raises(Refusal, match=message):
            self.parse(**body)


def chat() -> Provider:
    return Provider(ChatApi(), model="gpt-5.6-sol", messages=[HI])


def responses() -> Provider:
    return Provider(ResponsesApi(), model="gpt-5.6-sol", input=[HI], store=False)


def claude() -> Provider:
    return Provider(MessagesApi(), model="claude-sonnet-5-6", max_tokens=4_000, messages=[HI])


def gemini(model: str = "gemini-3.8-flash") -> Provider:
    return Provider(GeminiApi(), f"/v1beta/models/{model}:generateContent", contents=[{"parts": [{"text": "hi"}]}])


def chat_call(arguments: str = "{}", call_id: str = "c1") -> Json:
    call = {"id": call_id, "type": "function", "function": {"name": "look", "arguments": arguments}}
    return {"role": "assistant", "tool_calls": [call]}


def chat_tool(name: str = "look", **function: Any) -> list[Json]:
    return [{"type": "function", "function": {"name": name, "parameters": OBJECT, **function}}]


def user(*blocks: Json) -> Json:
    return {"role": "user", "content": list(blocks)}


def claude_call(**block: Any) -> Json:
    return {"role": "assistant", "content": [{"type": "tool_use", "id": "c1", "name": "look", "input": {}, **block}]}


CHAT_RESULT = {"role": "tool", "tool_call_id": "c1", "content": "rain"}
RESPONSES_CALL = {"type": "function_call", "call_id": "c1", "name": "look", "arguments": "{}"}
RESPONSES_RESULT = {"type": "function_call_output", "call_id": "c1", "output": "rain"}
CLAUDE_RESULT = {"type": "tool_result", "tool_use_id": "c1", "content": "rain"}
TEXT = {"type": "text", "text": "hi"}
GEMINI_HI = {"role": "user", "parts": [{"text": "hi"}]}
GEMINI_CALL = {"role": "model", "parts": [{"functionCall": {"name": "look", "args": {}}}]}
GEMINI_RESULT = {"role": "user", "parts": [{"functionResponse": {"name": "look", "response": {"is": "rain"}}}]}
BUDGET = {"model": "claude-haiku-4-5", "thinking": {"type": "enabled", "budget_tokens": 1_024}}


@pytest.mark.parametrize(
    ("message", "body"),
    [
        ("Function tools with reasoning_effort", {"tools": chat_tool()}),
        ("Function tools with reasoning_effort", {"tools": chat_tool(), "model": "gpt-5.4", "reasoning_effort": "low"}),
        ("Use 'max_completion_tokens'", {"max_tokens": 9}),
        ("'temperature' is not supported", {"temperature": 0}),
        ("'reasoning_effort' is not supported", {"model": "gpt-4.1", "reasoning_effort": "low"}),
        ("Unknown parameter: 'thinking'", {"thinking": {"type": "adaptive"}}),
        ("Unknown parameter: 'messages.0..private'", {"messages": [HI | {"private": 1}]}),
        ("only allowed when 'stream'", {"stream_options": {"include_usage": True}}),
        ("only allowed when 'tools'", {"tool_choice": "auto"}),
        ("does not match pattern", {"model": "qwen3", "tools": chat_tool("a.b")}),
        ("'additionalProperties' is required", {"model": "gpt-4.1", "tools": chat_tool(strict=True)}),
        ("the word 'json'", {"response_format": {"type": "json_object"}}),
        ("must be followed by tool messages", {"messages": [HI, chat_call(), HI, CHAT_RESULT]}),
        ("must be a response to", {"messages": [HI, CHAT_RESULT]}),
        ("string too long", {"messages": [HI, chat_call(call_id="c" * 41)]}),
        ("not valid JSON", {"model": "qwen3", "messages": [HI, chat_call('{"a": 1'), CHAT_RESULT]}),
        ("reasoning_content", {"model": "deepseek-reasoner", "messages": [HI, chat_call(), CHAT_RESULT]}),
        ("data URL", {"messages": [user({"type": "image_url", "image_url": {"url": "data:image/png;base64,?"}})]}),
    ],
)
def test_chat_completions_refuses(message: str, body: Json) -> None:
    chat().refuses(message, **body)


@pytest.mark.parametrize(
    "body",
    [
        {"tools": chat_tool(), "reasoning_effort": "none", "temperature": 0},
        {"tools": chat_tool(), "model": "gpt-5.4"},
        {"tools": chat_tool(), "model": "gpt-5.2", "reasoning_effort": "high"},
        {"model": "qwen3", "top_k": 3, "max_tokens": 9},
        {"messages": [HI, chat_call('{"a": 1'), CHAT_RESULT]},
    ],
)
def test_chat_completions_accepts(body: Json) -> None:
    chat().parse(**body)


@pytest.mark.parametrize(
    ("message", "body"),
    [
        ("Unknown parameter: 'max_tokens'", {"max_tokens": 99}),
        ("below minimum", {"max_output_tokens": 15}),
        ("Missing required parameter: 'tools.0..name'", {"tools": chat_tool()}),
        ("Invalid value: 'text'", {"input": [user(TEXT)]}),
        ("No tool output found", {"input": [HI, RESPONSES_CALL]}),
        ("No tool call found", {"input": [HI, RESPONSES_RESULT]}),
        ("begins with 'fc'", {"input": [HI, RESPONSES_CALL | {"id": "call_1"}, RESPONSES_RESULT]}),
        ("not found", {"previous_response_id": "resp_1"}),
    ],
)
def test_responses_refuses(message: str, body: Json) -> None:
    responses().refuses(message, **body)


def test_a_reasoning_item_needs_its_key_and_its_following_item() -> None:
    api = responses()
    reasoning, call = api.ask(include=["reasoning.encrypted_content"])["output"]
    api.parse(input=[HI, reasoning, call, RESPONSES_RESULT])
    api.parse(input=[HI, RESPONSES_CALL, RESPONSES_RESULT])

    api.refuses("could not be verified", input=[HI, reasoning, call, RESPONSES_RESULT], key="other")
    api.refuses("required following item", input=[HI, reasoning, HI])
    api.refuses("required following item", input=[HI, reasoning, call | {"id": None}, RESPONSES_RESULT])
    api.refuses("not persisted", input=[HI, reasoning | {"encrypted_content": None}, call, RESPONSES_RESULT])
    api.refuses("not persisted", input=[HI, {"type": "item_reference", "id": call["id"]}])


def test_a_stored_call_needs_its_reasoning_item() -> None:
    api = responses()
    reasoning, call = api.ask(store=True)["output"]
    api.parse(input=[HI, reasoning, {"type": "item_reference", "id": call["id"]}, RESPONSES_RESULT])
    api.refuses("required 'reasoning' item", input=[HI, call, RESPONSES_RESULT])


@pytest.mark.parametrize(
    ("message", "body"),
    [
        ("reasoning_effort: Extra inputs", {"reasoning_effort": "low"}),
        ('Unexpected role "system"', {"messages": [{"role": "system", "content": "Be brief."}, HI]}),
        ("must be non-empty", {"messages": [user(TEXT | {"text": ""})]}),
        ("non-empty content", {"messages": [HI, {"role": "assistant", "content": ""}, HI]}),
        ("valid dictionary", {"messages": [HI, claude_call(input="{}"), user(CLAUDE_RESULT)]}),
        ("should match pattern", {"messages": [HI, claude_call(id="functions.look:0")]}),
        ("without `tool_result`", {"messages": [HI, claude_call(), user(TEXT, CLAUDE_RESULT)]}),
        ("unexpected `tool_use_id`", {"messages": [user(CLAUDE_RESULT)]}),
        ("Found 5", {"messages": [user(*[TEXT | MARKER] * 4, TEXT)], **MARKER}),
        ("prefill", {"messages": [HI, {"role": "assistant", "content": "Well,"}]}),
        ("deprecated", {"temperature": 0}),
        ("not supported for this model", {"tool_choice": {"type": "any"}}),
        ("thinking.type.adaptive", {"thinking": BUDGET["thinking"]}),
        ("must be greater than", BUDGET | {"max_tokens": 1_024}),
        ("must start with a thinking block", BUDGET | {"messages": [HI, claude_call(), user(CLAUDE_RESULT)]}),
        ("additionalProperties", {"output_config": {"format": {"type": "json_schema", "schema": OBJECT}}}),
    ],
)
def test_anthropic_refuses(message: str, body: Json) -> None:
    claude().refuses(message, **body)


def test_claudes_thinking_is_bound_to_its_text_its_key_and_the_prompt_before_it() -> None:
    api = claude()
    thinking, call = api.ask()["content"]
    loop = [{"role": "assistant", "content": [thinking, call]}, user(CLAUDE_RESULT)]
    api.parse(messages=[user(TEXT | MARKER), *loop])

    edited = {"role": "assistant", "content": [thinking | {"thinking": "Aha."}, call]}
    api.refuses("Invalid `signature`", messages=[HI, edited, user(CLAUDE_RESULT)])
    api.refuses("Invalid `signature`", messages=[HI, *loop], key="other")
    api.refuses("different conversation", messages=[HI, *loop], system="Be brief.")
    api.refuses("different conversation", messages=[HI, *loop], tools=[{"name": "look", "input_schema": OBJECT}])
    api.refuses("different conversation", messages=[HI | {"content": "hello"}, *loop])
    dropping = {"type": "adaptive", "block_binding": {"prefix_mismatch_behavior": "drop_block"}}
    api.parse(messages=[HI, *loop], system="Be brief.", thinking=dropping)


@pytest.mark.parametrize(
    ("message", "body"),
    [
        ('Unknown name "messages"', {"messages": [HI]}),
        ("valid role", {"contents": [GEMINI_HI | {"role": "assistant"}]}),
        ("must not be empty", {"contents": [GEMINI_HI | {"parts": []}]}),
        ("number of function response parts", {"contents": [GEMINI_HI, GEMINI_CALL, GEMINI_HI]}),
        ("immediately after a function call", {"contents": [GEMINI_HI, GEMINI_RESULT]}),
        ("additionalProperties", {"generation_config": {"response_schema": OBJECT | {"additionalProperties": False}}}),
    ],
)
def test_gemini_refuses(message: str, body: Json) -> None:
    gemini().refuses(message, **body)


def test_gemini_3_needs_the_signature_of_a_call_in_the_current_turn() -> None:
    api = gemini()
    signed = [GEMINI_HI, api.ask()["candidates"][0]["content"], GEMINI_RESULT]
    unsigned = [GEMINI_HI, GEMINI_CALL, GEMINI_RESULT]
    api.parse(contents=signed)
    api.parse(contents=[*unsigned, GEMINI_HI])
    gemini("gemini-2.5-flash").parse(contents=unsigned)
    api.refuses("missing a `thought_signature`", contents=unsigned)
    api.refuses("Corrupted", contents=signed, key="other")


def test_openai_caches_a_long_prefix_for_one_key() -> None:
    api = responses()

    def cache_use(instructions: str, **body: Any) -> tuple[int, int]:
        details = api.ask(instructions=instructions, **body)["usage"]["input_tokens_details"]
        return details["cached_tokens"], details["cache_write_tokens"]

    long = "word " * 1_000
    assert cache_use("short") == cache_use("short") == (0, 0)
    assert cache_use(long) == (0, 1_152)
    assert cache_use(long, input="more " * 100) == (1_152, 128)
    assert cache_use(f"Today: {long}") == (0, 1_152)
    assert cache_use(long, key="other") == (0, 1_152)


def test_anthropic_caches_only_up_to_a_marker() -> None:
    api = claude()

    def cache_use(**body: Any) -> tuple[int, int, int]:
        usage = api.ask(**body)["usage"]
        return usage["cache_read_input_tokens"], usage["cache_creation_input_tokens"], usage["input_tokens"]

    long = {"type": "text", "text": "word " * 1_000}
    assert cache_use(system=[long]) == cache_use(system=[long]) == (0, 0, 1_254)
    assert cache_use(system=[long | MARKER]) == (0, 1_252, 2)
    assert cache_use(system=[long], **MARKER) == (1_252, 2, 0)
    assert cache_use(system=[long]) == (0, 0, 1_254)


def test_gemini_caches_a_longer_prefix() -> None:
    api = gemini()
    prompts = ["word " * words for words in (1_000, 1_000, 4_000, 4_000)]
    usages = [api.ask(contents=[{"parts": [{"text": prompt}]}])["usageMetadata"] for prompt in prompts]
    assert [usage["cachedContentTokenCount"] for usage in usages] == [0, 0, 0, 4_992]


class Trip(BaseModel):
    start: date
    nights: int = Field(gt=2)
    share: float = Field(gt=0, lt=1)
    code: str = Field(min_length=3, max_length=3)
    kind: Literal["work", "holiday"]
    place: tuple[float, str]
    stops: list[str] = Field(min_length=2)
    prices: dict[str, int]
    then: Trip | None
    detours: list[Trip]


def test_a_made_up_value_fits_its_schema() -> None:
    Trip.model_validate(example(Trip.model_json_schema()))
