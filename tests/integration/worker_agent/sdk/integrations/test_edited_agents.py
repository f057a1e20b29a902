"""An agent of any framework goes on after a deployment has edited its instructions, its tools' texts or its model."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.tools import StructuredTool
from langchain_openai import ChatOpenAI

from tests.support.apps.frameworks.threads import pay, work
from tests.support.histories import with_history
from tests.support.servers.scripted_model import ScriptedModel, call, script
from worker_agent import App, Context, current_context
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import StateSession, run
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.testing import AppTester, StandInModel, ToolCall


@dataclass(frozen=True)
class Version:
    """What people edit."""

    instructions: str = "Be brief."
    description: str = "Does it."
    model: str = "gpt-4o"
    temperature: float = 0.2

    def prompt(self) -> str:
        return f"{self.instructions} It is {datetime.now(UTC)}."


def pydantic_agent(version: Version, model: str) -> pydantic_ai.Agent[None, str]:
    tools = [
        pydantic_ai.Tool[None](work, description=version.description),
        pydantic_ai.Tool[None](pay, description=version.description, requires_approval=True),
    ]
    return pydantic_ai.Agent(
        f"openai:{model}",
        name="shop",
        system_prompt=version.prompt(),
        instructions=version.prompt,
        model_settings={"temperature": version.temperature},
        tools=tools,
        capabilities=[Durability()],
    )


async def with_pydantic_ai(ctx: Context, version: Version, message: str) -> str:
    return (await pydantic_agent(version, version.model).run(message, **await with_history())).output


async def with_pydantic_ai_and_the_model_of_the_run(ctx: Context, version: Version, message: str) -> str:
    agent = pydantic_agent(version, Version().model)
    return (await agent.run(message, model=f"openai:{version.model}", **await with_history())).output


async def with_openai_agents(ctx: Context, version: Version, message: str) -> str:
    agent = agents.Agent[None](
        name="shop",
        model=version.model,
        instructions=version.prompt(),
        model_settings=agents.ModelSettings(temperature=version.temperature),
        tools=[
            agents.function_tool(work, description_override=version.description),
            agents.function_tool(pay, description_override=version.description, needs_approval=True),
        ],
    )
    return str((await run(ctx, agent, message, session=StateSession(ctx))).final_output)


async def with_langgraph(ctx: Context, version: Version, message: str) -> str:
    # LangChain shares its connections within a process, but each test has its own event loop.
    model = ChatOpenAI(
        model=version.model,
        temperature=version.temperature,
        use_responses_api=True,
        default_headers={"Connection": "close"},
    )
    tools = [StructuredTool.from_function(coroutine=each, description=version.description) for each in (work, pay)]
    middleware: Any = [HumanInTheLoopMiddleware({"pay": True})]
    graph = durable(create_agent(model, tools, system_prompt=version.prompt(), middleware=middleware))
    return str((await graph.ainvoke({"messages": [("user", message)]}))["messages"][-1].text)


@pytest.mark.parametrize(
    "answer", [with_pydantic_ai, with_pydantic_ai_and_the_model_of_the_run, with_openai_agents, with_langgraph]
)
async def test_a_turn_survives_an_edit_and_its_rollback(
    model: ScriptedModel, job: str, answer: Callable[[Context, Version, str], Awaitable[str]]
) -> None:
    """Each happens during an approval. No reply is paid for twice, and no tool runs twice."""
    app = App()
    deployed = Version()
    edited = replace(deployed, instructions="Be kind.", description="Does it well.", model="gpt-4.1", temperature=0.7)

    @app.task(serial="thread")
    async def chat(ctx: Context, message: str) -> str:
        return await answer(ctx, deployed, message)

    replies = [[call(tool, place=f"{job}/{place}")] for tool, place in (("work", "a"), ("pay", "b"), ("pay", "c"))]
    models = []
    async with AppTester(app) as tester:
        turn = await tester.post(chat, script(job, *replies, "done"), user="ann", thread="a")
        for deployed in edited, Version():  # noqa: B007
            (signal,) = tester.waits_for(turn)
            await tester.signal(turn, signal, sender="user")
            models.append(model.requests[-1]["model"])
        assert await tester.result(turn) == "done"

    assert models == ["gpt-4.1", "gpt-4o"]
    assert model.visits(job) == dict.fromkeys(["a", "b", "c", "model/0", "model/1", "model/2", "model/3"], 1)


class Shop:
    def __init__(self) -> None:
        self.price = 10
        self.charged: list[int] = []

    async def look_up_price(self, item: str) -> int:
        return self.price

    async def charge(self, price: int) -> None:
        self.charged.append(price)


async def test_a_tool_that_asks_about_a_looked_up_price_charges_that_price() -> None:
    """This is the way that the guide to Pydantic AI recommends."""
    shop = Shop()
    app = App()
    agent = pydantic_ai.Agent("openai:gpt-4.1", name="shop", capabilities=[Durability()])

    @agent.tool_plain(durable=False, sequential=True)
    async def buy(item: str) -> str:
        ctx = current_context()
        price = await ctx.step("look up", shop.look_up_price, item)
        if await ctx.wait_for("buy", senders="user", prompt=f"Buy {item} for {price}?") is not True:
            return "The user said no."
        await ctx.step("charge", shop.charge, price)
        return "Bought."

    @app.task
    async def turn(message: str) -> str:
        return (await agent.run(message, **await with_history())).output

    async with AppTester(app, model=StandInModel([ToolCall("buy", {"item": "tea"}), "Done."])) as tester:
        task_id = await tester.post(turn, "Buy tea.", user="ann", thread="t")
        [approval] = [each for each in tester.transcript("t", user="ann") if each.type == "approval"]
        assert approval.text == "Buy tea for 10?"
        shop.price = 900
        await tester.signal(task_id, "buy", sender="user")
        assert await tester.result(task_id) == "Done."
    assert shop.charged == [10]
