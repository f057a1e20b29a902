"""ctx.llm.proxy charges an untrusted program's calls, and keeps it from the operator's key and other users' data."""

import asyncio
import gc
import tracemalloc
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import openai
import pytest

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import TaskCancelled
from tests.integration.worker_agent.sdk.llm.conftest import KEY, Tasks
from tests.support.servers.llm import HI, TOKENS, HeldStream, Provider, failure
from worker_agent import Throttled, current_context
from worker_agent.runtime.llm.proxy.server import Proxy

MODEL = LlmSettings().model
CHAT = {"model": MODEL, "messages": [HI]}
CUT_OFF = CHAT | {"stream": True, "max_completion_tokens": 9_000, "model": "unpriced"}
"""A call that is not read to its end after the proxy's. test_stopped_calls.py has the others."""
RESPOND = {"model": MODEL, "input": "hi"}


async def post(proxy: Proxy, body: object, path: str = "chat/completions", key: str = "") -> tuple[int, str]:
    headers = {"Authorization": f"Bearer {key or proxy.api_key}"}
    async with aiohttp.request("POST", f"{proxy.base_url}/{path}", json=body, headers=headers) as response:
        return response.status, await response.text()


async def test_calls_are_charged_once_and_the_key_ends_with_the_block(tasks: Tasks, provider: Provider) -> None:
    async def handler() -> None:
        llm = current_context().llm
        async with llm.proxy() as proxy, openai.AsyncOpenAI(base_url=proxy.base_url, api_key=proxy.api_key) as client:
            assert [each.id async for each in client.models.list()] == [MODEL]
            reply = await client.chat.completions.create(model=MODEL, messages=[HI])
            assert reply.choices[0].message.content == "HI"
            assert "usage" not in (await post(proxy, CHAT | {"stream": True}))[1]
            assert "usage" in (await post(proxy, CHAT | {"stream": True, "stream_options": {"include_usage": True}}))[1]
        async with llm.proxy() as other:
            assert (await post(other, CHAT, key=proxy.api_key))[0] == 401

    await tasks.call(handler)
    assert (tasks.tokens_used["ann"], provider.authorization) == (3 * TOKENS, f"Bearer {KEY}")
    assert provider.requests[1] == CHAT | {
        "stream": True,
        "max_completion_tokens": 32_768,
        "stream_options": {"include_usage": True},
    }


async def test_a_blocking_handler_has_a_proxy(tasks: Tasks) -> None:
    def handler() -> int:
        with current_context().blocking.llm.proxy(models=["other"], extra_fields=["min_p"]) as proxy:
            return asyncio.run(post(proxy, CHAT | {"model": "other", "min_p": 0.1}))[0]

    assert (await tasks.call(handler), tasks.tokens_used["ann"]) == (200, TOKENS)


async def test_forbidden_requests_never_reach_the_provider(tasks: Tasks, provider: Provider) -> None:
    def parts(*content: object) -> list[object]:
        return [{"role": "user", "content": list(content)}]

    chats: list[dict[str, Any]] = [
        *({"max_tokens": each} for each in (1e6, "9999", -1, 0, True, 10**30)),
        *({"n": each} for each in (2.0, "2", -1)),
        *({"model": each} for each in (f"{MODEL}-pro", None, [MODEL])),
        *({name: "x"} for name in ("service_tier", "n_predict", "web_search_options", "Model", "store", "stream")),
        {"messages": parts({"type": "file", "file": {"file_id": "file-1"}})},
        {"messages": parts({"type": "image_url", "image_url": {"url": "file:///etc/passwd"}})},
        {"messages": [{"role": "assistant", "audio": {"id": "audio-1"}}]},
    ]
    responses: list[dict[str, Any]] = [
        *({name: "x"} for name in ("previous_response_id", "conversation", "prompt", "background")),
        {"tools": [{"type": "file_search", "vector_store_ids": ["vs-1"]}]},
        *({"input": [{"id": "1"} | each]} for each in ({}, {"type": "item_reference"}, {"type": "reasoning"})),
        {"input": parts({"type": "input_file", "file_id": "file-1"})},
        {"input": [{"type": "function_call_output", "output": [{"type": "input_image", "file_id": "file-1"}]}]},
    ]

    async def handler() -> None:
        async with current_context().llm.proxy() as proxy:
            for body in ([], *(CHAT | each for each in chats)):
                assert (await post(proxy, body))[0] == 400, body
            for each in responses:
                assert (await post(proxy, RESPOND | each, "responses"))[0] == 400, each
            for path in ("files", "batches", "responses/r1/cancel", "chat/completions?x=1", "%2e%2e/v1/files"):
                assert (await post(proxy, CHAT, path))[0] == 404, path

    await tasks.call(handler)
    assert (provider.requests, tasks.tokens_used["ann"]) == ([], 0)


@pytest.mark.parametrize("provider_ends", [True, False])
async def test_disconnecting_before_the_usage_saves_nothing(
    tasks: Tasks, provider: Provider, provider_ends: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    provider.script.append(stream := HeldStream())
    monkeypatch.setattr("worker_agent.runtime.llm.proxy.server.DRAIN_S", 60 if provider_ends else 0.01)

    async def handler() -> None:
        async with current_context().llm.proxy(models=["unpriced"]) as proxy:
            url, body = (
                f"{proxy.base_url}/chat/completions",
                CUT_OFF | {"n": 2},
            )
            async with aiohttp.request(
                "POST", url, json=body, headers={"Authorization": f"Bearer {proxy.api_key}"}
            ) as r:
                await r.content.readline()
            await post(proxy, CHAT, key="a round trip, during which the proxy sees the disconnection")
            if provider_ends:
                stream.release.set()

    await tasks.call(handler)
    assert [call.usage.output_tokens for call in tasks.model_calls] == [5_000 if provider_ends else 18_000]


async def test_a_quota_refusal_interrupts_the_block(tasks: Tasks) -> None:
    async def handler() -> None:
        async with current_context().llm.proxy() as proxy:
            await post(proxy, CHAT)
            await asyncio.Event().wait()

    tasks.token_budgets["ann"] = 0
    with pytest.raises(Throttled, match="budget"):
        await tasks.call(handler)


async def test_a_program_that_has_made_calls_waits_for_its_quota(tasks: Tasks) -> None:
    """Throttling the task would pay for those calls again, and a long program would never finish."""

    async def handler() -> int:
        async with current_context().llm.proxy() as proxy:
            await post(proxy, CHAT)
            tasks.token_budgets["ann"] = 0
            asyncio.get_running_loop().call_later(0.2, tasks.token_budgets.clear)
            return (await post(proxy, CHAT))[0]

    assert await tasks.call(handler) == 200


async def test_cancelling_the_task_does_not_make_a_call_cheaper(tasks: Tasks, provider: Provider) -> None:
    async def handler() -> None:
        async with current_context().llm.proxy(models=["unpriced"]) as proxy:
            url, body = f"{proxy.base_url}/chat/completions", CUT_OFF
            async with aiohttp.request("POST", url, json=body, headers={"Authorization": f"Bearer {proxy.api_key}"}):
                tasks.cancel("task")
                await asyncio.Event().wait()

    provider.script.append(HeldStream())
    with pytest.raises(TaskCancelled):
        await tasks.call(handler, task_id="task")
    assert [call.usage.output_tokens for call in tasks.model_calls] == [9_000]


async def test_unfinished_uploads_are_not_kept_in_memory(tasks: Tasks) -> None:
    async def handler() -> int:
        async with current_context().llm.proxy() as proxy:
            head = f"POST /v1/responses HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {proxy.api_key}\r\n"
            for _ in range(10):
                _, writer = await asyncio.open_connection("127.0.0.1", urlsplit(proxy.base_url).port)
                writer.write(f"{head}Content-Length: 9000000\r\n\r\n".encode() + bytes(8_000_000))
                writer.close()
                await writer.wait_closed()
        return tracemalloc.get_traced_memory()[0]

    await tasks.call(handler)  # This imports the libraries.
    gc.disable()
    tracemalloc.start()
    try:
        assert await tasks.call(handler) < 30_000_000
    finally:
        tracemalloc.stop()
        gc.enable()


@pytest.mark.parametrize("status", [400, 401, 403, 500])
async def test_errors_do_not_show_the_key(tasks: Tasks, provider: Provider, status: int) -> None:
    async def handler() -> tuple[int, str]:
        async with current_context().llm.proxy() as proxy:
            refusal, _ = await post(proxy, CHAT), await post(proxy, CHAT)
            return refusal

    provider.script.append(failure(status, KEY[:6] if status in (401, 403) else KEY))
    seen_status, text = await tasks.call(handler)
    assert (seen_status, KEY[:6] in text + tasks.model_calls[0].error) == (502 if status == 401 else status, False)


async def test_connections_and_values_are_limited(tasks: Tasks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("worker_agent.runtime.llm.proxy.server.CONNECTIONS_MAX", 1)
    monkeypatch.setattr("worker_agent.runtime.llm.proxy.server.REQUEST_ITEMS_MAX", 100)

    async def handler() -> None:
        async with current_context().llm.proxy() as proxy:
            idle, writer = await asyncio.open_connection("127.0.0.1", urlsplit(proxy.base_url).port)
            assert (await post(proxy, CHAT | {"stop": [0] * 100}))[0] == 413
            assert await idle.read() == b""
            writer.close()

    await tasks.call(handler)
