"""In a thread, an `interrupt()` says what it asks for, and the graph gets only an answer of that kind."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Literal

import pytest
from langchain_core.messages import AIMessage
from langchain_core.tools import StructuredTool
from langgraph.func import task
from langgraph.graph import MessagesState
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, interrupt

from tests.integration.worker_agent.sdk.integrations.test_langgraph import build
from tests.integration.worker_agent.sdk.integrations.test_langgraph_typed_questions import decide, say, serve
from worker_agent import App, TaskFailed
from worker_agent.integrations.langgraph import durable
from worker_agent.testing import AppTester

pytestmark = pytest.mark.usefixtures("small_trust_store")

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
        return reply("Paid." if interrupt("Pay?", response_schema=Literal["yes", "no"]) != "no" else "Kept.")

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

    async with serve(node) as tester:
        replies = await say(tester, "Hi", "0", "-1", "seven", "7")
    assert replies[1:3] == ["0 is too few. How many?", "-1 is too few. How many?"]
    assert replies[-1] == "7 tickets"
