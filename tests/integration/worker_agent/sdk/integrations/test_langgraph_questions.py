"""A graph uses an answer only for the question that the person was shown, and never ignores it."""

from __future__ import annotations

from typing import Any, Literal

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.func import task
from langgraph.graph import MessagesState
from langgraph.prebuilt import ToolNode
from langgraph.types import RetryPolicy, interrupt

from coordinator.common.model.errors import Forbidden
from tests.integration.worker_agent.sdk.integrations.test_langgraph import answer_all, asks, build, serve
from worker_agent import App, TaskFailed, current_context
from worker_agent.errors import NonDeterministic
from worker_agent.integrations.common.approvals import DENIED
from worker_agent.integrations.langgraph import durable
from worker_agent.testing import AppTester, StandInModel, ToolCall
from worker_agent.testing.process.local import LocalProcess

pytestmark = pytest.mark.usefixtures("small_trust_store")


class Shop:
    def __init__(self) -> None:
        self.amount = 10
        self.threshold = 5
        self.refunds: list[int] = []

    def approve(self) -> bool:
        return self.amount < self.threshold or interrupt({"refund": (self.amount, "EUR")})

    def refund(self) -> None:
        self.refunds.append(self.amount)

    def graph(self, shape: str) -> Any:
        def gate(_: Any) -> Any:
            return {"log": [self.approve()]}

        def act(state: Any) -> None:
            if state["log"][-1]:
                self.refund()

        @task
        def refund_task() -> None:
            self.refund()

        def with_task(_: Any) -> None:
            if self.approve():
                refund_task().result()

        def with_step(_: Any) -> None:
            current_context().blocking.step("look up", int)
            if self.approve():
                current_context().blocking.step("refund", self.refund)

        @tool
        def refund() -> None:
            """Refund the order."""
            with_step(None)

        async def with_tool(_: Any) -> None:
            tools = build(ToolNode([refund], handle_tool_errors=True), state=MessagesState)
            await tools.ainvoke({"messages": [AIMessage("", tool_calls=[{"name": "refund", "args": {}, "id": "1"}])]})

        shapes: dict[str, list[Any]] = {
            "nodes": [gate, act],
            "retried": [gate, act],
            "subgraph": [build(gate), act],
            "blocking subgraph": [lambda state: build(gate).invoke(state), act],
            "task": [with_task],
            "step": [with_step],
            "tool": [with_tool],
            "inline": [lambda state: act(gate(state))],
        }
        graph = build(*shapes[shape])
        if shape == "retried":
            graph.retry_policy = [RetryPolicy(initial_interval=0.01, jitter=False)]
        return durable(graph)


SHAPES = ["nodes", "retried", "subgraph", "blocking subgraph", "task", "step", "tool"]


@pytest.mark.parametrize("shape", [*SHAPES, "inline"])
async def test_a_yes_waits_until_its_own_question_is_asked_again(shape: str) -> None:
    shop = Shop()
    async with serve(shop.graph(shape)) as tester:
        await tester.start("turn", user="ann", task_id="t")
        shop.amount = 900
        await answer_all(tester, "t", lambda _: True)
        with pytest.raises(NonDeterministic, match=r"another question.*\[10,.*\[900,"):
            await tester.run("turn", user="ann", task_id="t")
        shop.amount = 10
        await tester.run("turn", user="ann", task_id="t")
    assert shop.refunds == [10]


@pytest.mark.parametrize("shape", [each for each in SHAPES if each != "tool"])
async def test_a_no_outlasts_a_higher_threshold_and_its_rollback(shape: str) -> None:
    shop = Shop()
    async with serve(shop.graph(shape)) as tester:
        await tester.start("turn", user="ann", task_id="t")
        shop.threshold = 100
        await answer_all(tester, "t", lambda _: False)
        with pytest.raises(NonDeterministic, match="without asking"):
            await tester.run("turn", user="ann", task_id="t")
        shop.threshold = 5
        await tester.run("turn", user="ann", task_id="t")
    assert shop.refunds == []


async def test_a_pause_does_not_repeat_a_node_that_has_skipped_its_question(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing can stop its own code the first time, so the error says that it has run."""
    monkeypatch.setattr(LocalProcess, "app_version", "new")
    shop = Shop()
    async with serve(shop.graph("inline")) as tester:
        await tester.start("turn", user="ann", task_id="t")
        shop.threshold = 100
        await answer_all(tester, "t", lambda _: True)
        with pytest.raises(NonDeterministic, match=r"without asking.*has already run"):
            await tester.run("turn", user="ann", task_id="t")
    assert shop.refunds == [10]


@pytest.mark.parametrize("guarded", ["refund", "other"])
async def test_the_middleware_may_change_its_wording_but_not_drop_the_tool(guarded: str) -> None:
    shop = Shop()
    app = App()
    middleware: Any = HumanInTheLoopMiddleware({"refund": True})

    @tool
    def refund() -> None:
        """Refund the order."""
        shop.refund()

    @app.task
    async def turn() -> None:
        agent = durable(create_agent(ChatOpenAI(model="gpt-4.1"), [refund], middleware=[middleware]))
        await agent.ainvoke({"messages": [{"role": "user", "content": "Refund it."}]})

    async with AppTester(app, model=StandInModel([ToolCall("refund", {}), "Done."])) as tester:
        task_id = await tester.start(turn, user="ann")
        middleware = HumanInTheLoopMiddleware({guarded: True}, description_prefix="May I?")
        assert await answer_all(tester, task_id, lambda _: False)
        if guarded == "refund":
            await tester.result(task_id)
        else:
            with pytest.raises(TaskFailed, match="without asking"):
                await tester.result(task_id)
    assert shop.refunds == []


@pytest.mark.parametrize("mode", ["batched", "per_call"])
async def test_a_yes_covers_the_price_in_a_tools_description(mode: Any) -> None:
    shop = Shop()
    app = App()
    approval: Any = {"allowed_decisions": ["approve", "reject"], "description": lambda *_: f"Refund {shop.amount}?"}
    middleware: Any = HumanInTheLoopMiddleware({"refund": approval}, interrupt_mode=mode)

    @tool
    def refund() -> None:
        """Refund the order."""
        shop.refund()

    @app.task
    async def turn() -> None:
        agent = durable(create_agent(ChatOpenAI(model="gpt-4.1"), [refund], middleware=[middleware]))
        await agent.ainvoke({"messages": [{"role": "user", "content": "Refund it."}]})

    async with AppTester(app, model=StandInModel([ToolCall("refund", {}), "Done."])) as tester:
        await tester.start(turn, user="ann", task_id="t")
        shop.amount = 900
        assert await answer_all(tester, "t", lambda _: True)
        with pytest.raises(TaskFailed, match=r"another question.*Refund 10\?.*Refund 900\?"):
            await tester.result("t")
        shop.amount = 10
        await tester.run(turn, user="ann", task_id="t")
    assert shop.refunds == [10]


def calling(function: Any, *orders: int, is_blocking: bool = False) -> Any:
    """Return a graph that calls a tool for all orders at once, and logs the results."""
    tools = build(ToolNode([tool("refund", description="Refund.")(function)]), state=MessagesState)
    calls = [{"name": "refund", "args": {"order": each}, "id": str(each)} for each in orders]
    request = {"messages": [AIMessage("", tool_calls=calls)]}

    def log(state: Any) -> Any:
        return {"log": [each.text for each in state["messages"][1:]]}

    async def node(_: Any) -> Any:
        return log(await tools.ainvoke(request))

    return durable(build((lambda _: log(tools.invoke(request))) if is_blocking else node))


async def results_after(graph: Any, answer: Any) -> Any:
    async with serve(graph) as tester:
        task_id = await tester.start("turn", user="ann")
        await answer_all(tester, task_id, answer)
        return (await tester.result(task_id))[1:]


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize(("no", "told"), [(False, DENIED), (None, DENIED), ("Too much.", f"{DENIED} Too much.")])
async def test_a_tool_is_not_entered_after_a_no(no: object, told: str, is_blocking: bool) -> None:
    """By then the amount has fallen so far that it would not ask."""
    shop = Shop()

    def refund(order: int) -> None:
        if shop.approve() is True:
            shop.refund()

    def answer(_: object) -> object:
        shop.amount = 1
        return no

    assert await results_after(calling(refund, 7, is_blocking=is_blocking), answer) == [told]
    assert shop.refunds == []


@pytest.mark.parametrize("schema", [bool, bool | str, Any, dict[str, bool], Literal["yes", "no"]])
async def test_a_schema_does_not_turn_a_no_into_an_answer(schema: Any) -> None:
    entered = []

    def refund(order: int) -> None:
        entered.append(order)
        interrupt("Pay?", response_schema=schema)

    [told] = await results_after(calling(refund, 7), lambda _: "no")
    assert told.startswith(DENIED)
    assert entered == [7]


@pytest.mark.parametrize("schema", [str, str | list[str], Literal["dk", "no"]])
async def test_a_tool_gets_the_text_that_it_has_declared(schema: Any) -> None:
    def refund(order: int) -> Any:
        return interrupt("To which country?", response_schema=schema)

    assert await results_after(calling(refund, 7), lambda _: "no") == ["no"]


async def test_parallel_calls_keep_their_own_tasks_and_pay_once() -> None:
    """A denied or finished call is skipped, which must not hand its price to the next one."""
    paid = []
    priced = []

    @task
    async def price(order: int) -> int:
        priced.append(order)
        return 100 * order

    async def refund(order: int) -> int:
        amount = await price(order)
        if interrupt(order) is True:
            paid.append(amount)
        return amount

    assert await results_after(calling(refund, 1, 2, 3), lambda order: order != 1) == [DENIED, "200", "300"]
    assert (sorted(paid), sorted(priced)) == ([200, 300], [1, 2, 3])


@pytest.mark.parametrize("senders", ["token/finance", ["token/finance"], None])
async def test_only_a_separate_task_asks_staff(senders: Any) -> None:
    graph = durable(build(asks("Refund?")), senders=senders)
    app = App()

    @app.task(serial=True)
    async def chat(message: str) -> Any:
        return (await graph.ainvoke({"log": []}))["log"]

    async with AppTester(app) as tester:
        with pytest.raises(TaskFailed, match="cannot run in a thread"):
            await tester.result(await tester.post(chat, "Refund it.", user="ann", thread="a"))
        task_id = await tester.start(chat, {"message": "Refund it."}, user="ann")
        [signal] = tester.waits_for(task_id)
        with pytest.raises(Forbidden):
            await tester.signal(task_id, signal, sender="user")
        await tester.signal(task_id, signal, sender="token/finance")
        assert await tester.result(task_id) == [["Refund?", True]]
