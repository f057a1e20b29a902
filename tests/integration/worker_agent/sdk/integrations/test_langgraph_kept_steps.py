"""LangGraph runs a node again for the answer to its question. The steps that it has finished do not run again."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from deepagents import create_deep_agent
from langchain_core.messages import AIMessage
from langchain_openai import ChatOpenAI
from langgraph.func import task
from langgraph.graph import MessagesState
from langgraph.types import interrupt

from tests.integration.worker_agent.sdk.integrations.test_langgraph import answer_all, build, serve
from tests.integration.worker_agent.sdk.integrations.test_langgraph_approved_nodes import (
    RETRIES,
    Bank,
    finish,
    is_approved,
    one_node,
)
from tests.integration.worker_agent.sdk.integrations.test_langgraph_declared_questions import calls_tool
from tests.integration.worker_agent.sdk.integrations.test_langgraph_typed_questions import say
from tests.integration.worker_agent.sdk.integrations.test_langgraph_typed_questions import serve as serve_chat
from worker_agent import App, Step, TaskFailed, current_context
from worker_agent.integrations.langgraph import durable
from worker_agent.testing import AppTester, StandInModel, ToolCall

pytestmark = pytest.mark.usefixtures("small_trust_store")


def ask(_: Any = None) -> None:
    is_approved("Go on?")


def ask_in_task() -> None:
    task(ask)(None).result()


def ask_in_subgraph() -> None:
    one_node(ask).invoke({"log": []})


def ask_twice_in_subgraph() -> None:
    build(ask, lambda _: ask()).invoke({"log": []})


INNER_QUESTIONS = [ask_in_task, ask_in_subgraph, ask_twice_in_subgraph]


def step(name: str, function: Callable[..., Any], *arguments: Any) -> Any:
    return current_context().blocking.step(Step(name, inputs=[]), function, *arguments)


async def approve_all(graph: Any) -> Any:
    async with serve(durable(graph)) as tester:
        task_id = await tester.start("turn", user="ann")
        await answer_all(tester, task_id, lambda _: True)
        return await tester.result(task_id), tester.state["ann"]


@pytest.mark.parametrize("question", [ask, *INNER_QUESTIONS])
async def test_a_step_before_a_question_runs_once(question: Callable[[], None]) -> None:
    """langchain-ai/langgraph 6577 and 6792."""
    reserved: list[str] = []

    def reserve(reference: str) -> tuple[str, int]:
        reserved.append(reference)
        return reference, len(reserved)

    def node(_: Any) -> Any:
        reference = str(current_context().blocking.uuid())
        result = step("reserve", reserve, reference)
        question()
        return {"log": [result == (reference, 1)]}

    log, _ = await approve_all(one_node(node))
    assert log == ["in", True]
    assert len(reserved) == 1


async def test_changes_of_state_before_a_question_are_made_once() -> None:
    async def take_seat() -> None:
        state = current_context().state
        await state.put("seats", await state.get("seats", 10) - 1)

    async def node(_: Any) -> None:
        await current_context().transaction("take", take_seat)
        await current_context().state.append("asked", "12A")
        is_approved()

    _, state = await approve_all(one_node(node))
    assert (state["seats"], state["asked"]) == (9, ["12A"])


@pytest.mark.parametrize("place", ["node", "tool"])
async def test_a_step_is_kept_for_the_turn_that_types_the_answer(place: str) -> None:
    bank = Bank()

    def order(_: Any = None) -> None:
        step("pay", bank.pay)
        interrupt("How many?", response_schema=int)

    def request(_: Any) -> Any:
        return {"messages": [AIMessage("", tool_calls=[{"name": "pay", "args": {}, "id": "1"}])]}

    _, tools, _ = calls_tool(lambda: order())
    nodes = [order] if place == "node" else [request, tools]
    async with serve_chat(*nodes, lambda _: {"messages": [("assistant", "Done.")]}) as tester:
        assert (await say(tester, "Hi", "some", "2"))[-1] == "Done."
        assert bank.payments == 1
        await say(tester, "Once more", "3")
    assert bank.payments == 2


async def test_a_step_outlasts_a_retry_before_its_question() -> None:
    bank = Bank()

    def node(_: Any) -> None:
        step("pay", bank.pay)
        bank.mail()
        is_approved()

    async with serve(durable(one_node(node))) as tester:
        with suppress(ConnectionError, TaskFailed):
            await tester.run("turn", user="ann", task_id="t")
        await tester.start("turn", user="ann", task_id="t")
        await answer_all(tester, "t", lambda _: True)
        await tester.result("t")
    assert bank.payments == 1


async def test_a_try_that_has_failed_does_not_succeed_for_the_answer() -> None:
    bank = Bank()

    def mail_and_pay() -> None:
        bank.mail()
        bank.pay()

    def node(_: Any) -> None:
        try:
            step("pay by card", mail_and_pay)
        except ConnectionError:
            step("pay by transfer", bank.pay)
        is_approved()

    await approve_all(one_node(node, retry_policy=RETRIES))
    assert bank.payments == 1


async def test_a_step_that_asks_gets_its_answer() -> None:
    log, _ = await approve_all(one_node(lambda _: {"log": [step("ask", is_approved)]}))
    assert log == ["in", True]


async def test_a_no_counts_although_what_a_step_has_looked_up_has_changed() -> None:
    amounts = [1, 500]
    bank = Bank()

    def node(_: Any) -> None:
        if step("look up", amounts.pop) < 100 or is_approved():
            bank.pay()

    await finish(one_node(node), answer=False)
    assert bank.payments == 0


@pytest.mark.parametrize("question", INNER_QUESTIONS)
@pytest.mark.parametrize("place", ["node", "tool"])
async def test_a_question_from_inside_does_not_repeat_what_a_yes_has_allowed(
    place: str, question: Callable[[], None]
) -> None:
    bank = Bank()

    def pay(_: Any = None) -> None:
        if is_approved():
            bank.pay()
        question()

    graph = one_node(pay)
    if place == "tool":
        tools = build(*calls_tool(lambda: pay()), state=MessagesState)
        graph = one_node(lambda _: tools.invoke({"messages": []}) and None)
    with pytest.raises(TaskFailed, match=rf"interrupt\('Go on\?'\) inside {place} .* yes.*at_most_once"):
        await approve_all(graph)
    assert bank.payments == 1


@pytest.mark.parametrize("question", INNER_QUESTIONS)
async def test_a_node_that_is_safe_to_repeat_may_pay_in_a_step_between_questions(question: Callable[[], None]) -> None:
    bank = Bank()

    def node(_: Any) -> None:
        if is_approved():
            step("pay", bank.pay)
        question()

    await approve_all(one_node(node, metadata={"at_most_once": False}))
    assert bank.payments == 1


async def test_an_approved_subagent_of_a_deep_agent_may_ask() -> None:
    bank = Bank()
    app = App()

    def pay() -> None:
        """Pay."""
        bank.pay()

    @app.task
    async def turn() -> None:
        agent = create_deep_agent(ChatOpenAI(model="gpt-4.1"), [pay], interrupt_on={"task": True, "pay": True})
        await durable(agent).ainvoke({"messages": [("user", "Go.")]})

    delegation = ToolCall("task", {"description": "Pay.", "subagent_type": "general-purpose"})
    async with AppTester(app, model=StandInModel([delegation, ToolCall("pay"), "Paid.", "Done."])) as tester:
        task_id = await tester.start(turn, user="ann")
        assert len(await answer_all(tester, task_id, lambda _: True)) == 2
        await tester.result(task_id)
    assert bank.payments == 1
