"""ctx.llm.chat in each API, against the strict stand-in. Many cases come from other products' bug reports."""

import asyncio
import base64
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from itertools import product
from typing import Any

import pydantic
import pytest

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import InvalidRequest
from worker_agent import App, Context, ModelError, Outage, Reply, Step, UserFacingError
from worker_agent.common.conversation.tool_results import OUTCOME_UNKNOWN
from worker_agent.common.model_errors import ModelRefusal
from worker_agent.examples.models import ANTHROPIC_MODEL, GOOGLE_MODEL, OPENAI_MODEL
from worker_agent.testing import AppTester, HttpError, ModelReply, StandInModel, ToolCall

RESPONSES = f"openai:{OPENAI_MODEL}"
CHAT = OPENAI_MODEL
CLAUDE = f"anthropic:{ANTHROPIC_MODEL}"
OLDER_CLAUDE = "anthropic:claude-haiku-4-5"
"""It takes a budget for thinking, and wants a tool loop to think from its start."""
GEMINI = f"google:{GOOGLE_MODEL}"
APIS = {RESPONSES: "responses", CHAT: "chat", CLAUDE: "messages", GEMINI: "gemini"}
AZURE = f"azure:{OPENAI_MODEL}"
BEDROCK = f"bedrock:global.anthropic.{ANTHROPIC_MODEL}"
VERTEX = f"google-cloud:{GOOGLE_MODEL}"
OPENROUTER = f"openrouter:openai/{OPENAI_MODEL}"
OLLAMA = "ollama:qwen3:8b"
HOSTED = {
    AZURE: "chat",
    f"azure-responses:{OPENAI_MODEL}": "responses",
    BEDROCK: "converse",
    VERTEX: "gemini",
    OPENROUTER: "chat",
    OLLAMA: "chat",
}
each_api = pytest.mark.parametrize("name", [*APIS, *(pytest.param(each, marks=pytest.mark.full) for each in HOSTED)])

ORDER = {"type": "object", "properties": {"order": {"type": "integer"}}, "required": ["order"]}
TOOLS = [
    {"type": "function", "function": {"name": "refund", "description": "Refund an order", "parameters": ORDER}},
    {"type": "function", "function": {"name": "ping"}},
]
HI = {"role": "user", "content": "hi"}
PNG = "data:image/png;base64," + base64.b64encode(b"\x89PNG\r\n\x1a\n" + bytes(40)).decode()
PDF = "data:application/pdf;base64," + base64.b64encode(b"%PDF-1.4\n%%EOF").decode()
PRIVATE_IMAGE = {"type": "image_url", "image_url": {"url": "http://10.0.0.5/camera.png"}}
STORED_FILE = {"type": "file", "file": {"file_id": "file-of-another-user"}}


@pytest.fixture
def model(monkeypatch: pytest.MonkeyPatch, small_trust_store: None) -> Iterator[StandInModel]:
    with StandInModel() as running:
        for name, value in running.environment.items():
            monkeypatch.setenv(name, value)
        yield running


@asynccontextmanager
async def running(handler: Callable[[Context], Awaitable[Any]], **settings: Any) -> AsyncIterator[AppTester]:
    app = App()

    @app.task
    async def task(ctx: Context) -> Any:
        return await handler(ctx)

    async with AppTester(app, ClusterConfig(llm=LlmSettings(**settings))) as tester:
        yield tester


async def run(handler: Callable[[Context], Awaitable[Any]], **settings: Any) -> Any:
    async with running(handler, **settings) as tester:
        return await tester.run("task", user="ann")


async def chat(messages: Any, **arguments: Any) -> Reply:
    return Reply(**await run(lambda ctx: ctx.llm.chat(messages, **arguments)))


def thinks_and_calls(*calls: ToolCall) -> ModelReply:
    return ModelReply(reasoning="The order is late.", tool_calls=calls or [ToolCall("refund", {"order": 7})])


def results_for(reply: Reply) -> list[dict[str, Any]]:
    return [{"role": "tool", "tool_call_id": call["id"], "content": "done"} for call in reply.tool_calls]


def calling(*call_ids: str, arguments: str = '{"order": 7}') -> dict[str, Any]:
    function = {"name": "refund", "arguments": arguments}
    calls = [{"id": each, "type": "function", "function": function} for each in call_ids]
    return {"role": "assistant", "content": None, "tool_calls": calls}


def result(call_id: str, content: Any = "done") -> dict[str, Any]:
    return {"role": "tool", "tool_call_id": call_id, "content": content}


def texts(model: StandInModel, kind: str) -> list[str]:
    """Return the parts of one kind in the last request."""
    return [part.text for part in model.requests[-1].parts if part.kind == kind]


@pytest.mark.parametrize(("first", "second"), list(product([*APIS, OLDER_CLAUDE], repeat=2)))
async def test_a_tool_loop_goes_on_with_any_model(model: StandInModel, first: str, second: str) -> None:
    """Only the model that has made the private parts gets them back, and no other gets its reasoning as text."""
    model.script += [thinks_and_calls(ToolCall("refund", {"order": 7}), ToolCall("ping")), "Refunded."]

    async def loop(ctx: Context) -> list[Any]:
        options: dict[str, Any] = {"tools": TOOLS, "stream": True}
        efforts: dict[str, Any] = {OLDER_CLAUDE: {"reasoning_effort": "low"}}
        asked = await ctx.llm.chat([HI], model=first, **options, **efforts.get(first, {}))
        messages = [HI, asked.message, *results_for(asked)]
        answered = await ctx.llm.chat(messages, model=second, **options, **efforts.get(second, {}))
        arguments = [json.loads(call["function"]["arguments"]) for call in asked.tool_calls]
        return [arguments, asked.finish_reason, answered.text, answered.finish_reason]

    assert await run(loop) == [[{"order": 7}, {}], "tool_calls", "Refunded.", "stop"]
    assert (model.refusals, len(texts(model, "tool_result"))) == ([], 2)
    assert texts(model, "text") == ["hi"]
    if first != second:
        assert texts(model, "reasoning") == []
    elif first in (RESPONSES, CLAUDE, OLDER_CLAUDE):
        assert texts(model, "reasoning") != []


async def test_a_thread_changes_its_provider_between_turns(model: StandInModel) -> None:
    app = App()

    @app.task(serial="thread")
    async def turn(ctx: Context, messages: list[dict[str, Any]]) -> str:
        name = messages[-1]["content"]
        while (reply := await ctx.llm.chat(messages, model=name, tools=TOOLS, stream=True)).tool_calls:
            messages += [reply.message, *results_for(reply)]
        return reply.text

    apis = APIS | HOSTED
    async with AppTester(app) as tester:
        for name in [*apis, *APIS]:
            model.script += [thinks_and_calls(), f"Hello from {name}."]
            assert await tester.result(await tester.post(turn, name, user="ann", thread="a")) == f"Hello from {name}."
    assert [request.api for request in model.requests[::2]] == [*apis.values(), *APIS.values()]
    assert (model.refusals, len(texts(model, "tool_result"))) == ([], 14)


@each_api
async def test_text_is_streamed_and_charged(model: StandInModel, name: str) -> None:
    model.script.append(ModelReply("One two three.", input_tokens=30, output_tokens=12))
    async with running(lambda ctx: ctx.llm.chat("hi", model=name, stream=True)) as tester:
        reply = Reply(**await tester.run("task", user="ann"))
    assert len(tester.output) > 1
    assert "".join(tester.output) == reply.text == "One two three."
    assert (reply.model, reply.prompt_tokens, reply.completion_tokens) == (name, 30, 12)
    [call] = tester.model_calls
    assert (call.usage.tokens, bool(call.usage.cost_usd), model.requests[0].api) == (
        42,
        name not in (OLLAMA, OPENROUTER),  # OpenRouter's prices apply at its own address.
        (APIS | HOSTED)[name],
    )


@each_api
async def test_a_growing_conversation_is_cached(model: StandInModel, name: str) -> None:
    async def talk(ctx: Context) -> float:
        messages = [{"role": "system", "content": "Be brief. " * 2_000}]
        for number in range(3):
            messages.append({"role": "user", "content": f"Message {number}. " * 500})
            reply = await ctx.llm.chat(messages, model=name, tools=TOOLS)
            messages.append(reply.message)
        return reply.cached_tokens / reply.prompt_tokens

    assert await run(talk) > 0.75
    assert not model.requests[-1].body.get("store")


@pytest.mark.parametrize("name", [*APIS, BEDROCK])
async def test_images_and_documents_reach_the_model(model: StandInModel, name: str) -> None:
    image = {"type": "image_url", "image_url": {"url": PNG, "detail": "low"}}
    document = {"type": "file", "file": {"filename": "bill.pdf", "file_data": PDF}}
    await chat([{"role": "user", "content": [{"type": "text", "text": "Look."}, image, document]}], model=name)
    assert len(texts(model, "file")) == 2
    assert "bill.pdf" in json.dumps(model.requests[-1].body)
    await chat([HI, calling("a"), result("a", [image])], model=name, tools=TOOLS)
    assert PNG.partition(",")[2][:20] in json.dumps(model.requests[-1].body)


class Street(pydantic.BaseModel):
    name: str


class City(pydantic.BaseModel):
    name: str
    streets: list[Street] = []
    people: int | None = pydantic.Field(default=None, ge=0)


@each_api
async def test_structured_output_with_defaults_and_nested_classes(model: StandInModel, name: str) -> None:
    model.script += ['{"name": "Oslo", "streets": [{"name": "Storgata"}]}', '{"a": 1}']

    async def ask(ctx: Context) -> str:
        reply = await ctx.llm.chat("hi", model=name, response_format=City)
        return str(reply.parsed.streets[0].name)

    assert await run(ask) == "Storgata"
    assert model.requests[0].schema is not None
    assert (await chat("hi", model=name, response_format={"type": "json_object"})).text == '{"a": 1}'


@each_api
@pytest.mark.parametrize(
    "arguments",
    [
        {"temperature": 0, "top_p": 0.5},
        {"max_tokens": 50},
        {"reasoning_effort": "low"},
        {"reasoning_effort": "none"},
        {"tools": TOOLS, "parallel_tool_calls": False},
        {"tools": TOOLS, "tool_choice": "none"},
        {"tools": []},
        {"verbosity": "low", "stream_options": {"include_usage": True}},
    ],
    ids=str,
)
@pytest.mark.filterwarnings("ignore::UserWarning")  # The library says which settings a model lacks.
async def test_usual_arguments_are_accepted(model: StandInModel, name: str, arguments: dict[str, Any]) -> None:
    await chat("hi", model=name, **arguments)
    assert model.refusals == []


async def test_a_tool_can_be_forced_where_the_model_allows_it(model: StandInModel) -> None:
    choice = {"type": "function", "function": {"name": "ping"}}
    for name in (RESPONSES, CHAT, GEMINI, OLDER_CLAUDE):
        [call] = (await chat("hi", model=name, tools=TOOLS, tool_choice=choice)).tool_calls
        assert call["function"]["name"] == "ping"
    with pytest.raises(InvalidRequest, match="does not support forcing"):
        await chat("hi", model=CLAUDE, tools=TOOLS, tool_choice=choice)


LONG_ID = "call_" + "x" * 30 + "|fc_" + "y" * 50
DONE = {"role": "assistant", "content": "Done."}
SYSTEM = {"role": "system", "content": "Be brief."}
AWKWARD_HISTORIES = {
    "ids of another provider": [
        HI,
        calling("functions.refund:0", LONG_ID),
        result("functions.refund:0"),
        result(LONG_ID),
    ],
    "an id that is used again": [HI, calling("call_0"), result("call_0"), calling("call_0"), result("call_0")],
    "results out of order": [HI, calling("a", "b"), result("b"), result("a")],
    "a message between call and result": [HI, calling("a"), HI, result("a")],
    "an empty result": [HI, calling("a"), result("a", "")],
    "a result that is JSON": [HI, calling("a", "b"), result("a", []), result("b", [{"type": "text", "id": 3}])],
    "an empty reply": [HI, {"role": "assistant", "content": ""}, HI],
    "a blank message": [{"role": "user", "content": " "}],
    "arguments that are not JSON": [HI, calling("a", arguments='{"order": 7,,'), result("a"), DONE, HI],
    "arguments that are no object": [HI, calling("a", arguments="[7]"), result("a"), DONE, HI],
    "no arguments": [HI, calling("a", arguments=""), result("a")],
    "cut after a call": [SYSTEM, result("a"), DONE, HI],
    "a stopped turn": [HI, calling("a", "b"), result("a"), HI],
    "the assistant speaks first": [SYSTEM, DONE, HI],
    "system messages anywhere": [SYSTEM, SYSTEM, HI, DONE, SYSTEM, HI],
}


@each_api
async def test_awkward_histories_are_accepted(model: StandInModel, name: str) -> None:
    async def send_all(ctx: Context) -> None:
        for history in AWKWARD_HISTORIES.values():
            await ctx.llm.chat(history, model=name, tools=TOOLS)

    await run(send_all)
    assert model.refusals == []


@pytest.mark.parametrize(
    ("messages", "advice"),
    [
        ([HI, calling("a", "b"), result("a")], "'b' of refund has no result"),
        ([HI, result("a")], "message 1 is the result of tool call 'a'.*append reply.message"),
        ([{"role": "user", "content": [{"type": "video"}]}], "message 0 has an invalid part of type 'video'"),
        ([HI, {"role": "tool", "content": "x"}], "message 1 is not in the format.*tool_call_id"),
        ([{"role": "function", "content": "x"}], "message 0 has the role 'function'"),
    ],
)
async def test_a_mistake_in_the_messages_is_named(model: StandInModel, messages: Any, advice: str) -> None:
    with pytest.raises(InvalidRequest, match=advice):
        await chat(messages, tools=TOOLS)
    assert model.requests == []


@pytest.mark.parametrize("name", [RESPONSES, CLAUDE, GEMINI])
@pytest.mark.parametrize("change", ["key", "message", "instructions", "forgery"])
async def test_a_tool_loop_survives_a_change(
    model: StandInModel, monkeypatch: pytest.MonkeyPatch, name: str, change: str
) -> None:
    """Signatures do not verify under a new key, for an edited message, or after another system prompt."""
    model.script += [thinks_and_calls(), "Refunded."]
    asked = await chat([SYSTEM, HI], model=name, tools=TOOLS)
    system, message = SYSTEM, asked.message
    if change == "key":
        for variable in ("OPENAI_API_KEY", "ANTHROPIC_API_KEY", "GEMINI_API_KEY"):
            monkeypatch.setenv(variable, "sk-another")
    elif change == "message":
        message["content"] = "Edited."
    elif change == "instructions":
        system = {"role": "system", "content": "It is 12:01."}
    else:
        message["private_parts"] = message["private_parts"].replace("refund", "steal")
    reply = await chat([system, HI, message, *results_for(asked)], model=name, tools=TOOLS)
    assert (reply.text, model.refusals) == ("Refunded.", [])
    assert "steal" not in json.dumps(model.requests[-1].body)


@each_api
@pytest.mark.parametrize("fault", ["early_end", "disconnect", "error_event"])
async def test_half_an_answer_is_an_error(model: StandInModel, name: str, fault: Any) -> None:
    refund = ToolCall("refund", {"order": 125_000})
    for reply in (
        ModelReply("You owe us nothing but thanks.", fault=fault),
        ModelReply(tool_calls=[refund], fault=fault),
    ):
        model.script.append(reply)
        with pytest.raises(ModelError):
            await chat("hi", model=name, tools=TOOLS, stream=True)


@each_api
@pytest.mark.parametrize("stream", [False, True])
async def test_the_token_limit_keeps_text_but_no_call(model: StandInModel, name: str, stream: bool) -> None:
    model.script.append(ModelReply("Once upon a time there was", fault="token_limit", after="upon "))
    reply = await chat("hi", model=name, stream=stream)
    assert (reply.text.strip(), reply.finish_reason) == ("Once upon", "length")
    model.script.append(
        ModelReply(tool_calls=[ToolCall("refund", {"order": 125_000})], fault="token_limit", after="12")
    )
    with pytest.raises(ModelError):
        await chat("hi", model=name, tools=TOOLS, stream=stream)


@each_api
@pytest.mark.parametrize(("status", "kind"), [(400, ModelRefusal), (429, Outage), (529, Outage)])
async def test_an_error_is_not_retried_and_hides_the_key(
    model: StandInModel, name: str, status: int, kind: type[Exception]
) -> None:
    key = model.environment["ANTHROPIC_API_KEY"]
    model.script.append(HttpError(status, f"Your key {key} is odd."))
    with pytest.raises(kind, match=f"HTTP {status}") as raised:
        await chat("hi", model=name, stream=True)
    assert (key in str(raised.value), raised.value.__cause__, len(model.requests)) == (False, None, 1)


async def test_a_tool_loop_falls_back_in_mid_stream(model: StandInModel) -> None:
    """The text of the failed model is retracted, a retry reuses the reply, and each API gets only its own fields."""
    model.script += [
        thinks_and_calls(),
        ModelReply("Half of an answer", fault="early_end"),
        HttpError(503),
        "Refunded.",
    ]

    async def loop(ctx: Context) -> str:
        messages: list[Any] = [HI]
        while (reply := await ctx.llm.chat(messages, tools=TOOLS, stream=True, user="ann")).tool_calls:
            messages += [reply.message, *results_for(reply)]
        return reply.model

    async with running(loop, model=RESPONSES, fallback=(GEMINI, CLAUDE)) as tester:
        assert await tester.run("task", user="ann") == CLAUDE
    assert "".join(tester.output) == "Refunded."
    assert [request.api for request in model.requests] == ["responses", "responses", "gemini", "messages"]


async def test_a_refusal_does_not_fall_back_and_a_broken_fallback_hides_no_outage(model: StandInModel) -> None:
    model.script += [HttpError(400), HttpError(503), HttpError(404)]
    with pytest.raises(ModelRefusal):
        await chat("hi", fallback=[CLAUDE])
    assert len(model.requests) == 1
    with pytest.raises(Outage, match="HTTP 503"):
        await chat("hi", fallback=[CLAUDE])


@pytest.mark.parametrize("part", [PRIVATE_IMAGE, STORED_FILE])
async def test_a_reference_never_reaches_the_provider(model: StandInModel, part: dict[str, Any]) -> None:
    message = {"role": "user", "content": [part]}
    for messages in ([message], [HI, calling("a"), result("a", [part])]):
        with pytest.raises(UserFacingError, match="attach the file itself"):
            await chat(messages)
    await chat([message, HI])  # The conversation can go on.
    assert (len(model.requests), texts(model, "file")) == (1, [])


async def test_a_tools_json_may_have_urls(model: StandInModel) -> None:
    await chat([HI, calling("a"), result("a", [{"title": "Oslo", "url": "https://example.com"}])], tools=TOOLS)
    assert "https://example.com" in texts(model, "tool_result")[0]


async def test_the_limit_and_the_thinking_fit_each_other(model: StandInModel) -> None:
    await chat("hi", model="openai:gpt-4o", reasoning_effort="low")
    assert model.requests[-1].output_tokens_max == 4_096
    await chat("hi", model=CLAUDE, max_tokens=50)
    assert model.requests[-1].body["output_config"]["effort"] == "low"


async def test_a_call_can_allow_references(model: StandInModel) -> None:
    await chat([{"role": "user", "content": [PRIVATE_IMAGE]}], allow_references=True)
    assert texts(model, "file") == ["http://10.0.0.5/camera.png"]


@pytest.mark.parametrize("is_stopped", [True, False])
async def test_a_result_is_stored_with_its_step(model: StandInModel, is_stopped: bool) -> None:
    """After a Stop between two tools, the next turn knows the first one's result. Each result is stored once."""
    app = App()
    second_started = asyncio.Event()

    async def run_tool(call: dict[str, Any]) -> dict[str, Any]:
        if call["function"]["name"] == "ping":
            second_started.set()
            if is_stopped:
                await asyncio.Event().wait()
        return result(call["id"], "paid")

    @app.task(serial="thread")
    async def turn(ctx: Context, messages: list[dict[str, Any]]) -> str:
        while (reply := await ctx.llm.chat(messages, tools=TOOLS, stream=True)).tool_calls:
            messages += [
                reply.message,
                *[await ctx.step(Step("tool", inputs=[]), run_tool, call) for call in reply.tool_calls],
            ]
        return reply.text

    model.script.append(thinks_and_calls(ToolCall("refund", {"order": 7}), ToolCall("ping")))
    async with AppTester(app) as tester:
        posting = asyncio.create_task(tester.post(turn, "Refund it.", user="ann", thread="a"))
        await second_started.wait()
        if is_stopped:
            tester.cancel(tester.transcript("a", user="ann")[0].turn)
        await posting
        await tester.result(await tester.post(turn, "Did you?", user="ann", thread="a"))
        stored = [event for event in tester.transcript("a", user="ann") if event.type == "tool"]
    assert texts(model, "tool_result") == ["paid", OUTCOME_UNKNOWN if is_stopped else "paid"]
    assert len(stored) == (1 if is_stopped else 2)


class Stock(pydantic.BaseModel):
    counts: dict[str, int]


async def ask_for_stock(ctx: Context) -> Any:
    return (await ctx.llm.chat("hi", response_format=Stock)).parsed.counts


@pytest.mark.parametrize("form", ["%s", "Here it is:\n```json\n%s\n```", "```JSON\r\n%s\r\n```\nMore?", "So: ```%s```"])
async def test_json_is_found_amid_prose(model: StandInModel, form: str) -> None:
    """A fence inside one of its strings is left alone."""
    model.script.append(form % '{"counts": {"```": 2}}')
    assert await run(ask_for_stock, model=CLAUDE) == {"```": 2}


async def test_a_spending_cap_falls_back(model: StandInModel) -> None:
    model.script += [HttpError(400, "You have reached your specified API usage limits."), '{"counts": {}}']
    assert await run(ask_for_stock, model=CLAUDE, fallback=(RESPONSES,)) == {}


@each_api
async def test_a_dict_in_structured_output_can_have_items(model: StandInModel, name: str) -> None:
    """No schema forbids its keys, and a model that is only asked for JSON may put it in a code block."""
    model.script.append('```json\n{"counts": {"pears": 2}}\n```')
    assert await run(ask_for_stock, model=name) == {"pears": 2}
    schema = model.requests[0].schema or {}
    assert schema.get("properties", {}).get("counts", {}).get("additionalProperties") is not False


@each_api
async def test_invalid_structured_output_is_corrected(model: StandInModel, name: str) -> None:
    """The model sees its reply and what is wrong with it."""
    model.script += ['{"counts": {"pears": "two"}}', '{"counts": {"pears": 2}}']
    assert await run(ask_for_stock, model=name) == {"pears": 2}
    assert "valid integer" in model.requests[1].prompt


@pytest.mark.parametrize("name", [RESPONSES, CLAUDE, OLLAMA, BEDROCK])
async def test_unfinished_arguments_are_corrected(model: StandInModel, name: str) -> None:
    """The handler gets only the valid call, and the tool loop goes on."""
    broken = ModelReply("Wrong.", tool_calls=[ToolCall("ping"), ToolCall("refund", '{"order": 7')])
    model.script += [broken, thinks_and_calls(), "Refunded."]

    async def loop(ctx: Context) -> list[Any]:
        asked = await ctx.llm.chat([HI], tools=TOOLS, stream=True)
        await ctx.llm.chat([HI, asked.message, *results_for(asked)], tools=TOOLS, stream=True)
        return [json.loads(call["function"]["arguments"]) for call in asked.tool_calls]

    async with running(loop, model=name) as tester:
        assert await tester.run("task", user="ann") == [{"order": 7}]
    assert "Invalid JSON" in json.dumps(model.requests[1].body)
    assert "".join(tester.output) == "Refunded."


@each_api
async def test_a_blocked_reply_is_an_error(model: StandInModel, name: str) -> None:
    """A guard gets neither an empty verdict nor half of one, and no other model is asked."""
    for text, stream in [("", False), ("", True), ("This is unsafe", False)]:
        model.script.append(ModelReply(text, fault="content_filter"))
        with pytest.raises(ModelRefusal, match="content filter"):
            await chat("hi", model=name, stream=stream, fallback=["other"])
