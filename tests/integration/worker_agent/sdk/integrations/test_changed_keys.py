"""A conversation goes on after the provider's key has changed, although its reasoning is signed for the old one."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
from openai import AsyncOpenAI

from worker_agent import App, Context
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import StateSession, run
from worker_agent.integrations.pydantic_ai import Durability, History
from worker_agent.testing import AppTester, ModelReply, ModelRequest, StandInModel, ToolCall

pytestmark = pytest.mark.full

OPENAI_MODEL = "gpt-6.1-terra"


def look() -> str:
    """Look something up."""
    return "seen"


async def with_pydantic_ai(model: str, ctx: Context, message: str) -> None:
    agent = pydantic_ai.Agent(
        model, name="a", tools=[look], model_settings={"thinking": True}, capabilities=[Durability()]
    )
    history = History(ctx)
    await agent.run(message, message_history=await history.load(), capabilities=[history])


async def with_openai_agents(ctx: Context, message: str) -> None:
    async with AsyncOpenAI() as client:
        model = agents.OpenAIResponsesModel(OPENAI_MODEL, client)
        agent = agents.Agent[None](name="a", model=model, tools=[agents.function_tool(look)])
        await run(ctx, agent, message, session=StateSession(ctx))


async def with_langgraph(ctx: Context, message: str) -> None:
    # LangChain shares its connections within a process, but each test has its own event loop.
    model = ChatOpenAI(model=OPENAI_MODEL, use_responses_api=True, default_headers={"Connection": "close"})
    await durable(create_agent(model, [look])).ainvoke({"messages": [("user", message)]})


AGENTS: dict[str, Callable[[Context, str], Awaitable[None]]] = {
    "pydantic_ai": partial(with_pydantic_ai, f"openai:{OPENAI_MODEL}"),
    "pydantic_ai with Claude": partial(with_pydantic_ai, "anthropic:claude-sonnet-5-5"),
    "openai_agents": with_openai_agents,
    "langgraph": with_langgraph,
}


def answer(request: ModelRequest) -> ModelReply:
    if request.parts[-1].kind == "tool_result":
        return ModelReply("Fine.", reasoning="That will do.")
    return ModelReply(tool_calls=[ToolCall("look")], reasoning="I should look.")


@pytest.mark.parametrize("name", AGENTS)
@pytest.mark.parametrize("serial", ["thread", True])
async def test_a_new_key_costs_one_refused_request(name: str, serial: Any) -> None:
    app = App()

    @app.task(serial=serial)
    async def chat(ctx: Context, message: str) -> None:
        await AGENTS[name](ctx, message)

    model = StandInModel(default=answer)
    async with AppTester(app, model=model) as tester:

        async def say(message: str) -> None:
            if serial == "thread":
                await tester.result(await tester.post(chat, message, user="ann", thread="a"))
            else:
                await tester.run(chat, {"message": message}, user="ann")

        await say("one")
        # The tester restores the variables.
        os.environ.update(OPENAI_API_KEY="new", ANTHROPIC_API_KEY="new")
        await say("two")
        await say("three")

    assert len(model.refusals) == 1
    said = [part.text for part in model.requests[-1].parts if part.kind in ("text", "tool_result")]
    assert said == ["one", "seen", "Fine.", "two", "seen", "Fine.", "three", "seen"]
