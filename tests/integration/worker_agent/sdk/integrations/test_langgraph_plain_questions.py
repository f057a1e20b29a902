"""In a thread, a message answers a node's `interrupt()` that declares no type, but is not taken for a yes."""

from __future__ import annotations

import asyncio
import operator
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage, HumanMessage
from langchain_core.prompts import ChatPromptTemplate
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.config import get_store
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.types import Command, RetryPolicy, Send, interrupt
from pydantic import BaseModel

from coordinator.client import File
from tests.integration.worker_agent.sdk.integrations.test_langgraph import build
from tests.integration.worker_agent.sdk.integrations.test_langgraph_typed_questions import asks, decide, say
from worker_agent import App, Context, Refuse, TaskFailed, current_context
from worker_agent.integrations.langgraph import Checkpointer, durable
from worker_agent.integrations.langgraph.plain_questions import HOW_TO_ANSWER
from worker_agent.testing import AppTester, StandInModel, ToolCall

pytestmark = pytest.mark.usefixtures("small_trust_store")

NO = "no, wrong address"
ASKED_AGAIN = f"approval: Pay?\n\n{HOW_TO_ANSWER}"


@dataclass
class Review:
    is_approved: Any


class CheckedReview(BaseModel):
    is_approved: bool


class Shop(MessagesState, total=False):
    order: str | None
    answers: Annotated[list[str], operator.add]
    form: dict[str, str]
    approved: bool
    either: bool | str
    choice: Literal["pay", "keep"]
    anything: Any
    by_name: dict[str, bool]


def serve(graph: Any, *, model: StandInModel | None = None, guard: Any = None) -> AppTester:
    """Return a tester whose task `chat` calls a graph. Pass a function to get the graph anew in each attempt."""
    app = App()

    @app.task(serial="thread", guard=guard)
    async def chat(message: str) -> Any:
        current = durable(graph() if callable(graph) else graph)
        return (await current.ainvoke({"messages": [("user", message)]}))["messages"][-1].content

    return AppTester(app, model=model)


def reply(text: object) -> dict[str, Any]:
    return {"messages": [AIMessage(str(text))]}


def look_up(_: Any) -> Any:
    return reply(f"Order {interrupt('Order number?')}")


def blocking_subgraph(state: Any) -> Any:
    return build(look_up, state=Shop).invoke(state)


@pytest.mark.parametrize("node", [look_up, build(look_up, state=Shop), blocking_subgraph])
@pytest.mark.parametrize("number", ["7", "0", "A-17"])
async def test_a_message_answers_a_plain_question(node: Any, number: str) -> None:
    """The nodes before the question do not run again."""
    starts: list[object] = []
    async with serve(build(starts.append, node, state=Shop)) as tester:
        assert await say(tester, "Where is it?", number) == ["approval: Order number?", f"Order {number}"]
        assert len(starts) == 1
        assert await say(tester, "And the other?", "8") == ["approval: Order number?", "Order 8"]


async def test_an_entrypoint_gets_the_message() -> None:
    @entrypoint()
    def workflow(state: Any) -> Any:
        return look_up(state)

    async with serve(workflow) as tester:
        assert (await say(tester, "Hi", "7"))[-1] == "Order 7"


@pytest.mark.parametrize(
    ("write", "read"),
    [
        (lambda text: {"order": text}, lambda state: state["order"]),
        (lambda text: Command(update={"order": text}), lambda state: state["order"]),
        (lambda text: {"answers": [text]}, lambda state: state["answers"][0]),
        (lambda text: {"form": {"order": text}}, lambda state: state["form"]["order"]),
        (lambda text: {"anything": text.strip()}, lambda state: state["anything"]),
        (lambda text: {"anything": int(text)}, lambda state: state["anything"]),
        (lambda text: {"messages": [("user", text)]}, lambda state: state["messages"][-1].content),
        (lambda text: {"messages": [HumanMessage(text)]}, lambda state: state["messages"][-1].content),
    ],
)
async def test_a_stored_text_is_an_ordinary_string(write: Callable[..., Any], read: Callable[..., Any]) -> None:
    """Both the asking node's edge and a later node may test whether it is there."""
    builder = StateGraph(Shop).add_node("ask", lambda _: write(interrupt("Order number?")))
    builder.add_node("use", lambda state: reply(read(state) or "none"))
    builder.add_edge(START, "ask").add_conditional_edges("ask", lambda state: "use" if read(state) else "ask")
    async with serve(builder.compile()) as tester:
        assert (await say(tester, "Hi", "7"))[-1] == "7"


USES: dict[str, Callable[[Context, str], Awaitable[object]]] = {
    "model": lambda _, text: ChatOpenAI(model="gpt-4.1").ainvoke(text),
    "messages": lambda _, text: ChatOpenAI(model="gpt-4.1").ainvoke([("user", text)]),
    "template": lambda _, text: ChatPromptTemplate([("user", "{order}")]).ainvoke({"order": text}),
    "tool": lambda _, text: tool("find", description="Find.")(lambda order: order).ainvoke({"order": text}),
    "store": lambda _, text: get_store().aput(("orders",), text, {"order": text}),
    "chat": lambda ctx, text: ctx.llm.chat([{"role": "user", "content": text}]),
    "step": lambda ctx, text: ctx.step("find", lambda order: {"order": order}, text),
    "get": lambda ctx, text: ctx.state.get(text),
    "append": lambda ctx, text: ctx.state.append("orders", text),
    "emit": lambda ctx, text: ctx.emit(text),
}


@pytest.mark.parametrize("use", USES)
async def test_the_node_can_pass_the_message_on(use: str) -> None:
    async def node(_: Any) -> Any:
        order = interrupt("Order number?")
        await USES[use](current_context(), order)
        return reply("Found.")

    async with serve(build(node, state=Shop), model=StandInModel(["Fine."])) as tester:
        await say(tester, "Hi")
        assert await tester.result(await tester.post("chat", "7", user="ann", thread="a")) == "Found."


async def test_a_node_asks_several_questions_and_then_for_a_yes() -> None:
    def node(_: Any) -> Any:
        order = interrupt("Order number?")
        city = interrupt("City?")
        is_approved = interrupt(f"Send {order} to {city}?")
        return {"answers": [order, city], "approved": is_approved}

    def report(state: Any) -> Any:
        return reply([each for each in (*state["answers"], state["approved"]) if each])

    async with serve(build(node, report, state=Shop)) as tester:
        assert (await say(tester, "Hi", "7", "Oslo"))[1:] == ["approval: City?", "approval: Send 7 to Oslo?"]
        assert await decide(tester, answer=True) == "['7', 'Oslo', True]"


async def test_a_node_may_ask_again_until_it_likes_the_answer() -> None:
    def node(_: Any) -> Any:
        order = interrupt("Order number?")
        while not order.isdigit():
            order = interrupt(f"{order} is no number. Which order?")
        return reply(order)

    async with serve(build(node, state=Shop)) as tester:
        assert (await say(tester, "Hi", "x", "7"))[1:] == ["approval: x is no number. Which order?", "7"]


async def test_a_graph_that_loops_asks_each_time() -> None:
    builder = StateGraph(Shop).add_node("ask", lambda _: {"answers": [interrupt("Next?")]})
    builder.add_node("list", lambda state: reply(state["answers"])).add_edge(START, "ask")
    builder.add_conditional_edges("ask", lambda state: "list" if "done" in state["answers"] else "ask")
    async with serve(builder.compile()) as tester:
        assert await say(tester, "Hi", "a", "b", "done") == ["approval: Next?"] * 3 + ["['a', 'b', 'done']"]


def approval_graph(shape: str, payments: list[int]) -> Any:
    """Return one of the ways to write an approval. Each pays for any value that is true in an `if`."""

    def pay(is_approved: object) -> Any:
        if is_approved:
            payments.append(10)
        return reply("Paid." if payments else "Kept.")

    @task
    def ask_task() -> Any:
        return interrupt("Pay?")

    def swallowing(_: Any) -> Any:
        answer = interrupt("Pay?")
        try:
            return pay(answer)
        except Exception:
            return reply("It failed.")

    def after_helper(state: Any) -> Any:
        build(lambda _: None, state=Shop, checkpointer=False).invoke(state)  # It runs again for each answer.
        return pay(interrupt("Pay?"))

    def storing(field: str, wrap: Callable[[Any], Any] = lambda answer: answer) -> Any:
        return lambda _: {field: wrap(interrupt("Pay?"))}

    def paying(field: str, unwrap: Callable[[Any], Any] = lambda stored: stored) -> Any:
        return lambda state: pay(unwrap(state[field]))

    if shape in ("edge", "send"):
        builder = StateGraph(Shop).add_node("pay", paying("approved")).add_edge(START, "ask")
        if shape == "send":
            builder.add_node("ask", lambda _: Command(goto=Send("pay", {"approved": interrupt("Pay?")})))
        else:
            builder.add_node("ask", storing("approved"))
            builder.add_conditional_edges("ask", lambda state: "pay" if state["approved"] else END)
        return builder.compile()

    def to_parent(_: Any) -> Any:
        return Command(graph=Command.PARENT, update={"approved": interrupt("Pay?")})

    shapes: dict[str, list[Any]] = {
        "if": [lambda _: pay(interrupt("Pay?"))],
        "retried": [lambda _: pay(interrupt("Pay?"))],
        "swallowed": [swallowing],
        "after a helper": [after_helper],
        "task": [lambda _: pay(ask_task().result())],
        "bool": [storing("approved"), paying("approved")],
        "any": [storing("anything"), paying("anything")],
        "literal": [storing("choice"), paying("choice")],
        "subgraph": [build(storing("approved"), state=Shop), paying("approved")],
        "parent": [build(to_parent, state=Shop), paying("approved")],
        "dict": [storing("by_name", lambda answer: {"a": answer}), paying("by_name", operator.itemgetter("a"))],
        "dataclass": [storing("anything", Review), paying("anything", operator.attrgetter("is_approved"))],
        "either": [storing("either"), paying("either")],
        "pydantic": [
            storing("anything", lambda answer: CheckedReview(is_approved=answer)),
            paying("anything", operator.attrgetter("is_approved")),
        ],
    }
    graph = build(*shapes[shape], state=Shop)
    if shape == "retried":
        graph.retry_policy = [RetryPolicy(initial_interval=0.01, jitter=False, retry_on=Exception)]
    return graph


SHAPES = ["if", "retried", "swallowed", "task", "edge", "send", "bool", "any", "literal", "subgraph", "parent", "dict"]
SHAPES += ["either", "after a helper"]


@pytest.mark.parametrize("shape", [*SHAPES, "dataclass", "pydantic"])
async def test_a_message_is_never_a_yes(shape: str, caplog: pytest.LogCaptureFixture) -> None:
    """It withdraws the approval, and the graph starts anew. The author learns why."""
    payments: list[int] = []
    async with serve(approval_graph(shape, payments)) as tester:
        assert await say(tester, "Hi", NO, "any news?") == ["approval: Pay?", ASKED_AGAIN, ASKED_AGAIN]
        assert payments == []
        assert await decide(tester, answer=True) == "Paid."
    assert payments == [10]
    assert "response_schema" in caplog.text


@pytest.mark.parametrize("shape", SHAPES)
async def test_the_reason_for_a_no_stays_false_in_a_checkpoint(shape: str) -> None:
    payments: list[int] = []
    graph = approval_graph(shape, payments)
    if "node1" in graph.nodes:  # The paying node then reads the answer from a checkpoint.
        graph.interrupt_before_nodes = ["node1"]
    durable_graph = durable(graph)
    app = App()

    @app.task(serial="thread")
    async def chat(message: str) -> None:
        await durable_graph.ainvoke({"messages": [("user", message)]})
        await durable_graph.ainvoke(None)

    async with AppTester(app) as tester:
        await say(tester, "Hi")
        await decide(tester, answer=NO)
    assert payments == []


async def test_the_reason_for_a_no_can_be_stored_as_a_text() -> None:
    def node(_: Any) -> Any:
        answer = interrupt("Pay?")
        return {"approved": answer, "order": answer}

    async with serve(build(node, lambda state: reply([state["approved"], state["order"]]), state=Shop)) as tester:
        await say(tester, "Hi")
        assert await decide(tester, answer=NO) == f"[False, '{NO}']"


@pytest.mark.parametrize(("answer", "given"), [(True, True), (False, False), (NO, False), ("on", False), (None, False)])
async def test_a_declared_approval_is_true_only_for_a_yes(answer: object, given: bool) -> None:
    async with serve(build(asks(bool, "Pay?"), state=Shop)) as tester:
        await say(tester, "Hi")
        assert await decide(tester, answer=answer) == str(given)


@pytest.mark.parametrize("use", [int, operator.itemgetter("action"), operator.methodcaller("get", "action")])
async def test_a_message_that_the_node_cannot_use_starts_the_graph_anew(use: Callable[..., Any]) -> None:
    def node(state: Any) -> Any:
        return reply("Fine.") if state["messages"][-1].text == "Never mind" else reply(use(interrupt("Which?")))

    async with serve(build(node, state=Shop)) as tester:
        assert await say(tester, "Hi", "Never mind") == ["approval: Which?", "Fine."]


@pytest.mark.parametrize("has_acted", [False, True])
async def test_a_test_of_an_accepted_message_fails_with_advice(has_acted: bool) -> None:
    """To start anew would ask again, and repeat what was done with the first answer."""
    effects: list[str] = []

    async def node(_: Any) -> Any:
        order = interrupt("Order number?")
        if has_acted:
            await current_context().step("refund", effects.append, order)
        else:
            interrupt("Go on?")
        return reply("found" if order else "missing")

    async with serve(build(node, state=Shop)) as tester:
        await say(tester, "Hi")
        turn = await tester.post("chat", "7", user="ann", thread="a")
        with pytest.raises(TaskFailed, match=r"Order number\?.*response_schema=str"):
            await (tester.result(turn) if has_acted else decide(tester, answer=True))
    assert effects == (["7"] if has_acted else [])


@pytest.mark.parametrize("change", ["price", "name", "schema"])
async def test_a_message_for_a_question_that_has_changed_starts_the_graph_anew(change: str) -> None:
    """It does not pause the conversation, as a changed question does after a yes."""
    question = "Pay 10?"
    schema = None
    name = "gate"

    def gate(state: Shop) -> Any:
        return {"approved": interrupt(question, response_schema=schema) is True}

    def graph() -> Any:
        builder = StateGraph(Shop).add_node(name, gate).add_node("act", lambda state: reply(state["approved"]))
        builder.add_node("listen", lambda _: reply("Understood.")).add_edge(name, "act")
        return builder.add_conditional_edges(
            START, lambda state: "listen" if state["messages"][-1].text == NO else name
        ).compile()

    async with serve(graph) as tester:
        await say(tester, "Hi")
        if change == "name":
            name = "renamed"
        elif change == "schema":
            schema = bool
        else:
            question = "Pay 900?"
        assert await say(tester, NO) == ["Understood."]


async def test_a_node_that_skips_its_question_runs_once_and_stops_the_graph() -> None:
    entries: list[str] = []

    def gate(_: Any) -> None:
        if not entries:
            entries.append("asked")
            interrupt("Pay?")
        entries.append("skipped")

    async with serve(build(gate, lambda _: entries.append("paid"), state=Shop)) as tester:
        await say(tester, "Hi")
        with pytest.raises(TaskFailed, match="without asking"):
            await say(tester, NO)
    assert entries == ["asked", "skipped"]


@pytest.mark.parametrize("shape", ["tool", "nested", "graph in a nested tool"])
async def test_a_message_does_not_enter_a_tool(shape: str) -> None:
    """The tool might not ask again, and then pay. The model reads the message."""
    entries = 0

    @tool
    def refund() -> Any:
        """Refund an order."""
        nonlocal entries
        entries += 1
        if shape == "graph in a nested tool":
            return str(build(look_up, state=Shop).invoke({"messages": []}))
        return interrupt("Pay?")

    def graph() -> Any:
        agent = create_agent(ChatOpenAI(model="gpt-4.1"), [refund])
        return agent if shape == "tool" else build(agent, state=MessagesState)

    model = StandInModel([ToolCall("refund", {}), "Fine."])
    async with serve(graph, model=model) as tester:
        assert (await say(tester, "It broke", NO))[-1] == "Fine."
    assert entries == 1
    assert model.requests[-1].parts[-1].text == NO


async def test_a_question_may_be_a_dictionary() -> None:
    async with serve(build(lambda _: reply(interrupt({"question": "Order number?"})), state=Shop)) as tester:
        assert (await say(tester, "Hi", "7"))[-1] == "7"


async def test_a_message_answers_neither_of_two_open_questions() -> None:
    async with serve(build(look_up, lambda _: reply(interrupt("Pay?")), state=Shop, parallel=True)) as tester:
        assert (await say(tester, "Hi", "7"))[-1].endswith(HOW_TO_ANSWER)


@pytest.mark.parametrize("schema", [None, str])
async def test_a_message_after_a_stop_is_no_answer(schema: Any) -> None:
    async with serve(build(asks(schema, "Order number?"), state=Shop)) as tester:
        await say(tester, "Hi")
        await tester.post("chat", "/stop", user="ann", thread="a")
        assert "Order number?" in (await say(tester, "Hello"))[0]


async def test_a_message_from_before_the_question_is_no_answer() -> None:
    has_started = asyncio.Event()
    may_ask = asyncio.Event()

    async def slow(_: Any) -> None:
        has_started.set()
        await may_ask.wait()

    async with serve(build(slow, look_up, state=Shop)) as tester:
        first = asyncio.create_task(tester.post("chat", "Where is it?", user="ann", thread="a"))
        await has_started.wait()
        second = asyncio.create_task(tester.post("chat", "please", user="ann", thread="a"))
        while len(tester.transcript("a", user="ann")) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0)
        may_ask.set()
        await asyncio.gather(first, second)
        assert await say(tester, "7") == ["Order 7"]


async def test_an_edited_answer_replaces_the_first() -> None:
    async with serve(build(look_up, state=Shop)) as tester:
        await say(tester, "Hi", "7")
        *_, first = (each for each in tester.transcript("a", user="ann") if each.type == "user")
        turn = await tester.post("chat", "8", user="ann", thread="a", replaces=first.position)
        assert await tester.result(turn) == "Order 8"


async def test_a_message_with_a_file_is_the_input_so_that_the_file_is_not_lost() -> None:
    def node(state: Any) -> Any:
        return look_up(state) if state["messages"][-1].text == "Hi" else reply(state["messages"][-1].content)

    async with serve(build(node, state=Shop)) as tester:
        await say(tester, "Hi")
        receipt = File(b"Order 7", "text/plain", "receipt.txt")
        turn = await tester.post("chat", "See this", user="ann", thread="a", attachments=[receipt])
        assert "receipt.txt" in await tester.result(turn)


@pytest.mark.parametrize("method", ["astream", "astream_events"])
async def test_a_streaming_handler_gets_the_answer_or_a_new_start(method: str) -> None:
    def node(state: Any) -> Any:
        if state["messages"][-1].text == NO:
            return reply("Understood.")
        order = interrupt("Order number?")
        return reply(f"Paid {order}." if interrupt("Pay?") else "Kept.")

    graph = durable(build(node, state=Shop))
    app = App()

    @app.task(serial="thread")
    async def chat(message: str) -> Any:
        async for _ in getattr(graph, method)({"messages": [("user", message)]}):
            pass
        return (await graph.aget_state({"configurable": {"thread_id": "a"}})).values["messages"][-1].text

    async with AppTester(app) as tester:
        assert (await say(tester, "Hi", "7", NO))[1:] == ["approval: Pay?", "Understood."]
        await say(tester, "Hi", "7")
        assert await decide(tester, answer=True) == "Paid 7."


async def test_the_answer_passes_the_guard() -> None:
    async def guard(ctx: Context, message: str, attachments: list[Any]) -> str:
        if message == "idiot":
            raise Refuse("No.")
        return message.replace("4242", "[card]")

    async with serve(build(look_up, state=Shop), guard=guard) as tester:
        assert (await say(tester, "Hi", "idiot", "4242"))[1:] == ["No.", "Order [card]"]


@pytest.mark.parametrize("prunes", [False, True])
@pytest.mark.parametrize("is_answer", [True, False])
async def test_a_retry_takes_the_message_in_the_same_way(is_answer: bool, prunes: bool) -> None:
    """One attempt ends inside the graph, and another after it."""
    failures = [OSError()]

    def ask(state: Any) -> Any:
        if state["messages"][-1].text == "Hi":
            return {"order" if is_answer else "approved": interrupt("Which?")}
        return None

    def finish(state: Any) -> Any:
        if failures:
            raise failures.pop()
        return reply(state.get("order", "anew"))

    graph = durable(build(ask, finish, state=Shop))
    app = App()

    @app.task(serial="thread")
    async def chat(ctx: Context, message: str) -> Any:
        state = await graph.ainvoke({"messages": [("user", message)]})
        if prunes:
            await Checkpointer().aprune(["a"])
        await ctx.sleep(10)
        return state["messages"][-1].content

    async with AppTester(app) as tester:
        await say(tester, "Hi")
        turn = await tester.post("chat", "7", user="ann", thread="a")
        tester._cluster.driver.apply(tester._cluster.owner.redrive, *tester._find(turn))
        await tester._cluster.settle()
        await tester.advance(60)
        assert await tester.result(turn) == ("7" if is_answer else "anew")
    assert failures == []


@pytest.mark.parametrize(
    ("messages", "read"),
    [
        (["Hi", "7", "Oslo"], ["Hi", "Order number?", "7", "City?", "Oslo", "7 Oslo"]),
        (["Hi", "7", "x"], ["Hi", "Order number?", "7", "[The user was asked: City?", "x", "Oh."]),
    ],
)
async def test_a_later_turn_reads_each_message_once(messages: list[str], read: list[str]) -> None:
    """That includes the answers, which the node has not stored. Only a question without one counts as withdrawn."""

    def node(state: Any) -> Any:
        texts = [each.text.partition("\n")[0] for each in state["messages"]]
        if texts[-1] != "Hi":
            return reply("Oh." if texts[-1] == "x" else texts[:-1])
        order = interrupt("Order number?")
        city = interrupt("City?")
        return reply(f"{order} {city}") if city != "x" else {"approved": city}

    async with serve(build(node, state=Shop)) as tester:
        assert (await say(tester, *messages, "Thanks"))[-1] == str(read)
