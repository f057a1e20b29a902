"""The first answer of a `when` predicate of LangChain's middleware stands, when its data has changed."""

from __future__ import annotations

from typing import Any

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command, interrupt

from tests.integration.worker_agent.sdk.integrations.test_langgraph import answer_all, build
from tests.support.drivers.turn import make_tester
from tests.support.servers.scripted_model import call, script
from worker_agent import Context, RetryAfter, TaskFailed, current_context
from worker_agent.integrations.langgraph import durable

MODES = ["batched", "per_call"]


class Shop:
    """Asks before it pays at the places in `risky`. Its predicate raises once that is None."""

    def __init__(self, job: str, *risky: str) -> None:
        self.risky: Any = risky
        self.paid: list[str] = []
        self._job = job

    def pay(self, place: str) -> str:
        """Pay."""
        self.paid.append(place)
        return "paid"

    def agent(self, mode: Any, pay: Any = None, *, has_predicate: bool = True, **options: Any) -> Any:
        config: Any = {"allowed_decisions": ["approve", "reject"]}
        if has_predicate:
            config["when"] = lambda request: request.tool_call["args"]["place"] in self.risky
        middleware: Any = HumanInTheLoopMiddleware({"pay": config}, interrupt_mode=mode)
        return create_agent("openai:gpt-4o", [pay or self.pay], middleware=[middleware], **options)

    def order(self, *places: str) -> Any:
        return {"messages": [("user", script(self._job, [call("pay", place=each) for each in places], "done"))]}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("is_approved", [False, True])
@pytest.mark.parametrize("later", [(), ("y",), None])
async def test_a_decision_is_for_the_call_that_was_shown(job: str, mode: str, is_approved: bool, later: Any) -> None:
    """By then the predicate selects no call or the other one, or it raises."""
    shop = Shop(job, "x")

    async def turn(ctx: Context) -> None:
        await durable(shop.agent(mode)).ainvoke(shop.order("x", "y"))

    async with make_tester(turn) as tester:
        task_id = await tester.start("turn", user="ann")
        shop.risky = later
        assert len(await answer_all(tester, task_id, lambda _: is_approved)) == 1
        await tester.result(task_id)
    assert sorted(shop.paid) == (["x", "y"] if is_approved else ["y"])


@pytest.mark.parametrize("mode", MODES)
async def test_the_answer_stands_in_a_later_task(job: str, mode: str) -> None:
    """That task has another journal, and the thread was pruned in between."""
    shop = Shop(job, "x")
    graph = durable(shop.agent(mode), waits=False)
    yes = {"type": "approve"}

    async def turn(ctx: Context, is_first: bool) -> None:
        if is_first:
            await graph.ainvoke(shop.order("x", "y"))
            await graph.checkpointer.aprune(["default"])
        else:
            result = await graph.ainvoke(Command(resume={"decisions": [yes]} if mode == "batched" else yes))
            assert result["messages"][-1].text == "done"

    async with make_tester(turn) as tester:
        await tester.run("turn", {"is_first": True}, user="ann")
        shop.risky = ["y"]
        await tester.run("turn", {"is_first": False}, user="ann")
    assert sorted(shop.paid) == ["x", "y"]


@pytest.mark.parametrize("mode", MODES)
async def test_the_answer_stands_in_an_agent_that_a_blocking_node_builds(job: str, mode: str) -> None:
    """`durable` has never seen that agent, and it runs in another OS thread."""
    shop = Shop(job, "x")

    def node(_: Any) -> None:
        shop.agent(mode).invoke(shop.order("x"))

    async def turn(ctx: Context) -> None:
        await durable(build(node)).ainvoke({"log": []})

    async with make_tester(turn) as tester:
        task_id = await tester.start("turn", user="ann")
        shop.risky = ()
        assert await answer_all(tester, task_id, lambda _: True)
        await tester.result(task_id)
    assert shop.paid == ["x"]


@pytest.mark.parametrize("stop", ["retry", "question"])
async def test_a_call_that_has_begun_unasked_is_not_reviewed_later(job: str, stop: str) -> None:
    """It has paid already, so a no would come too late, and a yes could pay twice."""
    shop = Shop(job)

    async def pay(place: str) -> str:
        """Pay."""
        await current_context().step("pay", shop.pay, place)
        is_first = not shop.risky
        shop.risky = [place]
        if stop == "question":
            interrupt("Send a receipt?")
        elif is_first:
            raise RetryAfter(0.01)
        return "paid"

    async def turn(ctx: Context) -> None:
        await durable(shop.agent("per_call", pay)).ainvoke(shop.order("x"))

    async with make_tester(turn) as tester:
        task_id = await tester.start("turn", user="ann", task_id="t")
        if stop == "retry":
            with pytest.raises(TaskFailed, match="RetryAfter"):
                await tester.result(task_id)
            await tester.start("turn", user="ann", task_id="t")
        asked = await answer_all(tester, task_id, lambda _: True)
        await tester.result(task_id)
    assert (asked, shop.paid) == (["Send a receipt?"] if stop == "question" else [], ["x"])


async def test_a_question_without_recorded_answers_can_still_be_resumed(job: str) -> None:
    """Like one of the previous release, it pauses the task only for as long as the predicate selects other calls."""
    shop = Shop(job)
    has_predicate = False

    async def turn(ctx: Context) -> None:
        await durable(shop.agent("batched", has_predicate=has_predicate)).ainvoke(shop.order("x"))

    async with make_tester(turn) as tester:
        await tester.start("turn", user="ann", task_id="t")
        has_predicate = True
        await answer_all(tester, "t", lambda _: True)
        with pytest.raises(TaskFailed, match="without asking"):
            await tester.result("t")
        shop.risky = ["x"]
        await tester.run("turn", user="ann", task_id="t")
    assert shop.paid == ["x"]


async def test_a_predicate_works_as_before_outside_a_task(job: str) -> None:
    """The same agent may also run on LangGraph alone."""
    shop = Shop(job, "x")
    agent = shop.agent("batched", checkpointer=InMemorySaver())

    async def turn(ctx: Context) -> None:
        await durable(agent).ainvoke(shop.order("y"))

    async with make_tester(turn) as tester:
        await tester.run("turn", user="ann")
    assert (await agent.ainvoke(shop.order("x"), {"configurable": {"thread_id": "1"}}))["__interrupt__"]
