"""A model call that is only a part of a step waits for its provider, so that the step does not start again."""

import asyncio
import inspect
import os
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import aiohttp
import httpx
import openai
import pytest
import requests

from worker_agent import App, Context, Outage, Step, current_context
from worker_agent.common.model_errors import ModelOutage, StepOutage
from worker_agent.runtime.llm.outages import classify
from worker_agent.testing import AppTester, HttpError, ModelReply, StandInModel

CHAT: dict[str, Any] = {"model": "gpt-4o", "messages": [{"role": "user", "content": "hi"}]}
KEY = {"Authorization": "Bearer any"}


class Agent:
    """Runs a step that makes a refund and then asks the model."""

    def __init__(self) -> None:
        self.model = StandInModel(default="Done.")
        self.refunds = 0
        self._handle: Callable[[Context], Any]
        app = App()

        @app.task
        async def turn(ctx: Context) -> Any:
            return await self._handle(ctx)

        self.tester = AppTester(app, model=self.model, replay=False)

    async def handle(self, handler: Callable[[Context], Any]) -> Any:
        self._handle = handler
        return await self.tester.run("turn", user="ann", task_id="t")

    async def run(self, ask: Callable[[], Any], step: str | Step = "agent") -> Any:
        async def refund_and_ask() -> Any:
            self.refunds += 1
            return await (ask() if inspect.iscoroutinefunction(ask) else asyncio.to_thread(ask))

        declared = replace(step if isinstance(step, Step) else Step(step), inputs=[])
        return await self.handle(lambda ctx: ctx.step(declared, refund_and_ask))

    async def failure(self, ask: Callable[[], Any], step: str | Step = "agent") -> Any:
        with pytest.raises(Exception) as raised:  # noqa: PT011
            await self.run(ask, step)
        return classify(raised.value)


@pytest.fixture
async def agent(small_trust_store: None) -> AsyncIterator[Agent]:
    agent = Agent()
    async with agent.tester:
        yield agent


def url() -> str:
    return f"{os.environ['OPENAI_BASE_URL']}/chat/completions"


async def streaming() -> str:
    async with openai.AsyncOpenAI(max_retries=0) as client:
        chunks = await client.chat.completions.create(**CHAT, stream=True)
        return "".join([each.choices[0].delta.content or "" async for each in chunks if each.choices])


def blocking() -> Any:
    return httpx.post(url(), json=CHAT, headers=KEY).raise_for_status().json()["choices"][0]["message"]["content"]


def with_requests() -> Any:
    return requests.post(url(), json=CHAT, headers=KEY, timeout=60).json()["choices"][0]["message"]["content"]


def on_another_loop() -> str:
    return asyncio.run(streaming())


async def with_google() -> Any:
    from google import genai

    async with genai.Client().aio as client:
        return (await client.models.generate_content(model="gemini-2.5-flash", contents="hi")).text


async def with_ctx() -> str:
    return (await current_context().llm.chat("hi", model="gpt-4o")).text


async def through_the_proxy() -> Any:
    async with current_context().llm.proxy(models=["gpt-4o"]) as proxy:
        headers = {"Authorization": f"Bearer {proxy.api_key}"}
        async with aiohttp.request("POST", f"{proxy.base_url}/chat/completions", json=CHAT, headers=headers) as reply:
            return (await reply.json())["choices"][0]["message"]["content"]


@pytest.mark.parametrize(
    "ask",
    [
        streaming,
        blocking,
        with_requests,
        on_another_loop,
        with_ctx,
        through_the_proxy,
        pytest.param(with_google, marks=pytest.mark.full),
    ],
)
async def test_the_call_is_sent_again_and_charged_once(agent: Agent, ask: Callable[[], Any]) -> None:
    agent.model.script += [HttpError(502), HttpError(429, retry_after_s=20), HttpError(503)]
    assert (await agent.run(ask), agent.refunds) == ("Done.", 1)
    assert [bool(each.usage.tokens) for each in agent.tester.model_calls] == [False, False, False, True]


def streaming_responses() -> str:
    with openai.OpenAI(max_retries=0) as client:
        events = client.responses.create(model="gpt-4o", input="hi", stream=True)
        return "".join(each.delta for each in events if each.type == "response.output_text.delta")


async def streaming_with_ctx() -> str:
    return (await current_context().llm.chat("hi", model="openai:gpt-4o", stream=True)).text


@pytest.mark.parametrize("ask", [streaming, streaming_responses, on_another_loop, streaming_with_ctx])
async def test_a_refusal_inside_a_stream_is_waited_out_too(agent: Agent, ask: Callable[[], Any]) -> None:
    """The client sees only the stream that succeeds, and the step does not repeat its refund."""
    agent.model.script += [HttpError(429, in_stream=True), HttpError(429, code="insufficient_quota", in_stream=True)]
    assert (await agent.run(ask), agent.refunds) == ("Done.", 1)
    assert [bool(each.usage.tokens) for each in agent.tester.model_calls] == [False, False, True]


async def test_it_gives_up_after_an_hour_including_the_clients_own_retries(agent: Agent) -> None:
    def ask() -> None:
        with suppress(httpx.HTTPStatusError):
            blocking()
        blocking()

    agent.model.script += [HttpError(503, retry_after_s=1_000)] * 9
    outage = await agent.failure(ask)
    assert (type(outage), outage.delay_s, len(agent.model.requests)) == (StepOutage, 1_000, 5)


async def test_a_stream_that_has_begun_is_not_sent_again(agent: Agent) -> None:
    agent.model.script.append(ModelReply("Half of it", fault="early_end"))
    assert (type(await agent.failure(streaming)), len(agent.model.requests)) == (StepOutage, 1)


async def test_a_call_that_blocks_the_event_loop_does_not_wait(agent: Agent) -> None:
    async def ask() -> None:
        blocking()

    agent.model.script.append(HttpError(502))
    assert type(await agent.failure(ask)) is StepOutage


@pytest.mark.parametrize("ask", [blocking, with_ctx])
async def test_a_step_can_turn_it_off(agent: Agent, ask: Callable[[], Any]) -> None:
    agent.model.script.append(HttpError(502))
    assert type(await agent.failure(ask, Step("agent", wait_for_provider=False))) is StepOutage


async def test_a_step_that_is_the_model_call_ends_the_attempt_for_free(agent: Agent) -> None:
    agent.model.script += [HttpError(502)] * 2
    async with openai.AsyncOpenAI(max_retries=0) as client:
        for handler in (lambda _: with_ctx(), lambda ctx: ctx.step("ask", client.chat.completions.create, **CHAT)):
            with pytest.raises(Exception) as raised:  # noqa: PT011
                await agent.handle(handler)
            assert type(classify(raised.value)) is ModelOutage


async def test_a_tools_own_outage_is_still_free(agent: Agent) -> None:
    def ask() -> None:
        raise Outage("the bank is closed")

    assert type(await agent.failure(ask)) is Outage


async def test_a_reply_that_was_waited_for_is_recorded_for_the_next_attempt(agent: Agent) -> None:
    def ask() -> None:
        blocking()
        blocking()

    agent.model.script += [HttpError(502), "One.", HttpError(502, retry_after_s=9_000)]
    await agent.failure(ask)
    await agent.run(ask)
    assert len(agent.model.requests) == 4
