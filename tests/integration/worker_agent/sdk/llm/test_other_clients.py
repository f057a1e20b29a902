"""The openai and anthropic clients, and frameworks built on them, are metered like ctx.llm."""

import asyncio
import base64
import gzip
import json
import struct
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import anthropic
import httpx
import openai
import pytest
from aiohttp import web

from coordinator.common.model.errors import InvalidRequest
from tests.integration.worker_agent.sdk.llm.conftest import Tasks
from tests.support.servers.llm import HI, STREAM, TOKENS, USAGE, HeldStream, Provider, failure, sse, stream_of
from worker_agent import Step, Throttled, current_context
from worker_agent.base import metrics

CHAT: dict[str, Any] = {"model": "gpt-5.2", "messages": [HI]}
CLAUDE: dict[str, Any] = {"model": "claude-haiku-4-5", "messages": [HI], "max_tokens": 50}
WORD = {"choices": [{"index": 0, "delta": {"content": "word" * 100}, "finish_reason": "stop"}]}
CLAUDE_USAGE = {"input_tokens": 10, "cache_read_input_tokens": 15, "cache_creation_input_tokens": 5, "output_tokens": 1}
MESSAGE = {"type": "message", "role": "assistant", "content": [], "usage": CLAUDE_USAGE}
RESPONSE = {
    "status": "completed",
    "output": [{"type": "message", "content": [{"type": "output_text", "text": "HI"}]}],
    "usage": {"input_tokens": 30, "output_tokens": 12},
}


@pytest.fixture
async def client(provider: Provider) -> AsyncIterator[openai.AsyncOpenAI]:
    async with openai.AsyncOpenAI(base_url=provider.url) as shared:
        yield shared


@pytest.fixture
def blocking(provider: Provider) -> Iterator[openai.OpenAI]:
    with openai.OpenAI(base_url=provider.url) as shared:
        yield shared


@pytest.fixture
async def claude(provider: Provider) -> AsyncIterator[anthropic.AsyncAnthropic]:
    async with anthropic.AsyncAnthropic(base_url=provider.url.removesuffix("/v1"), api_key="sk-own") as shared:
        yield shared


async def drain(call: Any) -> list[Any]:
    return [each async for each in await call]


def recorded(name: str) -> float:
    return sum(total for _, metric, total, _ in metrics.drain() if metric == name)


async def test_shared_clients_charge_each_user(
    tasks: Tasks, client: openai.AsyncOpenAI, blocking: openai.OpenAI
) -> None:
    calls: list[Callable[[], Any]] = [
        lambda: client.chat.completions.create(**CHAT),
        lambda: drain(client.chat.completions.create(**CHAT, **STREAM)),
        lambda: blocking.chat.completions.create(**CHAT),
        lambda: list(blocking.chat.completions.create(**CHAT, **STREAM)),
    ]
    metrics.drain()
    await asyncio.gather(*(tasks.call(call, f"user{n}") for n in range(4) for call in calls[: n + 1]))
    assert tasks.tokens_used == {f"user{n}": (n + 1) * TOKENS for n in range(4)}
    assert {(call.reply, call.usage.cost_usd) for call in tasks.model_calls} == {("HI", (30 * 1.75 + 12 * 14) / 1e6)}
    assert recorded("gpt_tokens_per_min") == 10 * TOKENS


async def test_a_replayed_step_is_free(tasks: Tasks, client: openai.AsyncOpenAI) -> None:
    async def call() -> None:
        await client.chat.completions.create(**CHAT)

    for _ in range(2):
        await tasks.call_and_crash(lambda: current_context().step(Step("call", inputs=[]), call))
    assert tasks.tokens_used["ann"] == TOKENS


async def test_anthropic_messages(tasks: Tasks, provider: Provider, claude: anthropic.AsyncAnthropic) -> None:
    text = {"type": "text", "text": "HI"}
    events = partial(
        stream_of,
        {"type": "message_start", "message": MESSAGE},
        {"type": "content_block_start", "index": 0, "content_block": text | {"text": ""}},
        {"type": "content_block_delta", "index": 0, "delta": text | {"type": "text_delta"}},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 12}},
        {"type": "message_stop"},
    )
    whole = MESSAGE | {"content": [text], "usage": CLAUDE_USAGE | {"output_tokens": 12}}
    provider.script += [web.json_response(whole), events(), events()]
    await tasks.call(lambda: claude.messages.create(**CLAUDE))
    await tasks.call(lambda: drain(claude.messages.create(**CLAUDE, stream=True)))
    with anthropic.Anthropic(base_url=claude.base_url, api_key="sk-own") as blocking:
        await tasks.call(lambda: list(blocking.messages.create(**CLAUDE, stream=True)))
    cost_usd: Any = pytest.approx((10 + 15 * 0.1 + 5 * 1.25 + 12 * 5) / 1e6)
    assert [(each.reply, each.usage.tokens, each.usage.cost_usd) for each in tasks.model_calls] == 3 * [
        ("HI", 42, cost_usd)
    ]


async def test_models_in_clouds(tasks: Tasks, provider: Provider) -> None:
    def aws_message(event: object) -> bytes:
        payload = json.dumps({"bytes": base64.b64encode(json.dumps(event).encode()).decode()}).encode()
        return struct.pack(">III", len(payload) + 20, 4, 0) + b"head" + payload + bytes(4)

    end = {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 12}}
    events: list[Any] = [{"type": "message_start", "message": MESSAGE}, end]
    binary = web.Response(body=b"".join(map(aws_message, events)), content_type="application/vnd.amazon.eventstream")
    whole = partial(web.json_response, MESSAGE | {"usage": CLAUDE_USAGE | {"output_tokens": 12}})
    gemini = {
        "candidates": [{"content": {"parts": [{"text": "HI"}]}, "finishReason": "STOP"}],
        "usageMetadata": {"promptTokenCount": 30, "candidatesTokenCount": 2, "thoughtsTokenCount": 10},
    }
    contents = {"contents": [{"parts": [{"text": "hi"}]}]}
    async with (
        anthropic.AsyncAnthropicBedrock(base_url=provider.url, api_key="key", aws_region="us-east-1") as bedrock,
        anthropic.AsyncAnthropicVertex(base_url=provider.url, access_token="key", region="r", project_id="p") as vertex,
        openai.AsyncAzureOpenAI(azure_endpoint=provider.url, api_key="key", api_version="1") as azure,
        httpx.AsyncClient(base_url=provider.url) as http,
    ):

        async def bedrock_stream() -> None:  # Raw, because decoding it needs botocore.
            async with bedrock.messages.with_streaming_response.create(**CLAUDE, stream=True) as response:
                await response.read()

        cases: list[tuple[web.Response, Callable[[], Any]]] = [
            (whole(), lambda: bedrock.messages.create(**CLAUDE)),
            (binary, bedrock_stream),
            (whole(), lambda: vertex.messages.create(**CLAUDE)),
            (stream_of(*events), lambda: drain(vertex.messages.create(**CLAUDE, stream=True))),
            (web.json_response({"choices": [], "usage": USAGE}), lambda: azure.chat.completions.create(**CHAT)),
            (web.json_response(gemini), lambda: http.post("/models/gemini-2.5-flash:generateContent", json=contents)),
            (
                stream_of(gemini),
                lambda: http.post("/models/gemini-2.5-flash:streamGenerateContent?alt=sse", json=contents),
            ),
        ]
        for response, call in cases:
            provider.script.append(response)
            await tasks.call(call)
    assert [(each.usage.tokens, bool(each.usage.cost_usd)) for each in tasks.model_calls] == [(TOKENS, True)] * 7


async def test_responses_embeddings_and_media(tasks: Tasks, provider: Provider, client: openai.AsyncOpenAI) -> None:
    reply, sound = web.json_response, ("a.wav", b"0" * 100)
    cases: list[tuple[web.Response, Callable[[], Any], float]] = [
        (reply(RESPONSE), lambda: client.responses.create(model="gpt-5.2", input="hi"), 30 * 1.75 + 12 * 14),
        (
            stream_of({"type": "response.completed", "response": RESPONSE}),
            lambda: drain(client.responses.create(model="gpt-5.2", input="hi", stream=True)),
            30 * 1.75 + 12 * 14,
        ),
        (
            reply({"status": "queued", "output": []}),
            lambda: client.responses.create(model="gpt-5.2", input="hi", background=True, max_output_tokens=100),
            1.75 + 100 * 14,
        ),
        (
            reply({"data": [{"embedding": [1.0]}], "usage": {"prompt_tokens": 100}}),
            lambda: client.embeddings.create(model="text-embedding-3-small", input=["a", "b"]),
            100 * 0.02,
        ),
        (
            reply({"data": [], "usage": {"input_tokens": 10, "output_tokens": 1000}}),
            lambda: client.images.generate(model="gpt-image-1.5", prompt="a cat"),
            10 * 5 + 1000 * 32,
        ),
        (
            web.Response(body=b"\xff"),
            lambda: client.audio.speech.create(model="tts-1", voice="ash", input="four"),
            4 * 15,
        ),
        (
            reply({"text": "hi", "usage": {"type": "duration", "seconds": 60}}),
            lambda: client.audio.transcriptions.create(model="whisper-1", file=sound),
            6_000,
        ),
    ]
    for response, call, _ in cases:
        provider.script.append(response)
        await tasks.call(call)
    assert [each.usage.cost_usd for each in tasks.model_calls] == pytest.approx([each[2] / 1e6 for each in cases])


async def test_a_compressed_stream_without_usage_is_estimated_and_decompressed(
    tasks: Tasks, provider: Provider, caplog: pytest.LogCaptureFixture
) -> None:
    async def handler() -> bytes:
        url = f"{provider.url}/chat/completions"
        async with httpx.AsyncClient() as http, http.stream("POST", url, json=CHAT | {"stream": True}) as response:
            assert "content-encoding" not in response.headers
            return b"".join([each async for each in response.aiter_raw()])

    body = gzip.compress(sse(WORD))
    provider.script.append(
        web.Response(body=body, content_type="text/event-stream", headers={"Content-Encoding": "gzip"})
    )
    assert (await tasks.call(handler), provider.requests) == (sse(WORD), [CHAT | STREAM])
    assert [(call.usage.output_tokens, call.usage.is_estimate) for call in tasks.model_calls] == [(100, True)]
    assert "is charged an estimate" in caplog.text


@pytest.mark.parametrize("ending", ["close", "close blocking", "leave open", "close after the text", "cancel"])
async def test_an_abandoned_stream_is_not_cheaper(
    tasks: Tasks, provider: Provider, client: openai.AsyncOpenAI, blocking: openai.OpenAI, ending: str
) -> None:
    provider.script.append(held := HeldStream("stop" if ending == "close after the text" else None))
    request = CHAT | {"stream": True, "max_completion_tokens": 9_000, "model": "unpriced"}  # So it is cut off.
    streams = []

    async def handler() -> None:
        streams.append(stream := await client.chat.completions.create(**request))
        await anext(stream)
        if ending == "close after the text":
            held.release.set()
        if ending == "cancel":
            with suppress(TimeoutError):
                async with asyncio.timeout(0), stream:
                    await asyncio.Event().wait()
        elif ending != "leave open":
            await stream.close()

    def blocking_handler() -> None:
        with blocking.chat.completions.create(**request) as stream:
            next(stream)

    await tasks.call(blocking_handler if ending == "close blocking" else handler)
    held.release.set()
    for stream in streams:
        await stream.close()
    expected = {"close after the text": 5_000, "cancel": 1}.get(ending, 4_096)
    assert [call.usage.output_tokens for call in tasks.model_calls] == [expected]


@pytest.mark.parametrize(
    "limit", [{"max_tokens": 1.5}, {"max_tokens": "9"}, {"max_tokens": -1}, {"extra_body": {"n": 2.0}}]
)
async def test_a_strange_limit_is_left_to_the_provider(
    tasks: Tasks, provider: Provider, claude: anthropic.AsyncAnthropic, limit: dict[str, Any]
) -> None:
    with pytest.raises(anthropic.BadRequestError):
        await tasks.call(lambda: claude.with_options(max_retries=0).messages.create(**CLAUDE | limit, timeout=60))
    assert (len(provider.refusals), tasks.tokens_used["ann"]) == (1, 0)


async def test_a_swallowed_refusal_still_throttles(tasks: Tasks, provider: Provider, blocking: openai.OpenAI) -> None:
    def handler() -> None:
        with suppress(BaseException):
            blocking.chat.completions.create(**CHAT)

    tasks.token_budgets["ann"] = 0
    with pytest.raises(Throttled, match="budget"):
        await tasks.call(handler)
    assert not provider.requests


@pytest.mark.parametrize("is_own", [False, True])
async def test_only_the_operators_key_counts_as_a_failing_provider(
    tasks: Tasks, provider: Provider, client: openai.AsyncOpenAI, is_own: bool
) -> None:
    provider.script.append(failure(500))
    metrics.drain()
    using = client.with_options(api_key="sk-ann" if is_own else None, max_retries=0)
    with pytest.raises(openai.InternalServerError):
        await tasks.call(lambda: using.chat.completions.create(**CHAT))
    assert recorded("gpt_failure_percent") == (0 if is_own else 100)


async def test_a_key_that_the_app_gives_to_several_users_counts_as_the_operators(
    tasks: Tasks, provider: Provider, client: openai.AsyncOpenAI
) -> None:
    using = client.with_options(api_key="sk-from-a-vault", max_retries=0)
    for user, percent in (("ann", 0), ("ann", 0), ("bob", 100), ("ann", 100)):
        provider.script.append(failure(500))
        metrics.drain()
        with pytest.raises(openai.InternalServerError):
            await tasks.call(lambda: using.chat.completions.create(**CHAT), user)
        assert recorded("gpt_failure_percent") == percent


async def test_a_reservation_around_a_metered_call_is_refused(
    tasks: Tasks, provider: Provider, client: openai.AsyncOpenAI, blocking: openai.OpenAI
) -> None:
    async def around(call: Callable[[], Any]) -> None:
        await current_context().quota.reserve(5)
        await call()

    def around_blocking() -> None:
        current_context().blocking.quota.reserve(5)
        blocking.chat.completions.create(**CHAT)

    async def beside() -> None:
        await asyncio.create_task(current_context().quota.reserve(5))
        await (await current_context().quota.reserve(5)).settle(1)
        await client.chat.completions.create(**CHAT)

    for handler in (
        partial(around, lambda: client.chat.completions.create(**CHAT)),
        partial(around, lambda: current_context().llm.chat("hi")),
        around_blocking,
    ):
        with pytest.raises(InvalidRequest, match="charge it twice"):
            await tasks.call(handler)
    await tasks.call(beside, "bob")
    assert (len(provider.requests), tasks.tokens_used["bob"]) == (1, TOKENS + 6)


async def test_other_errors_stay_the_clients(tasks: Tasks, provider: Provider, client: openai.AsyncOpenAI) -> None:
    provider.script += [failure(500, retry_after="0.001"), failure(400)]
    with pytest.raises(openai.BadRequestError):
        await tasks.call(lambda: client.chat.completions.create(**CHAT))
    with pytest.raises(openai.APIConnectionError):
        await tasks.call(
            lambda: client.with_options(base_url=Provider().url, max_retries=0).chat.completions.create(**CHAT)
        )
    assert (len(tasks.model_calls), tasks.tokens_used["ann"]) == (3, 0)


def langgraph_agent(client: openai.AsyncOpenAI, is_stream: bool) -> Callable[[], Any]:
    from langchain_openai import ChatOpenAI
    from langgraph.graph import START, MessagesState, StateGraph

    model = ChatOpenAI(model="gpt-5.2", base_url=str(client.base_url)).with_retry()
    graph: Any = StateGraph(MessagesState)
    for name in "ab":  # Two nodes run in threads.
        graph.add_node(name, lambda state, name=name: {"messages": [model.invoke("hi")] if name == "a" else []})
        graph.add_edge(START, name)
    agent = graph.compile()

    async def stream() -> None:
        async for _ in agent.astream({"messages": []}, stream_mode="messages"):
            pass

    return stream if is_stream else lambda: agent.invoke({"messages": []})


def pydantic_agent(client: openai.AsyncOpenAI, is_stream: bool) -> Callable[[], Any]:
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    agent = Agent(OpenAIChatModel("gpt-5.2", provider=OpenAIProvider(openai_client=client)))

    async def stream() -> None:
        async with agent.run_stream("hi") as run:
            await run.get_output()

    return stream if is_stream else lambda: agent.run("hi")


def openai_agent(client: openai.AsyncOpenAI, is_stream: bool) -> Callable[[], Any]:
    from agents import Agent, OpenAIChatCompletionsModel, RunConfig, Runner

    agent, config = Agent("a", model=OpenAIChatCompletionsModel("gpt-5.2", client)), RunConfig(tracing_disabled=True)

    async def stream() -> None:
        async for _ in Runner.run_streamed(agent, "hi", run_config=config).stream_events():
            pass

    return stream if is_stream else lambda: Runner.run(agent, "hi", run_config=config)


@pytest.mark.full
@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize("build", [langgraph_agent, pydantic_agent, openai_agent])
async def test_frameworks_are_charged_and_throttled(
    tasks: Tasks, provider: Provider, client: openai.AsyncOpenAI, build: Callable[..., Any], is_stream: bool
) -> None:
    agent, message = build(client, is_stream), {"role": "assistant", "content": "HI"}
    labels = {"id": "1", "created": 1, "model": "gpt-5.2", "object": "chat.completion"}
    choice = {"index": 0, "finish_reason": "stop", "delta" if is_stream else "message": message}
    body = labels | {"choices": [choice], "usage": USAGE | {"total_tokens": TOKENS}}
    provider.script += [(stream_of if is_stream else web.json_response)(body) for _ in range(2)]
    await asyncio.gather(tasks.call(agent, "ann"), tasks.call(agent, "bob"))
    assert tasks.tokens_used == {"ann": TOKENS, "bob": TOKENS}
    tasks.token_budgets["ann"] = TOKENS
    with pytest.raises(Throttled, match="budget"):
        await tasks.call(agent, "ann")
    assert len(provider.requests) == 2
