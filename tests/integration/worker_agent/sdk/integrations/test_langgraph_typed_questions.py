"""In a thread, a message answers an interrupt that declares a text or a number, and never an approval."""

from __future__ import annotations

import asyncio
from datetime import date
from typing import Annotated, Any, Literal

import pytest
from langchain.agents import create_agent
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.graph import MessagesState
from langgraph.types import interrupt
from pydantic import Field

from coordinator.apps.threads.controls import NOTHING_TO_STOP, STOPPED
from tests.integration.worker_agent.sdk.integrations.test_langgraph import build
from worker_agent import App, Context, Refuse
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.langgraph.typed_questions import DROPPED
from worker_agent.testing import AppTester, StandInModel, ToolCall

pytestmark = pytest.mark.usefixtures("small_trust_store")


def asks(schema: Any, *questions: str) -> Any:
    def node(_: Any) -> Any:
        answers = [repr(interrupt(each, response_schema=schema)) for each in questions]
        return {"messages": [("ai", " ".join(answers))]}

    return node


def serve(*nodes: Any, parallel: bool = False, guard: Any = None, **metadata: Any) -> AppTester:
    graph = durable(build(*nodes, state=MessagesState, parallel=parallel).with_config(metadata=metadata))
    app = App()

    @app.task(serial="thread", guard=guard)
    async def chat(message: str) -> Any:
        if message == "help":
            return "Ask me."
        return (await graph.ainvoke({"messages": [("user", message)]}))["messages"][-1].content

    return AppTester(app)


async def say(tester: AppTester, *messages: str) -> list[str]:
    """Return the last thing that the user sees after each message."""
    replies = []
    for message in messages:
        turn = await tester.post("chat", message, user="ann", thread="a")
        events = tester.transcript("a", user="ann")
        if events[-1].type == "approval":
            replies.append(f"approval: {events[-1].text}")
        else:
            assert await tester.result(turn) == events[-2].text
            replies.append(events[-2].text)
    return replies


async def decide(tester: AppTester, *, answer: object) -> Any:
    question = tester.transcript("a", user="ann")[-1]
    await tester.signal(question.turn, question.signal, answer)
    return await tester.result(question.turn)


@pytest.mark.parametrize(
    ("schema", "wrong", "right", "value"),
    [
        (int, "seven", " 0 ", 0),
        (int | None, "9" * 30, "7", 7),
        (int, "1_0", "7.", 7),
        (Literal["yes", "no"], "yes, but", "Yes!", "yes"),
        (float, "nan", "1.5", 1.5),
        (Annotated[str, Field(min_length=2)], "n", "no", "no"),
        (Literal["red", "blue"], "green", "Blue", "blue"),
        (date, "soon", "2030-05-17", date(2030, 5, 17)),
        ({"type": "integer"}, "1.5", "7", 7),
    ],
)
async def test_the_graph_gets_only_the_declared_type(schema: Any, wrong: str, right: str, value: object) -> None:
    async with serve(asks(schema, "Which?")) as tester:
        question, again, reply, anew = await say(tester, "Hi", wrong, right, right)
    assert (question, reply, anew) == ("Which?", repr(value), "Which?")
    assert again.startswith("I cannot use that answer. Which? (Write ")


@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_wrong_answer_keeps_the_earlier_ones(is_nested: bool) -> None:
    node = asks(int, "A?", "B?")
    async with serve(build(node, state=MessagesState) if is_nested else node, at_most_once=False) as tester:
        assert (await say(tester, "Hi", "x", "1", "x", "2"))[::2] == ["A?", "B?", "1 2"]


async def test_the_user_can_change_the_subject() -> None:
    async with serve(asks(int, "A?")) as tester:
        assert (await say(tester, "Hi", "Never mind", "Forget it", "7"))[2:] == [DROPPED, "A?"]
        assert await say(tester, "help", "7") == ["Ask me.", "A?"]


async def test_parallel_questions_are_asked_in_turn_and_approvals_last() -> None:
    async with serve(asks(bool, "Pay?"), asks(str, "A?"), asks(str, "B?"), parallel=True) as tester:
        assert await say(tester, "Hi", "a", "b") == ["A?", "B?", "approval: Pay?"]
        assert await decide(tester, answer=True) == "'b'"


@pytest.mark.parametrize("schema", [bool, bool | str, Any])
async def test_no_message_answers_an_approval(schema: Any) -> None:
    async with serve(asks(schema, "Pay?")) as tester:
        assert await say(tester, "Hi", "no, wrong address", "1") == ["approval: Pay?"] * 3
        assert await decide(tester, answer=True) == "True"


async def regenerate(tester: AppTester) -> None:
    last_message = [each for each in tester.transcript("a", user="ann") if each.type == "user"][-1]
    await tester.regenerate("chat", last_message.position, user="ann", thread="a")


@pytest.mark.parametrize("approval", ["typed", "typed earlier", "button earlier"])
async def test_a_regenerated_answer_does_not_use_a_yes_again(approval: str) -> None:
    payments = []
    nodes = [asks(bool if approval == "button earlier" else Literal["yes", "no"], "Pay?")]
    if approval != "typed":
        nodes += [asks(str, "Name?"), asks(str, "Email?")]
    async with serve(*nodes, lambda _: payments.append("paid")) as tester:
        await say(tester, "Hi")
        if approval == "button earlier":
            await decide(tester, answer=True)
        else:
            await say(tester, "yes")
        if approval != "typed":
            await say(tester, "Ann", "ann@example.com")
        assert payments == ["paid"]

        await regenerate(tester)
        assert payments == ["paid"]
        assert "Pay?" in [each.text for each in tester.transcript("a", user="ann")[-2:]]
        if approval == "typed":
            await say(tester, "yes")
            assert payments == ["paid", "paid"]


async def test_any_other_answer_can_be_regenerated() -> None:
    async with serve(asks(int, "Order number?")) as tester:
        await say(tester, "Hi", "7")
        await regenerate(tester)
        assert tester.transcript("a", user="ann")[-2].text == "7"
        assert tester.transcript("a", user="ann")[-2].type == "assistant"


@pytest.mark.parametrize("word", ["/stop", "stop", "Stop!"])
async def test_stop_drops_the_question(word: str) -> None:
    async with serve(asks(str, "Tweet?")) as tester:
        assert await say(tester, "Hi", word, "/stop") == ["Tweet?", STOPPED, NOTHING_TO_STOP]
        assert await say(tester, "Hello", "stop it", "/stop") == ["Tweet?", "'stop it'", NOTHING_TO_STOP]


async def test_an_answer_that_is_edited_to_stop_is_none() -> None:
    async with serve(asks(str, "Tweet?")) as tester:
        await say(tester, "Hi", "Hello")
        position = tester.transcript("a", user="ann")[-1].turn_position
        edit = await tester.post("chat", "stop", user="ann", thread="a", replaces=position)
        assert await tester.result(edit) == "Tweet?"


async def test_a_question_that_has_become_an_approval_takes_no_message() -> None:
    schema: Any = str
    async with serve(lambda state: asks(schema, "Pay?")(state)) as tester:
        await say(tester, "Hi")
        schema = bool
        assert await say(tester, "no, wrong address") == ["approval: Pay?"]


async def test_a_message_from_before_the_question_is_no_answer() -> None:
    has_started = asyncio.Event()
    may_ask = asyncio.Event()

    async def slow(_: Any) -> None:
        has_started.set()
        await may_ask.wait()

    async with serve(slow, asks(str, "Address?")) as tester:
        first = asyncio.create_task(tester.post("chat", "Ship it", user="ann", thread="a"))
        await has_started.wait()
        second = asyncio.create_task(tester.post("chat", "please", user="ann", thread="a"))
        while len(tester.transcript("a", user="ann")) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0)
        may_ask.set()
        await first
        assert await tester.result(await second) == "Address?"
        assert await say(tester, "Oslo") == ["'Oslo'"]


async def test_an_answer_passes_the_guard() -> None:
    async def guard(ctx: Context, message: str, attachments: list[Any]) -> str:
        if message == "idiot":
            raise Refuse("No.")
        return message.replace("4242", "[card]")

    async with serve(asks(str, "Which?"), guard=guard) as tester:
        assert await say(tester, "Hi", "idiot", "4242") == ["Which?", "No.", "'[card]'"]


@pytest.mark.parametrize("is_approved", [True, False])
async def test_a_tool_asks_for_a_number_and_then_for_a_yes(is_approved: bool) -> None:
    """Each turn shows a result for each of its calls, and the model keeps the request that began it all."""
    paid = []
    app = App()

    @tool
    def refund() -> str:
        """Refund an order."""
        order = interrupt("Order number?", response_schema=int)
        if interrupt(f"Refund {order}?", response_schema=bool):
            paid.append(order)
        return "Refunded."

    refund.metadata = {"at_most_once": False}

    @app.task(serial="thread")
    async def chat(message: str) -> Any:
        agent = durable(create_agent(ChatOpenAI(model="gpt-4.1"), [refund]))
        return (await agent.ainvoke({"messages": [{"role": "user", "content": message}]}))["messages"][-1].text

    model = StandInModel([ToolCall("refund", {}), "Fine.", "Fine."])
    async with AppTester(app, model=model) as tester:
        assert (await say(tester, "It broke", "x", "7"))[::2] == ["Order number?", "approval: Refund 7?"]
        if is_approved:
            await decide(tester, answer=True)
        await say(tester, "no, wrong address")
        events = tester.transcript("a", user="ann")
    assert paid == ([7] if is_approved else [])
    calls = [(each.turn, call.id) for each in events if each.type == "assistant" for call in each.tool_calls]
    assert calls == [(each.turn, each.tool_call_id) for each in events if each.type == "tool"]
    assert [part.text for part in model.requests[-1].parts].count("It broke") == 1


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("messages", [["No"], ["cancel", "no"], ["cancel", "cancel"], ["cancel", "yes"]])
async def test_a_no_or_an_unusable_message_does_not_enter_the_tool(messages: list[str], is_nested: bool) -> None:
    """It might not ask a second time, and would then pay."""
    entries = 0

    @tool
    def refund() -> Any:
        """Refund an order."""
        nonlocal entries
        entries += 1
        return interrupt("Pay?", response_schema=Literal["yes", "no"])  # type: ignore[call-overload]

    app = App()

    @app.task(serial="thread")
    async def chat(message: str) -> Any:
        agent: Any = create_agent(ChatOpenAI(model="gpt-4.1"), [refund])
        graph = durable(build(agent, state=MessagesState) if is_nested else agent)
        return (await graph.ainvoke({"messages": [("user", message)]}))["messages"][-1].text

    async with AppTester(app, model=StandInModel([ToolCall("refund", {}), "Fine."])) as tester:
        for message in ["It broke", *messages]:
            await tester.result(await tester.post("chat", message, user="ann", thread="a"))
        events = tester.transcript("a", user="ann")
    assert entries == (2 if "yes" in messages else 1)
    calls = [(each.turn, call.id) for each in events if each.type == "assistant" for call in each.tool_calls]
    assert calls == [(each.turn, each.tool_call_id) for each in events if each.type == "tool"]


class Account(MessagesState):
    credit: int


async def test_an_answer_gets_a_fresh_context_and_warns_of_unused_input(caplog: pytest.LogCaptureFixture) -> None:
    def node(state: Any, runtime: Any) -> Any:
        interrupt("Order?", response_schema=int)
        return {"messages": [("ai", f"{state['credit']} {runtime.context['credit']}")]}

    graph = durable(build(node, state=Account))
    fresh = {"credit": 100}
    app = App()

    @app.task(serial="thread")
    async def chat(message: str) -> Any:
        return (await graph.ainvoke({"messages": [("user", message)], **fresh}, context=fresh))["messages"][-1].text

    async with AppTester(app) as tester:
        await say(tester, "Hi")
        assert "context=" not in caplog.text
        fresh = {"credit": 600}
        assert await say(tester, "7") == ["100 600"]
    assert caplog.text.count("ignores ['credit']") == 1
