"""Stopping a call does not change its charge, whichever client has made it."""

import asyncio
import base64
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import aiohttp
import httpx
import openai
import pytest
import requests
from pydantic_ai import Agent

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import TaskCancelled
from coordinator.common.model.usage import Usage
from tests.support.pdf import pdf_with_text
from tests.support.waiting import WAIT_S
from worker_agent import App, Context
from worker_agent.integrations.pydantic_ai import Durability, emit_text
from worker_agent.integrations.pydantic_ai.model import ConfiguredModel
from worker_agent.testing import AppTester, Hold, ModelReply, StandInModel
from worker_agent.testing.services import MemoryLedger

pytestmark = pytest.mark.usefixtures("small_trust_store")

BILLED = (200_000, 15_000)
LIMIT_TOKENS = 20_000
PDF_URL = "data:application/pdf;base64," + base64.b64encode(pdf_with_text("Hi.")).decode()
PDF = [{"role": "user", "content": [{"type": "file", "file": {"filename": "a.pdf", "file_data": PDF_URL}}]}]
QUESTION: dict[str, Any] = {
    "model": "gpt-5.6",
    "messages": [{"role": "user", "content": "Why?"}],
    "max_completion_tokens": LIMIT_TOKENS,
}
STREAMED: dict[str, Any] = QUESTION | {"stream": True}
ACTING: dict[str, Any] = {
    "model": "gpt-4o",
    "input": "Why?",
    "stream": True,
    "tools": [{"type": "mcp", "server_label": "shop", "server_url": "https://mcp.example.com"}],
}
KEY = {"Authorization": "Bearer own"}


class Scene:
    """A provider that stalls in the middle of one reply."""

    def __init__(self) -> None:
        self.hold = Hold()
        reply = ModelReply("One two three four.", hold=self.hold, input_tokens=BILLED[0], output_tokens=BILLED[1])
        self.model = StandInModel(default=reply)
        self.settlements: asyncio.Queue[Usage] = asyncio.Queue()

    @asynccontextmanager
    async def stopped(self, call: Callable[[Context], Awaitable[object]], **llm: Any) -> AsyncIterator[None]:
        """Enter the block when the call's task has ended, while the reply is still stalled."""
        app = App()

        @app.task
        async def ask(ctx: Context) -> None:
            await call(ctx)

        async with AppTester(app, ClusterConfig(llm=LlmSettings(**llm)), model=self.model) as tester:
            running = asyncio.create_task(tester.run(ask, user="ann", task_id="t"))
            await asyncio.wait_for(self.hold.wait(), WAIT_S)
            tester.cancel("t")
            with pytest.raises((TaskCancelled, asyncio.CancelledError)):
                await asyncio.wait_for(running, WAIT_S)
            yield
            assert [each.error for each in tester.model_calls] == ["cancelled"]
            assert "four" not in tester.model_calls[0].reply

    async def charged(self) -> tuple[float, float]:
        usage = await asyncio.wait_for(self.settlements.get(), WAIT_S)
        return usage.input_tokens, usage.output_tokens

    async def expect_the_bill(self, call: Callable[[Context], Awaitable[object]]) -> None:
        async with self.stopped(call):
            self.hold.release()
            assert await self.charged() == BILLED


@pytest.fixture
async def scene(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    scene = Scene()
    monkeypatch.setattr(MemoryLedger, "detach", lambda *_: None)
    monkeypatch.setattr(MemoryLedger, "settle", lambda _self, _id, usage: scene.settlements.put_nowait(usage))
    with scene.model:
        yield scene


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize(
    ("model", "prompt"),
    [
        ("openai:gpt-5.6", "Why?"),
        ("openai-chat:gpt-5.6", "Why?"),
        ("openai:gpt-4o", PDF),
        ("openai:unpriced", PDF),
        ("anthropic:claude-sonnet-4-6", PDF),
        ("google:gemini-3.8-flash", "Why?"),
        ("bedrock:us.anthropic.claude-sonnet-4-6", "Why?"),
    ],
)
async def test_ctx_llm(scene: Scene, model: str, prompt: Any, stream: bool) -> None:
    await scene.expect_the_bill(lambda ctx: ctx.llm.chat(prompt, model=model, stream=stream))


async def test_a_library_stream_is_read_to_its_end_after_the_caller_has_had_text(scene: Scene) -> None:
    """Pydantic AI closes a stream's events when its caller leaves. That must not end the read that finds the bill."""
    app = App()

    @app.task
    async def ask(ctx: Context) -> None:
        await ctx.llm.chat("Why?", model="bedrock:us.anthropic.claude-sonnet-4-6", stream=True)

    async with AppTester(app, model=scene.model) as tester:
        running = asyncio.create_task(tester.run(ask, user="ann", task_id="t"))
        await scene.hold.wait()
        async with asyncio.timeout(WAIT_S):
            while not tester.output:  # noqa: ASYNC110 - The tester has no event for it.
                await asyncio.sleep(0.01)
        tester.cancel("t")
        with pytest.raises((TaskCancelled, asyncio.CancelledError)):
            await asyncio.wait_for(running, WAIT_S)
        scene.hold.release()
        assert await scene.charged() == BILLED
        assert [each.error for each in tester.model_calls] == ["cancelled"]


@pytest.mark.parametrize("body", [QUESTION, STREAMED])
async def test_an_async_client(scene: Scene, body: dict[str, Any]) -> None:
    async with openai.AsyncOpenAI(base_url=f"{scene.model.url}/v1", api_key="own") as client:

        async def call(_: Context) -> None:
            async for _chunk in await client.chat.completions.create(**body):
                pass

        await scene.expect_the_bill(call)


@pytest.mark.parametrize("body", [QUESTION, STREAMED])
@pytest.mark.parametrize("library", [httpx, requests])
async def test_a_blocking_client(scene: Scene, library: Any, body: dict[str, Any]) -> None:
    """Each library closes its client when the call raises."""
    post = partial(library.post, f"{scene.model.url}/v1/chat/completions", json=body, headers=KEY, timeout=WAIT_S)
    await scene.expect_the_bill(lambda _: asyncio.to_thread(post))


@pytest.mark.parametrize("body", [QUESTION, STREAMED])
async def test_a_program(scene: Scene, body: dict[str, Any]) -> None:
    async def call(ctx: Context) -> None:
        async with ctx.llm.proxy(models=[body["model"]]) as proxy:
            url = f"{proxy.base_url}/chat/completions"
            async with aiohttp.request("POST", url, json=body, headers={"x-api-key": proxy.api_key}) as response:
                await response.read()

    await scene.expect_the_bill(call)


@pytest.mark.parametrize("body", [QUESTION, STREAMED])
async def test_a_client_that_the_handler_closes(scene: Scene, body: dict[str, Any]) -> None:
    async def call(_: Context) -> None:
        async with openai.AsyncOpenAI() as client:
            async for _chunk in await client.chat.completions.create(**body):
                pass

    await scene.expect_the_bill(call)


async def test_an_agent_on_a_model_that_only_its_library_can_read(scene: Scene) -> None:
    agent = Agent(name="support", capabilities=[ConfiguredModel(), Durability(event_stream_handler=emit_text)])
    async with scene.stopped(lambda _: agent.run("Why?"), model="bedrock:us.anthropic.claude-sonnet-4-6"):
        scene.hold.release()
        assert await scene.charged() == BILLED


async def test_closing_a_custom_transport_costs_the_hold(scene: Scene) -> None:
    closed = asyncio.Event()

    class Transport(httpx.AsyncBaseTransport):
        async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
            scene.hold.reached.set()
            await closed.wait()
            raise httpx.ReadError("closed")

        async def aclose(self) -> None:
            closed.set()

    async def call(_: Context) -> None:
        async with httpx.AsyncClient(transport=Transport()) as client:
            await client.post(f"{scene.model.url}/v1/chat/completions", json=QUESTION)

    async with scene.stopped(call):
        _, output_tokens = await scene.charged()
        assert output_tokens == LIMIT_TOKENS


async def test_the_timeout_costs_the_hold(scene: Scene) -> None:
    async with httpx.AsyncClient(base_url=scene.model.url, headers=KEY, timeout=WAIT_S) as client:
        async with scene.stopped(lambda _: client.post("/v1/chat/completions", json=STREAMED), timeout_s=0.1):
            _, output_tokens = await scene.charged()
        assert output_tokens == LIMIT_TOKENS


@pytest.mark.parametrize("fault", ["disconnect", "early_end", "error_event"])
async def test_a_providers_failure_costs_one_page(scene: Scene, fault: Any) -> None:
    scene.model.script.append(ModelReply("One two three four.", hold=scene.hold, fault=fault))
    async with scene.stopped(lambda ctx: ctx.llm.chat(PDF, model="openai:gpt-5.6", stream=True)):
        scene.hold.release()
        assert 2_000 < sum(await scene.charged()) < 2_100


async def test_the_end_of_the_process_costs_one_page(scene: Scene) -> None:
    async with scene.stopped(lambda ctx: ctx.llm.chat(PDF, model="openai:gpt-5.6", stream=True)):
        assert scene.settlements.empty()
    assert 2_000 < sum(await scene.charged()) < 2_100


@pytest.mark.parametrize(
    "change",
    [{"model": "gpt-4o"}, {"reasoning_effort": "none"}, {"messages": PDF, "web_search_options": {}}],
)
async def test_a_call_without_reasoning_or_with_a_search(scene: Scene, change: dict[str, Any]) -> None:
    """The provider counts far more tokens than the prompt's length suggests."""
    async with httpx.AsyncClient(base_url=scene.model.url, headers=KEY, timeout=WAIT_S) as client:
        await scene.expect_the_bill(lambda _: client.post("/v1/chat/completions", json=STREAMED | change))


async def test_a_pdf_that_is_cut_off_costs_its_hold(scene: Scene) -> None:
    file = {"type": "input_file", "filename": "a.pdf", "file_data": PDF_URL}
    body = ACTING | {"input": [{"role": "user", "content": [file]}]}
    async with (
        httpx.AsyncClient(base_url=scene.model.url, headers=KEY, timeout=WAIT_S) as client,
        scene.stopped(lambda _: client.post("/v1/responses", json=body)),
    ):
        input_tokens, _ = await scene.charged()
        assert input_tokens == 128_000  # The model's context window.


@pytest.mark.parametrize(
    ("api", "body"), [("chat/completions", STREAMED | {"model": "unpriced"}), ("responses", ACTING)]
)
async def test_other_calls_are_cut_off(scene: Scene, api: str, body: dict[str, Any]) -> None:
    async with (
        httpx.AsyncClient(base_url=scene.model.url, headers=KEY, timeout=WAIT_S) as client,
        scene.stopped(lambda _: client.post(f"/v1/{api}", json=body)),
    ):
        assert sum(await scene.charged()) < 100
