"""In a thread, an `interrupt()` says what it asks for, and the graph gets only an answer of that kind."""

from __future__ import annotations

import json
from contextlib import suppress
from datetime import date
from typing import Any, Literal

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.messages import AIMessage
from langchain_core.tools import StructuredTool
from langchain_openai import ChatOpenAI
from langgraph.func import task
from langgraph.graph import MessagesState
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, interrupt
from pydantic import BaseModel

from coordinator.common.model.errors import InvalidRequest
from tests.integration.worker_agent.sdk.integrations.test_langgraph import build
from tests.integration.worker_agent.sdk.integrations.test_langgraph_typed_questions import asks, decide, say, serve
from worker_agent import App, TaskFailed
from worker_agent.integrations.common.approvals import DENIED
from worker_agent.integrations.langgraph import durable
from worker_agent.testing import AppTester, StandInModel, ToolCall

pytestmark = pytest.mark.usefixtures("small_trust_store")

YES_OR_NO: Any = Literal["yes", "no"]
NO = "no, wrong address"


def reply(text: object) -> dict[str, Any]:
    return {"messages": [AIMessage(str(text))]}


def calls_tool(function: Any, *, metadata: dict[str, Any] | None = None) -> list[Any]:
    """Return the nodes of a graph that calls one tool."""
    request = AIMessage("", tool_calls=[{"name": "pay", "args": {}, "id": "1"}])
    tool = StructuredTool.from_function(function, name="pay", description="Pay.", metadata=metadata)
    tools = ToolNode([tool], handle_tool_errors=True)
    return [lambda _: {"messages": [request]}, tools, lambda state: reply(state["messages"][-1].text)]


@pytest.mark.parametrize("shape", ["node", "subgraph", "task", "tool", "caught"])
async def test_a_question_without_a_schema_fails_with_the_line_to_write(shape: str) -> None:
    def ask() -> Any:
        return reply("Paid." if interrupt("Pay $500? (yes/no)") != "no" else "Kept.")

    def catching(_: Any) -> Any:
        with suppress(Exception):
            return ask()

    shapes: dict[str, list[Any]] = {
        "node": [lambda _: ask()],
        "subgraph": [build(lambda _: ask(), state=MessagesState)],
        "task": [lambda _: task(ask)().result()],
        "tool": calls_tool(ask),
        "caught": [catching],
    }
    async with serve(*shapes[shape]) as tester:
        turn = await tester.post("chat", "Hi", user="ann", thread="a")
        with pytest.raises(TaskFailed, match=r"interrupt\('Pay \$500\? \(yes/no\)', response_schema=bool\)"):
            await tester.result(turn)
        assert not any(each.type == "approval" for each in tester.transcript("a", user="ann"))


async def test_a_handler_that_resumes_the_graph_itself_needs_no_schema() -> None:
    graph = durable(build(lambda _: reply(interrupt("Which?")), state=MessagesState), waits=False)
    app = App()

    @app.task(serial="thread")
    async def chat(message: str) -> Any:
        await graph.ainvoke({"messages": [("user", message)]})
        return (await graph.ainvoke(Command(resume="this")))["messages"][-1].text

    async with AppTester(app) as tester:
        assert await say(tester, "Hi") == ["this"]


@pytest.mark.parametrize(("answer", "outcome"), [(True, "Paid."), (False, "Kept.")])
async def test_approve_or_reject(answer: bool, outcome: str) -> None:
    def node(_: Any) -> Any:
        return reply("Paid." if interrupt("Pay?", response_schema=bool) else "Kept.")

    async with serve(node) as tester:
        assert await say(tester, "Hi", NO) == ["approval: Pay?"] * 2
        assert await decide(tester, answer=answer) == outcome


async def test_code_that_looks_only_for_a_no_gets_one_of_its_words() -> None:
    def node(_: Any) -> Any:
        return reply("Paid." if interrupt("Pay?", response_schema=YES_OR_NO) != "no" else "Kept.")

    async with serve(node) as tester:
        _, again, outcome = await say(tester, "Hi", NO, "No")
    assert (again, outcome) == ('I cannot use that answer. Pay? (Write "yes" or "no".)', "Kept.")


async def test_review_and_edit() -> None:
    def node(_: Any) -> Any:
        mail = interrupt({"instruction": "Correct this mail", "content": "To 1 Elm St."}, response_schema=str)
        return reply(f"Sent: {mail}")

    async with serve(node) as tester:
        question, outcome = await say(tester, "Hi", "To 2 Oak St.")
    assert "To 1 Elm St." in question
    assert outcome == "Sent: To 2 Oak St."


async def test_a_loop_validates_a_number() -> None:
    def node(_: Any) -> Any:
        count = interrupt("How many?", response_schema=int)
        while count <= 0:
            count = interrupt(f"{count} is too few. How many?", response_schema=int)
        return reply(f"{count} tickets")

    async with serve(node, at_most_once=False) as tester:
        replies = await say(tester, "Hi", "0", "-1", "seven", "7")
    assert replies[1:3] == ["0 is too few. How many?", "-1 is too few. How many?"]
    assert replies[-1] == "7 tickets"


class Trip(BaseModel):
    city: str
    day: date


TRIP = {"city": "Oslo", "day": "2030-05-17"}


@pytest.mark.parametrize(
    ("schema", "wrong", "right"),
    [
        (bool, [NO, "yes", 1, None, {"approved": True}], False),
        (Trip, [True, False, NO, {"city": "Oslo"}], TRIP),
        ({"type": "array", "minItems": 1}, [True, False, []], [7]),
    ],
)
async def test_an_answer_that_does_not_fit_is_refused(schema: Any, wrong: list[object], right: object) -> None:
    """The question stays open, and tells clients which buttons fit."""
    async with serve(asks(schema, "Which?")) as tester:
        await say(tester, "Hi")
        approval = tester.transcript("a", user="ann")[-1]
        assert approval.expects
        assert approval.expects.refuses_yes == approval.expects.refuses_no == (schema is not bool)
        assert json.loads(approval.expects.schema)["type"]
        for answer in wrong:
            with pytest.raises(InvalidRequest, match="does not take this answer"):
                await decide(tester, answer=answer)
        assert await decide(tester, answer=right) == repr(Trip.model_validate(TRIP) if schema is Trip else right)


async def test_an_answer_that_fails_the_python_type_is_asked_for_again() -> None:
    async with serve(asks(Trip, "Which?")) as tester:
        await say(tester, "Hi")
        approval = tester.transcript("a", user="ann")[-1]
        await tester.signal(approval.turn, approval.signal, {"city": "Oslo", "day": "soon"})
        assert "Oslo" in await decide(tester, answer=TRIP)


async def test_a_message_must_meet_the_limits_of_a_json_schema() -> None:
    async with serve(asks({"type": "integer", "minimum": 1}, "How many?")) as tester:
        _, again, count = await say(tester, "Hi", "0", "7")
    assert (again.startswith("I cannot use"), count) == (True, "7")


async def test_an_answer_of_staff_that_does_not_fit_is_refused() -> None:
    """The question stays open."""
    graph = durable(build(asks(bool, "Pay?"), state=MessagesState), senders="token/finance")
    app = App()

    @app.task
    async def pay() -> Any:
        return (await graph.ainvoke({"messages": []}))["messages"][-1].text

    async with AppTester(app) as tester:
        task_id = await tester.start(pay, user="ann")
        [signal] = tester.waits_for(task_id)
        with pytest.raises(InvalidRequest, match="still open"):
            await tester.signal(task_id, signal, "yes", sender="token/finance")
        await tester.signal(task_id, signal, False, sender="token/finance")
        assert await tester.result(task_id) == "False"


async def test_a_tool_takes_a_no_whatever_it_asks_for() -> None:
    async with serve(*calls_tool(lambda: interrupt("Which?", response_schema=Trip))) as tester:
        await say(tester, "Hi")
        with pytest.raises(InvalidRequest):
            await decide(tester, answer=True)
        assert await decide(tester, answer=NO) == f"{DENIED} {NO}"


@pytest.mark.parametrize("mode", ["batched", "per_call"])
async def test_the_middleware_takes_only_its_allowed_decisions(mode: Any) -> None:
    """An edit is a yes for one run, with the edited arguments."""
    paid = []

    def pay(amount: int) -> None:
        """Pay."""
        paid.append(amount)
        raise ConnectionError

    def answer(decision: object) -> object:
        return {"decisions": [decision]} if mode == "batched" else decision

    middleware: Any = HumanInTheLoopMiddleware({"pay": {"allowed_decisions": ["edit", "reject"]}}, interrupt_mode=mode)
    app = App()

    @app.task(serial="thread")
    async def chat(message: str) -> Any:
        agent = durable(create_agent(ChatOpenAI(model="gpt-4.1"), [pay], middleware=[middleware]))
        return (await agent.ainvoke({"messages": [{"role": "user", "content": message}]}))["messages"][-1].text

    async with AppTester(app, model=StandInModel([ToolCall("pay", {"amount": 500})])) as tester:
        await say(tester, "Hi")
        for wrong in (True, 7, {"decisions": []}, answer({"type": "approve"}), answer({"type": "edit"})):
            with pytest.raises(InvalidRequest):
                await decide(tester, answer=wrong)
        edit = {"type": "edit", "edited_action": {"name": "pay", "args": {"amount": 50}}}
        with pytest.raises(TaskFailed, match="ConnectionError"):
            await decide(tester, answer=answer(edit))
    assert paid == [50]
