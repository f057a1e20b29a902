"""The model calls of a step that has not finished are answered from a record in the next attempt."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import httpx
import openai
import pytest
import requests

from tests.integration.worker_agent.sdk.llm.conftest import Tasks
from tests.integration.worker_agent.sdk.llm.test_proxy import post
from tests.support.servers.llm import MODEL, STREAM, TOKENS, Provider, events, failure
from worker_agent import Step, Throttled, current_context
from worker_agent.errors import Outage
from worker_agent.runtime.invoke import invoke


def chat(text: str, stream: bool) -> dict[str, Any]:
    request = {"model": MODEL, "messages": [{"role": "user", "content": text}], "stream": False}
    return request | STREAM if stream else request


async def with_openai(url: str, body: dict[str, Any]) -> str:
    async with openai.AsyncOpenAI(base_url=url) as client:
        reply = await client.chat.completions.create(**body)
        return str([each async for each in reply] if body["stream"] else reply)


def with_httpx(url: str, body: dict[str, Any]) -> str:
    return httpx.post(f"{url}/chat/completions", json=body).text


def with_requests(url: str, body: dict[str, Any]) -> str:
    with requests.post(f"{url}/chat/completions", json=body, stream=body["stream"], timeout=60) as response:
        return str(list(response.iter_lines()))


async def with_proxy(url: str, body: dict[str, Any]) -> str:
    async with current_context().llm.proxy() as proxy:
        return (await post(proxy, body))[1]


async def interrupted(tasks: Tasks, call: Callable[[Any], Any], inputs: str) -> list[str]:
    """Return the results of calls in a step that an outage then interrupts."""
    results = []

    async def agent() -> None:
        for each in inputs:
            results.append(await invoke(call, each))  # noqa: PERF401
        raise Outage("a tool is down")

    with pytest.raises(Outage):
        await tasks.call(lambda: current_context().step(Step("agent", inputs=[]), agent), task_id="t")
    return results


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("client", [with_openai, with_httpx, with_requests, with_proxy])
async def test_an_equal_request_is_free(tasks: Tasks, provider: Provider, client: Any, stream: bool) -> None:
    """Each recorded reply answers one equal request, without quota. Other requests are sent."""

    def call(text: str) -> Any:
        return client(provider.url, chat(text, stream))

    first = await interrupted(tasks, call, "aab")
    tasks.token_budgets["ann"] = 0
    assert await interrupted(tasks, call, "aab") == first
    assert [(each.reply, each.is_cached) for each in tasks.model_calls[3:]] == [("A", True), ("A", True), ("B", True)]
    tasks.token_budgets.clear()
    await interrupted(tasks, call, "aaac")
    assert "".join(each["messages"][0]["content"] for each in provider.requests) == "aabac"
    assert tasks.tokens_used["ann"] == 5 * TOKENS


async def test_only_a_whole_reply_is_recorded(tasks: Tasks, provider: Provider) -> None:
    """An error and a stream that has ended early are asked for again."""

    def ask(text: str) -> None:
        with suppress(httpx.RemoteProtocolError):
            with_httpx(provider.url, chat(text, True))

    provider.script += [failure(500), events({"content": "cut"}, finish_reason="")]
    for _ in range(3):
        await interrupted(tasks, ask, "ab")
    assert len(provider.requests) == 4


async def test_a_step_that_its_quota_interrupts_keeps_its_replies(tasks: Tasks, provider: Provider) -> None:
    """Otherwise an agent that needs more than one allowance would never finish."""

    def agent() -> None:
        with httpx.Client() as client:
            for text in "ab":
                client.post(f"{provider.url}/chat/completions", json=chat(text, False) | {"max_completion_tokens": 50})

    tasks.token_budgets["ann"] = 40
    with pytest.raises(Throttled):
        await tasks.call(lambda: current_context().step(Step("agent", inputs=[]), agent), task_id="t")
    tasks.token_budgets.clear()
    await tasks.call(lambda: current_context().step(Step("agent", inputs=[]), agent), task_id="t")
    assert len(provider.requests) == 2
