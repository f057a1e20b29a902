"""The agents of each framework, and `ctx.llm`, change a user's state beside another turn of that user."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
from langgraph.config import get_store
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from tests.support.servers.scripted_model import ScriptedModel, call, script
from worker_agent import App, Context, StaleRead, current_context
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import run
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.testing import AppTester, ModelRequest, StandInModel

Answer = Callable[[Context, str], Awaitable[object]]


async def add_fact(ctx: Context, fact: str) -> None:
    facts = await ctx.state.get("facts", [])
    await asyncio.sleep(0.02)
    await ctx.state.put("facts", [*facts, fact])


async def remember(fact: str) -> str:
    """Remember a fact."""
    ctx = current_context()
    await ctx.transaction("remember", add_fact, ctx, fact)
    return "Remembered."


async def with_pydantic_ai(ctx: Context, message: str) -> object:
    agent = pydantic_ai.Agent("openai:gpt-4o", name="notes", tools=[remember], capabilities=[Durability()])
    return await agent.run(message)


async def with_openai_agents(ctx: Context, message: str) -> object:
    tools: list[agents.Tool] = [agents.function_tool(remember)]
    return await run(ctx, agents.Agent[None](name="notes", model="gpt-4o", tools=tools), message)


async def with_langgraph(ctx: Context, message: str) -> object:
    model = ChatOpenAI(model="gpt-4o", use_responses_api=True, default_headers={"Connection": "close"})
    graph = durable(create_agent(model, tools=[remember]))
    return await graph.ainvoke({"messages": [("user", message)]}, {"configurable": {"thread_id": ctx.task_id}})


@pytest.mark.filterwarnings("error:this task will fail")
@pytest.mark.parametrize("answer", [with_pydantic_ai, with_openai_agents, with_langgraph])
async def test_parallel_tools_of_two_turns_lose_no_update(model: ScriptedModel, job: str, answer: Answer) -> None:
    app = App()

    @app.task
    async def chat(ctx: Context, name: str) -> None:
        await ctx.state.put("turns", await ctx.state.get("turns", 0) + 1)
        await answer(ctx, script(job + name, [call("remember", fact=name + each) for each in "12"], "done"))

    async with AppTester(app) as tester:
        await asyncio.gather(*(tester.run(chat, {"name": name}, user="ann") for name in "ab"))
    assert sorted(tester.state["ann"]["facts"]) == ["a1", "a2", "b1", "b2"]
    assert tester.state["ann"]["turns"] == 2
    assert model.visits(job + "a") == model.visits(job + "b") == {"model/0": 1, "model/1": 1}


async def count_in_store() -> int:
    item = await get_store().aget(("counts",), "visits")
    count: int = item.value["count"] + 1 if item else 1
    await asyncio.sleep(0.2)
    await get_store().aput(("counts",), "visits", {"count": count})
    return count


async def visit(state: MessagesState) -> Any:
    way = state["messages"][-1].text
    count = await (count_in_store() if way == "plain" else current_context().transaction("count", count_in_store))
    if way == "then ask":
        interrupt("Go on?")
    return {"messages": [("ai", str(count))]}


visits = App()
VISIT: Any = durable(StateGraph(MessagesState).add_node(visit).add_edge(START, "visit").compile())


@visits.task
async def count_visit(ctx: Context, way: str) -> str:
    state = await VISIT.ainvoke({"messages": [("user", way)]}, {"configurable": {"thread_id": ctx.task_id}})
    return str(state["messages"][-1].text)


@pytest.mark.parametrize(("way", "second"), [("plain", "item 'counts/visits' of the store has"), ("transaction", "2")])
async def test_the_store_loses_no_update(way: str, second: str) -> None:
    async with AppTester(visits) as tester:
        runs = [tester.run(count_visit, {"way": way}, user="ann") for _ in range(2)]
        outcomes = sorted(map(str, await asyncio.gather(*runs, return_exceptions=True)))
    assert outcomes[0] == "1"
    assert outcomes[1].startswith(second)


async def test_a_node_that_starts_again_after_an_interrupt_does_not_repeat_its_transaction() -> None:
    async with AppTester(visits) as tester:
        task_id = await tester.start(count_visit, {"way": "then ask"}, user="ann")
        await tester.signal(task_id, tester.waits_for(task_id)[0])
        assert await tester.result(task_id) == "1"


def with_llm(handler: Callable[..., Any], model: StandInModel) -> AppTester:
    app = App()
    app.task(handler)
    return AppTester(app, ClusterConfig(llm=LlmSettings(model="openai:gpt-4o")), model=model)


@pytest.mark.filterwarnings("error:this task will fail")
async def test_a_conflict_repeats_no_shown_reply_and_no_identical_request() -> None:
    async def chat(ctx: Context) -> None:
        number = await ctx.state.get("number", 0) + 1
        await ctx.llm.chat([{"role": "user", "content": "private"}])
        await ctx.state.put("number", number)
        await ctx.llm.chat([{"role": "user", "content": f"shown {number}"}], stream=True)

    model = StandInModel()
    async with with_llm(chat, model) as tester:
        await asyncio.gather(tester.run("chat", user="ann"), tester.run("chat", user="ann"))
    assert sorted(each.prompt for each in model.requests) == ["private", "private", "shown 1", "shown 2"]


async def rewrite(ctx: Context) -> None:
    notes = await ctx.state.get("notes", 0)
    await ctx.llm.chat([{"role": "user", "content": f"It is {await ctx.uuid()}"}])
    reply = await ctx.llm.chat([{"role": "user", "content": f"Rewrite {notes}"}])
    await ctx.state.put("notes", reply.text)


async def test_a_transaction_pays_for_five_tries_and_only_for_new_requests() -> None:
    async def compact(ctx: Context) -> str:
        try:
            await ctx.transaction("rewrite", rewrite, ctx)
        except StaleRead:
            return "later"
        return "done"

    def change_notes(request: ModelRequest) -> str:
        tester.state["ann"]["notes"] = len(model.requests)
        return "short"

    model = StandInModel(default=change_notes)
    async with with_llm(compact, model) as tester:
        assert await tester.run("compact", user="ann") == "later"
    assert [each.prompt.split()[0] for each in model.requests] == ["It", *["Rewrite"] * 5]
