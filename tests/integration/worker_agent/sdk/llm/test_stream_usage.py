"""A stream that does not ask for its usage is charged the provider's count, and its caller notices nothing."""

import gzip
import json
from collections.abc import Callable
from functools import partial
from typing import Any

import httpx
import openai
import pytest
import requests
from aiohttp import web

from tests.integration.worker_agent.sdk.llm.conftest import Tasks
from tests.support.servers.llm import HI, STREAM, TOKENS, USAGE, Provider, failure, sse
from tests.support.waiting import WAIT_S
from worker_agent import Step, current_context
from worker_agent.errors import Outage
from worker_agent.runtime.invoke import invoke

CHAT: dict[str, Any] = {"model": "gpt-5.2", "messages": [HI], "stream": True}
Client = Callable[[str], Any]


async def with_async_openai(url: str) -> str:
    async with openai.AsyncOpenAI(base_url=url) as client:
        chunks = await client.chat.completions.create(**CHAT)
        return "".join([each.choices[0].delta.content or "" async for each in chunks])


def with_openai(url: str) -> str:
    with openai.OpenAI(base_url=url) as client:
        return "".join(each.choices[0].delta.content or "" for each in client.chat.completions.create(**CHAT))


def post(library: Any, url: str, **options: Any) -> str:
    response = library.post(f"{url}/chat/completions", json=CHAT, timeout=WAIT_S, **options)
    events = response.text.removesuffix("data: [DONE]\n\n").split("\n\n")[:-1]
    chunks = [json.loads(each.removeprefix("data: ")) for each in events]
    return "".join(each["choices"][0]["delta"].get("content") or "" for each in chunks)


def asked_for_usage(provider: Provider) -> list[bool]:
    return ["stream_options" in each for each in provider.requests]


each_client = pytest.mark.parametrize(
    "client", [with_async_openai, with_openai, partial(post, httpx), partial(post, requests)]
)


@each_client
async def test_a_stream_and_its_recording(tasks: Tasks, provider: Provider, client: Client) -> None:
    async def read_and_fail() -> None:
        assert await invoke(partial(client, provider.url)) == "HI"
        raise Outage("a tool is down")

    for _ in range(2):
        with pytest.raises(Outage):
            await tasks.call(lambda: current_context().step(Step("read", inputs=[]), read_and_fail), task_id="t")
    assert [each.is_cached for each in tasks.model_calls] == [False, True]
    assert provider.requests == [CHAT | STREAM]
    assert tasks.tokens_used["ann"] == TOKENS


@each_client
async def test_a_compressed_stream(tasks: Tasks, provider: Provider, client: Client) -> None:
    text = {"choices": [{"delta": {"content": "HI"}, "finish_reason": "stop"}]}
    body = gzip.compress(sse(text, {"choices": [], "usage": USAGE}))
    headers = {"Content-Encoding": "gzip"}
    provider.script.append(web.Response(body=body, content_type="text/event-stream", headers=headers))
    assert await tasks.call(partial(client, provider.url)) == "HI"
    assert tasks.tokens_used["ann"] == TOKENS


@each_client
@pytest.mark.parametrize(
    ("status", "message", "asks_again"),
    [(422, "include_usage is not allowed", False), (500, "unknown: stream_options", False), (403, "signature", True)],
)
async def test_a_refused_request_is_sent_unchanged(
    tasks: Tasks, provider: Provider, client: Client, *, status: int, message: str, asks_again: bool
) -> None:
    provider.script.append(failure(status, message))
    for _ in range(2):
        assert await tasks.call(partial(client, provider.url)) == "HI"
    assert asked_for_usage(provider) == [True, False, asks_again]
    assert [each.error for each in tasks.model_calls] == ["", ""]


async def test_a_refusal_that_a_hook_raises(tasks: Tasks, provider: Provider) -> None:
    provider.script.append(failure(400))
    with httpx.Client(event_hooks={"response": [httpx.Response.raise_for_status]}) as client:
        assert await tasks.call(partial(post, client, provider.url)) == "HI"


async def test_a_bad_request_does_not_end_the_counting(tasks: Tasks, provider: Provider) -> None:
    def call() -> None:
        with pytest.raises(openai.BadRequestError):
            with_openai(provider.url)
        with_openai(provider.url)

    provider.script.extend(failure(400, "the prompt 'stream_options' is not allowed") for _ in range(2))
    await tasks.call(call)
    assert tasks.tokens_used["ann"] == TOKENS


async def test_a_request_that_is_signed_for_aws_is_not_changed(tasks: Tasks, provider: Provider) -> None:
    headers = {"Authorization": "AWS4-HMAC-SHA256 Credential=KEY/scope, Signature=0"}
    assert await tasks.call(partial(post, httpx, provider.url, headers=headers)) == "HI"
    assert provider.requests == [CHAT]


async def test_a_caller_that_asks_for_the_usage_gets_it(tasks: Tasks, provider: Provider) -> None:
    response = await tasks.call(partial(httpx.post, f"{provider.url}/chat/completions", json=CHAT | STREAM))
    assert "prompt_tokens" in response.text
