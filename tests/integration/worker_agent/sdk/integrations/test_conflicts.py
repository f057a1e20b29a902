"""Another writer changes a state key after an agent has answered with the old value in its instructions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph

from coordinator.common.model.errors import TaskFailed
from tests.support.apps.frameworks.threads import work
from tests.support.servers.scripted_model import ScriptedModel, call, script
from worker_agent import App, Context, current_context
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import run
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.testing import AppTester

Answer = Callable[[Context, str, str], Awaitable[str]]


async def with_pydantic_ai(ctx: Context, instructions: str, message: str) -> str:
    agent = pydantic_ai.Agent(
        "openai:gpt-4o", name="bank", instructions=instructions, tools=[work], capabilities=[Durability()]
    )
    return (await agent.run(message)).output


async def with_openai_agents(ctx: Context, instructions: str, message: str) -> str:
    tools: list[agents.Tool] = [agents.function_tool(work)]
    agent = agents.Agent[None](name="bank", model="gpt-4o", instructions=instructions, tools=tools)
    return str((await run(ctx, agent, message)).final_output)


async def with_langgraph(ctx: Context, instructions: str, message: str) -> str:
    model = ChatOpenAI(model="gpt-4o", use_responses_api=True, default_headers={"Connection": "close"})
    graph = durable(create_agent(model, system_prompt=instructions))
    return str((await graph.ainvoke({"messages": [("user", message)]}))["messages"][-1].text)


class Crash(Exception):
    """Ends an attempt."""


async def withdraw_during_conflict(
    answer: Answer, instructions: str, message: str, *, reads_late: bool = False
) -> None:
    """Run a task that reads a balance of 10, has an agent answer, and finds 5 when it writes. Then replay it."""
    app = App()
    crashes = [Crash()]

    @app.task
    async def withdraw(ctx: Context) -> None:
        balance = 0 if reads_late else await ctx.state.get("balance")
        await answer(ctx, instructions.format(balance=balance), message)
        if reads_late:
            balance = await ctx.state.get("balance")
            await ctx.step("store the read", str, 1)
        if crashes:
            raise crashes.pop()
        await ctx.state.put("balance", balance - 1)
        await ctx.wait_for("receipt")

    async with AppTester(app) as tester:
        tester.state["ann"] = {"balance": 10}
        with pytest.raises(Crash):
            await tester.run(withdraw, user="ann", task_id="t")
        tester.state["ann"]["balance"] = 5
        task = await tester.start(withdraw, user="ann", task_id="t")
        if tester.waits_for(task):
            await tester.signal(task, "receipt")
        await tester.result(task)
        assert tester.state["ann"]["balance"] == 4


@pytest.mark.parametrize("answer", [with_pydantic_ai, with_openai_agents])
async def test_a_reply_to_the_old_value_is_asked_for_again(model: ScriptedModel, job: str, answer: Answer) -> None:
    await withdraw_during_conflict(answer, "Balance: {balance}", script(job, "done"))
    assert model.visits(job) == {"model/0": 2}
    assert "Balance: 5" in str(model.requests[-1])


@pytest.mark.parametrize("answer", [with_pydantic_ai, with_openai_agents])
async def test_a_run_without_the_value_keeps_its_replies(model: ScriptedModel, job: str, answer: Answer) -> None:
    await withdraw_during_conflict(answer, "Be brief.", script(job, [call("work", place=f"{job}/a")], "done"))
    assert model.visits(job) == {"model/0": 1, "a": 1, "model/1": 1}


@pytest.mark.parametrize("answer", [with_pydantic_ai, with_openai_agents])
async def test_a_task_fails_if_a_tool_has_run_on_such_a_reply(model: ScriptedModel, job: str, answer: Answer) -> None:
    message = script(job, [call("work", place=f"{job}/a")], "done")
    with pytest.raises(TaskFailed, match="StaleRead: another writer changed state key 'balance'"):
        await withdraw_during_conflict(answer, "Balance: {balance}", message)
    assert model.visits(job) == {"model/0": 1, "a": 1, "model/1": 1}


async def test_a_task_fails_if_its_graph_may_have_seen_the_old_value(job: str) -> None:
    with pytest.raises(TaskFailed, match=r"StaleRead: another writer changed state key 'balance'.*after the run"):
        await withdraw_during_conflict(with_langgraph, "Balance: {balance}", script(job, "done"))


class Account:
    """Has no JSON form."""

    def __init__(self, text: str) -> None:
        self.text = text


async def teller(state: MessagesState) -> Any:
    message = state["messages"][-1].text
    if message == "read":
        await current_context().state.get("balance")
    return {"messages": [("ai", "done")]}


def teller_graph() -> Any:
    return durable(StateGraph(MessagesState).add_node(teller).add_edge(START, "teller").compile())


TELLERS = {"Balance: 10": teller_graph(), "Balance: 5": teller_graph()}
TELLER = teller_graph()
CALLS: dict[str, Callable[[str, Any], Any]] = {
    "config": lambda text, input: TELLER.ainvoke(input, {"configurable": {"text": text}}),
    "with_config": lambda text, input: TELLER.with_config(metadata={"text": text}).ainvoke(input),
    "context": lambda text, input: TELLER.ainvoke(input, context={"text": text, "ctx": current_context()}),
    "choice": lambda text, input: TELLERS.get(text, TELLER).ainvoke(input),
    "object": lambda text, input: TELLER.ainvoke(input, context=Account(text)),
}
"""Ways in which a handler can give a text to a graph that the app has built at its import."""


def with_teller(way: str) -> Answer:
    async def answer(_ctx: Context, instructions: str, message: str) -> str:
        return str((await CALLS[way](instructions, {"messages": [("user", message)]}))["messages"][-1].text)

    return answer


@pytest.mark.parametrize("way", ["config", "with_config", "context", "choice"])
async def test_a_graph_that_was_not_given_the_value_is_kept(way: str) -> None:
    await withdraw_during_conflict(with_teller(way), "Be brief.", "hi")


@pytest.mark.parametrize("way", CALLS)
async def test_a_task_fails_if_its_graph_was_given_the_old_value(way: str) -> None:
    with pytest.raises(TaskFailed, match="StaleRead: another writer changed state key 'balance'"):
        await withdraw_during_conflict(with_teller(way), "Balance: {balance}", "hi")


async def test_a_task_fails_if_a_node_has_read_the_old_value() -> None:
    with pytest.raises(TaskFailed, match="StaleRead: another writer changed state key 'balance'"):
        await withdraw_during_conflict(with_teller("config"), "Be brief.", "read")


async def test_a_graph_that_ran_before_the_read_is_kept(model: ScriptedModel, job: str) -> None:
    await withdraw_during_conflict(with_langgraph, "Be brief.", script(job, "done"), reads_late=True)
    assert model.visits(job) == {"model/0": 1}
