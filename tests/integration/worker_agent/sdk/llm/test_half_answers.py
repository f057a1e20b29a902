"""No client takes half an answer for a whole one."""

from functools import partial
from itertools import product
from typing import Any

import aiohttp
import httpx
import httpx2
import openai
import pytest
import requests
from aiohttp import web

from tests.integration.worker_agent.sdk.llm.conftest import Tasks
from tests.integration.worker_agent.sdk.llm.test_proxy import post
from tests.support.servers.llm import HI, MODEL, TOKENS, USAGE, Provider, events
from worker_agent import current_context
from worker_agent.common.model_errors import ModelOutage, ModelRefusal
from worker_agent.runtime.llm.outages import classify

CHAT: dict[str, Any] = {"model": MODEL, "messages": [HI], "stream": True}
HALF_CALL = {"index": 0, "id": "1", "type": "function", "function": {"name": "refund", "arguments": '{"cents": 12'}}


def stream_blocking(library: Any, url: str) -> None:
    with library.stream("POST", url, json=CHAT) as response:
        response.read()


async def stream_async(library: Any, url: str) -> None:
    async with library.AsyncClient() as client, client.stream("POST", url, json=CHAT) as response:
        await response.aread()


def read_blocking(library: Any, url: str) -> None:
    library.post(url, json=CHAT)


async def read_async(library: Any, url: str) -> None:
    async with library.AsyncClient() as client:
        await client.post(url, json=CHAT)


@pytest.mark.parametrize(
    ("call", "library"),
    [
        *product((stream_blocking, stream_async, read_blocking, read_async), (httpx, httpx2)),
        (read_blocking, requests),
    ],
)
async def test_an_early_end_raises_the_librarys_connection_error(
    tasks: Tasks, provider: Provider, call: Any, library: Any
) -> None:
    provider.script.append(events({"content": "Half"}, finish_reason=""))
    with pytest.raises(requests.ConnectionError if library is requests else library.RemoteProtocolError) as raised:
        await tasks.call(partial(call, library, f"{provider.url}/chat/completions"))
    assert isinstance(classify(raised.value), ModelOutage)
    [recorded] = tasks.model_calls
    assert "before the reply was complete" in recorded.error
    assert recorded.usage.tokens


async def test_a_program_sees_a_broken_connection(tasks: Tasks, provider: Provider) -> None:
    async def handler() -> None:
        async with current_context().llm.proxy(models=[MODEL]) as proxy:
            with pytest.raises(aiohttp.ClientPayloadError):
                await post(proxy, CHAT)

    provider.script.append(events({"content": "Half"}, finish_reason=""))
    with pytest.raises(ModelOutage):
        await tasks.call(handler)


async def test_a_program_is_told_that_a_tool_call_was_cut_off(tasks: Tasks, provider: Provider) -> None:
    async def handler() -> None:
        async with (
            current_context().llm.proxy(models=[MODEL]) as proxy,
            openai.AsyncOpenAI(base_url=proxy.base_url, api_key=proxy.api_key) as client,
        ):
            with pytest.raises(openai.APIError, match="cut off in a tool call"):
                [each async for each in await client.chat.completions.create(**CHAT)]

    provider.script.append(events({"tool_calls": [HALF_CALL]}, finish_reason="length"))
    await tasks.call(handler)


@pytest.mark.parametrize("is_stream", [False, True])
async def test_a_cut_off_tool_call_is_paid_for_once_and_fails_the_task(
    tasks: Tasks, provider: Provider, is_stream: bool
) -> None:
    def handler() -> None:
        with openai.OpenAI(base_url=provider.url) as client:
            for chunk in client.chat.completions.create(**CHAT | {"stream": is_stream}):
                assert not chunk.choices[0].finish_reason

    choice = {"message": {"tool_calls": [HALF_CALL]}, "finish_reason": "length"}
    whole = web.json_response({"choices": [choice], "usage": USAGE})
    provider.script.append(events({"tool_calls": [HALF_CALL]}, finish_reason="length") if is_stream else whole)
    with pytest.raises(Exception, match="cut off in a tool call") as raised:
        await tasks.call(handler)
    assert isinstance(classify(raised.value), ModelRefusal)
    assert (len(provider.requests), tasks.tokens_used["ann"]) == (1, TOKENS)
