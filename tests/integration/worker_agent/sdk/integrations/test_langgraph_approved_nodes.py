"""One yes allows one run of a node's own code. What the node has journaled is replayed as usual."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any, Literal

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_openai import ChatOpenAI
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import RetryPolicy, interrupt

from tests.integration.worker_agent.sdk.integrations.test_langgraph import Log, answer_all, build, serve
from tests.integration.worker_agent.sdk.integrations.test_langgraph_declared_questions import calls_tool
from tests.integration.worker_agent.sdk.integrations.test_langgraph_typed_questions import say
from tests.integration.worker_agent.sdk.integrations.test_langgraph_typed_questions import serve as serve_chat
from worker_agent import App, OutcomeUnknown, Step, TaskFailed, Throttled, current_context
from worker_agent.common.conversation.tool_results import OUTCOME_UNKNOWN
from worker_agent.integrations.langgraph import durable
from worker_agent.sdk.adapter import block_on
from worker_agent.testing import AppTester, ModelReply, StandInModel, ToolCall

pytestmark = pytest.mark.usefixtures("small_trust_store")

YES_OR_NO: Any = Literal["yes", "no"]
RETRIES = RetryPolicy(initial_interval=0.001, jitter=False)


class Bank:
    """Counts payments. Its mail fails once."""

    def __init__(self, error: BaseException | None = None) -> None:
        self.payments = 0
        self._errors = [error or ConnectionError("the mail has failed")]

    def pay(self) -> None:
        self.payments += 1

    def mail(self) -> None:
        if self._errors:
            raise self._errors.pop()

    def pay_and_mail(self) -> None:
        self.pay()
        self.mail()


def is_approved(question: str = "Pay?") -> Any:
    return interrupt(question, response_schema=bool)


def one_node(node: Any, **options: Any) -> Any:
    return StateGraph(Log).add_node("pay", node, **options).add_edge(START, "pay").compile()


async def finish(graph: Any, answer: object = True) -> None:
    """Give every question the same answer, and retry the task after the bank's failure."""
    async with serve(durable(graph)) as tester:
        with suppress(ConnectionError, TaskFailed):
            await tester.start("turn", user="ann", task_id="t")
            await answer_all(tester, "t", lambda _: answer)
            await tester.result("t")
            return
        await tester.run("turn", user="ann", task_id="t")


@pytest.mark.parametrize("is_cut_off", [False, True])
@pytest.mark.parametrize("shape", ["node", "retry policy", "retried parent", "blocking subgraph", "task", "step"])
async def test_a_node_does_not_run_again_on_the_same_yes(shape: str, is_cut_off: bool) -> None:
    bank = Bank(Throttled(0.01) if is_cut_off else None)

    def node(_: Any) -> None:
        if is_approved():
            bank.pay_and_mail()

    async def with_step(_: Any) -> None:
        if is_approved():
            bank.pay()
            await current_context().step("mail", bank.mail)

    graphs = {
        "node": one_node(node),
        "retry policy": one_node(node, retry_policy=RETRIES),
        "retried parent": one_node(one_node(node), retry_policy=RETRIES),
        "blocking subgraph": one_node(lambda state: one_node(node).invoke(state)),
        "task": one_node(lambda _: task(node)(None).result(), retry_policy=RETRIES),
        "step": one_node(with_step),
    }
    with pytest.raises(OutcomeUnknown, match=r"got a yes and did not finish.*at_most_once"):
        await finish(graphs[shape])
    assert bank.payments == 1


async def test_a_declared_word_is_a_yes_too() -> None:
    bank = Bank()

    def node(_: Any) -> None:
        if interrupt("Pay?", response_schema=YES_OR_NO) == "yes":
            bank.pay_and_mail()

    with pytest.raises(OutcomeUnknown):
        await finish(one_node(node), "yes")
    assert bank.payments == 1


@pytest.mark.parametrize("policy", [None, RETRIES])
@pytest.mark.parametrize("shape", ["step", "single step", "task", "wait", "failure before the question"])
async def test_a_retry_goes_on_if_it_cannot_pay_twice(shape: str, policy: Any) -> None:
    bank = Bank()
    entries = 0

    @task
    def pay_task() -> None:
        bank.pay()

    async def node(_: Any) -> None:
        nonlocal entries
        entries += 1
        ctx = current_context()
        if shape == "failure before the question":
            if entries > 1:
                bank.mail()
            is_approved()
            bank.pay()
            return
        is_approved()
        if shape == "wait":
            await ctx.sleep(0)
            bank.mail()
            bank.pay()
        elif shape == "task":
            await pay_task()
        else:
            await ctx.step(Step("pay", inputs=[], at_most_once=shape == "single step"), bank.pay)
        bank.mail()

    await finish(one_node(node, retry_policy=policy))
    assert bank.payments == 1


async def pay_invoices(action: Callable[[str], Any], answers: list[Any], *, place: str, **metadata: Any) -> None:
    """Ask about three invoices in one node or tool."""
    schema: Any = Literal["yes", "no", "approve", "reject"] if isinstance(answers[0], str) else bool

    def invoices(_: Any = None) -> None:
        for name in "ABC":
            if interrupt(f"Pay {name}?", response_schema=schema) in (True, "yes", "approve"):
                action(name)

    graph = one_node(invoices, metadata=metadata)
    if place == "tool":
        graph = build(*calls_tool(lambda: invoices(), metadata=metadata), state=MessagesState)
    app = App()

    @app.task
    async def turn() -> None:
        await durable(graph).ainvoke({"log": [], "messages": []})

    async with AppTester(app) as tester:
        task_id = await tester.start(turn, user="ann")
        await answer_all(tester, task_id, lambda question: answers["ABC".index(question[4])])
        await tester.result(task_id)


@pytest.mark.parametrize("answers", [[True, True, False], ["yes", "yes", "no"], ["approve", "approve", "reject"]])
@pytest.mark.parametrize("place", ["node", "tool"])
async def test_a_question_after_an_answer_fails_before_anything_is_repeated(place: str, answers: list[Any]) -> None:
    paid: list[str] = []
    with pytest.raises(TaskFailed, match=r"interrupt\('Pay B\?'\) after an answer.*@task.*at_most_once"):
        await pay_invoices(paid.append, answers, place=place)
    assert paid == ["A"]


@pytest.mark.parametrize(
    ("place", "answers", "expected"),
    [("node", [True, True, False], "AB"), ("node", [True, False, True], "AC"), ("tool", [True, True, True], "ABC")],
)
async def test_a_node_that_acts_in_a_task_may_ask_again(place: str, answers: list[Any], expected: str) -> None:
    paid: list[str] = []

    @task
    def pay(name: str) -> None:
        paid.append(name)

    await pay_invoices(lambda name: pay(name).result(), answers, place=place, at_most_once=False)
    assert paid == list(expected)


@pytest.mark.parametrize("place", ["node", "tool"])
async def test_a_task_does_not_excuse_an_action_beside_it(place: str) -> None:
    paid: list[str] = []

    @task
    def send_receipt() -> None:
        pass

    def pay(name: str) -> None:
        paid.append(name)
        send_receipt().result()

    with pytest.raises(TaskFailed, match="after an answer"):
        await pay_invoices(pay, [True, True, False], place=place)
    assert paid == ["A"]


@pytest.mark.parametrize("place", ["node", "tool"])
async def test_a_node_that_is_safe_to_repeat_may_ask_again(place: str) -> None:
    approved: set[str] = set()
    await pay_invoices(approved.add, [True, True, True], place=place, at_most_once=False)
    assert approved == set("ABC")


@pytest.mark.parametrize(("schema", "answer"), [(bool, False), (str, "yes"), (int, 1)])
async def test_a_node_without_a_yes_is_retried(schema: Any, answer: object) -> None:
    bank = Bank()

    def node(_: Any) -> None:
        interrupt("Which?", response_schema=schema)
        bank.mail()

    await finish(one_node(node), answer)


async def test_a_node_may_declare_that_it_is_safe_to_repeat() -> None:
    bank = Bank()
    await finish(one_node(lambda _: bank.pay_and_mail() if is_approved() else None, metadata={"at_most_once": False}))
    assert bank.payments == 2


async def test_the_failure_of_another_node_does_not_cut_off_an_approved_one() -> None:
    bank = Bank()
    has_failed = asyncio.Event()

    async def paying(state: Log) -> None:
        is_approved()
        await has_failed.wait()
        await current_context().step("pay", bank.pay)

    async def failing(state: Log) -> None:
        interrupt("Go on?")
        has_failed.set()
        bank.mail()

    builder = StateGraph(Log).add_node(paying).add_node(failing, metadata={"at_most_once": False})
    await finish(builder.add_edge(START, "paying").add_edge(START, "failing").compile())
    assert bank.payments == 1


async def test_the_failure_of_another_tool_does_not_cut_off_an_approved_one() -> None:
    bank = Bank()
    has_started = asyncio.Event()
    has_failed = asyncio.Event()

    async def pay() -> str:
        """Pay."""
        has_started.set()
        await has_failed.wait()
        await current_context().step("pay", bank.pay)
        return "paid"

    async def mail() -> str:
        """Mail."""
        await has_started.wait()
        has_failed.set()
        bank.mail()
        return "mailed"

    middleware: Any = HumanInTheLoopMiddleware({"pay": True})
    app = App()

    @app.task
    async def turn() -> Any:
        agent = durable(create_agent(ChatOpenAI(model="gpt-4.1"), [pay, mail], middleware=[middleware]))
        state = await agent.ainvoke({"messages": [{"role": "user", "content": "Go."}]})
        return sorted(each.text for each in state["messages"] if each.type == "tool")

    both = ModelReply(tool_calls=[ToolCall("pay"), ToolCall("mail")])
    async with AppTester(app, model=StandInModel([both, "Done."])) as tester:
        await tester.start(turn, user="ann", task_id="t")
        await answer_all(tester, "t", lambda _: True)
        assert await tester.run(turn, user="ann", task_id="t") == ["mailed", "paid"]
    assert bank.payments == 1


@pytest.mark.parametrize("fails_in_step", [False, True])
async def test_a_retry_policy_does_not_repeat_a_step_that_runs_at_most_once(fails_in_step: bool) -> None:
    bank = Bank()

    async def node(_: Any) -> None:
        step = Step("pay", inputs=[], at_most_once=True)
        await current_context().step(step, bank.pay_and_mail if fails_in_step else bank.pay)
        bank.mail()

    with pytest.raises(ConnectionError) if fails_in_step else nullcontext():
        await finish(one_node(node, retry_policy=RETRIES))
    assert bank.payments == 1


async def test_another_task_does_not_continue_a_tool_on_the_same_yes() -> None:
    bank = Bank(Throttled(0.01))
    graph = durable(build(*calls_tool(lambda: bank.pay_and_mail() if is_approved() else None), state=MessagesState))
    app = App()

    @app.task
    async def turn(is_new: bool) -> Any:
        state = await graph.ainvoke({"messages": []} if is_new else None, {"configurable": {"thread_id": "t"}})
        return state["messages"][-1].text

    async with AppTester(app) as tester:
        await answer_all(tester, await tester.start(turn, {"is_new": True}, user="ann"), lambda _: True)
        assert await tester.run(turn, {"is_new": False}, user="ann") == OUTCOME_UNKNOWN
    assert bank.payments == 1


async def test_a_text_does_not_approve_its_tool() -> None:
    """The tool's error is handled as without a question."""
    bank = Bank()

    def look_up() -> None:
        interrupt("Order number?", response_schema=str)
        bank.mail()

    graph = durable(build(*calls_tool(look_up), state=MessagesState))
    app = App()

    @app.task(serial="thread")
    async def chat(message: str) -> Any:
        return (await graph.ainvoke({"messages": [("user", message)]}))["messages"][-1].text

    async with AppTester(app) as tester:
        await tester.post(chat, "Hi", user="ann", thread="a")
        told = await tester.result(await tester.post(chat, "A-7", user="ann", thread="a"))
    assert "the mail has failed" in told
    assert OUTCOME_UNKNOWN not in told


@pytest.mark.parametrize("schema", [bool, str])
@pytest.mark.parametrize("place", ["node", "tool"])
async def test_a_question_does_not_repeat_a_step_that_runs_at_most_once(place: str, schema: Any) -> None:
    """LangGraph would run the code again from its top for the answer."""
    bank = Bank()

    def refund(_: Any = None) -> None:
        is_approved()
        block_on(current_context().step(Step("pay", inputs=[], at_most_once=True), bank.pay))
        interrupt("Send a receipt?", response_schema=schema)

    nodes = [refund] if place == "node" else calls_tool(lambda: refund())
    async with serve_chat(*nodes) as tester:
        await say(tester, "Hi")
        question = tester.transcript("a", user="ann")[-1]
        await tester.signal(question.turn, question.signal, True)
        assert tester.transcript("a", user="ann")[-1].type != "approval"
        with pytest.raises(TaskFailed, match=r"after a step with at_most_once.*@task"):
            await tester.result(question.turn)
    assert bank.payments == 1
