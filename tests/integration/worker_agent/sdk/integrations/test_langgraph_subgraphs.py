"""A subgraph that is a node and shares `messages`, such as an agent, appears in a thread like the top level."""

from __future__ import annotations

import asyncio
from typing import Annotated, Any, TypedDict

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain.tools import ToolRuntime
from langchain_core.messages import ToolMessage
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph, add_messages
from langgraph.types import Command, interrupt

from tests.integration.worker_agent.sdk.integrations.test_langgraph import build
from tests.support.apps.frameworks.threads import chat_model, outline
from worker_agent import App
from worker_agent.integrations.langgraph import durable
from worker_agent.testing import AppTester, ModelReply, StandInModel, ToolCall

PAYING = ModelReply("Let me pay.", tool_calls=[ToolCall("pay")])


@tool
def pay() -> str:
    """Pay."""
    return "paid"


def serve(compiled: Any, model: StandInModel) -> AppTester:
    graph = durable(compiled)
    app = App()

    @app.task(serial="thread")
    async def chat(message: str) -> Any:
        return (await graph.ainvoke({"messages": [("user", message)]}))["messages"][-1].text

    return AppTester(app, model=model)


async def post(tester: AppTester, message: str = "Hi") -> str:
    return await tester.post("chat", message, user="ann", thread="a")


def shown(tester: AppTester) -> list[str]:
    return outline(tester.transcript("a", user="ann"))


def team(*nodes: Any, **options: Any) -> Any:
    return build(*nodes, state=MessagesState, **options)


@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("checkpointer", [None, True])
async def test_agents_stream_their_messages_in_order(depth: int, checkpointer: Any) -> None:
    graph = team(create_agent(chat_model(), [pay], checkpointer=checkpointer), create_agent(chat_model()))
    model = StandInModel([PAYING, "It is paid.", "Anything else?"] * 2)
    async with serve(graph if depth == 1 else team(graph), model) as tester:
        for _ in range(2):
            await tester.result(await post(tester))
        assert shown(tester) == 2 * [
            *("assistant Let me pay. pay", "tool paid", "assistant It is paid."),
            *("assistant Anything else?", "end succeeded"),
        ]
        assert tester.output == 2 * ["Let ", "me ", "pay.", "It ", "is ", "paid.", "Anything ", "else?"]


async def test_a_finished_payment_outlasts_a_stop() -> None:
    is_working = asyncio.Event()

    @tool
    async def ship() -> None:
        """Ship."""
        is_working.set()
        await asyncio.Event().wait()

    model = StandInModel([PAYING, ToolCall("ship"), "Fine."])
    async with serve(team(create_agent(chat_model(), [pay, ship])), model) as tester:
        first = asyncio.create_task(post(tester))
        await is_working.wait()
        await post(tester, "stop")
        await first
        assert shown(tester)[:3] == ["assistant Let me pay. pay", "tool paid", "assistant ship"]
        await tester.result(await post(tester, "And now?"))
    paid, shipped = (part.text for part in model.requests[-1].parts if part.kind == "tool_result")
    assert paid == "paid"
    assert shipped.startswith("Outcome unknown")


async def test_an_approval_follows_its_call_and_a_replay_shows_nothing_twice() -> None:
    agent = create_agent(chat_model(), [pay], middleware=[HumanInTheLoopMiddleware({"pay": True})])
    async with serve(team(agent), StandInModel([PAYING, "Done."])) as tester:
        turn = await post(tester)
        await tester.advance(86_400)
        await tester.signal(turn, tester.waits_for(turn)[0], True, sender="user")
        assert shown(tester) == [
            *("assistant Let me pay. pay", "approval pay", "answer true"),
            *("tool paid", "assistant Done.", "end succeeded"),
        ]


async def test_a_typed_question_in_a_tool_leaves_no_call_without_a_result() -> None:
    @tool
    def refund() -> str:
        """Refund."""
        return f"refunded {interrupt('Which order?', response_schema=int)}"

    async with serve(team(create_agent(chat_model(), [refund])), StandInModel([ToolCall("refund"), "Done."])) as tester:
        for message in "Hi", "7":
            await tester.result(await post(tester, message))
        call, _, *rest = shown(tester)
        assert rest == ["assistant Which order?", "end succeeded", call, "tool refunded 7", "assistant Done.", rest[1]]


async def test_a_handoff_to_the_parent_is_shown_once() -> None:
    @tool
    def transfer(runtime: ToolRuntime) -> Command[Any]:
        """Hand off to billing."""
        messages = [*runtime.state["messages"], ToolMessage("transferred", tool_call_id=runtime.tool_call_id)]
        return Command(goto="billing", update={"messages": messages}, graph=Command.PARENT)

    builder = StateGraph(MessagesState).add_node("triage", create_agent(chat_model(), [transfer]))
    builder.add_node("billing", create_agent(chat_model(), [pay])).add_edge(START, "triage")
    async with serve(builder.compile(), StandInModel([ToolCall("transfer"), PAYING, "Done."])) as tester:
        await tester.result(await post(tester))
        assert shown(tester) == [
            *("assistant transfer", "tool transferred", "assistant Let me pay. pay"),
            *("tool paid", "assistant Done.", "end succeeded"),
        ]


async def test_parallel_agents_do_not_mix_their_text() -> None:
    graph = team(create_agent(chat_model(), [pay]), create_agent(chat_model(), [pay]), parallel=True)
    async with serve(graph, StandInModel(["One two three.", "Four five six."])) as tester:
        await tester.result(await post(tester))
        assert sorted(shown(tester)[:2]) == ["assistant Four five six.", "assistant One two three."]


class Findings(TypedDict):
    notes: Annotated[list[Any], add_messages]


@pytest.mark.parametrize("kind", ["called by a node", "another output"])
async def test_other_subgraphs_stay_private(kind: str) -> None:
    agent: Any = create_agent(chat_model(), [pay])

    async def call(state: MessagesState) -> None:
        await agent.ainvoke(state)

    hidden = StateGraph(MessagesState, output_schema=Findings).add_node("agent", agent).add_edge(START, "agent")
    graph = team(call if kind == "called by a node" else hidden.compile(), lambda _: {"messages": [("ai", "Done.")]})
    async with serve(graph, StandInModel([PAYING, "Private."])) as tester:
        await tester.result(await post(tester))
        assert shown(tester) == ["assistant Done.", "end succeeded"]
        assert tester.output == ["Done."]
