"""A graph's turn survives the Stop button, a failure, an outage and a deployment."""

from __future__ import annotations

import asyncio
import warnings
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated, Any, TypedDict

import openai
import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.channels.delta import DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.config import get_store, get_stream_writer
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, create_react_agent
from langgraph.types import RetryPolicy, Send, interrupt

from coordinator.common.model.errors import TaskCancelled, TaskFailed
from coordinator.ui.waterfall import entry_row
from tests.integration.worker_agent.sdk.integrations.test_langgraph import (
    Log,
    Trap,
    answer_all,
    asks,
    build,
    crash,
    says,
    serve,
)
from tests.support.apps.frameworks import langgraph_tasks
from tests.support.drivers.turn import journal
from tests.support.servers.scripted_model import ScriptedModel, call, script
from worker_agent import Context, Outage, Step, current_context
from worker_agent.errors import NonDeterministic
from worker_agent.integrations.langgraph import ThreadChanged, durable
from worker_agent.runtime.llm.outages import find_outage
from worker_agent.testing import AppTester

pytestmark = pytest.mark.full

THREAD: Any = {"configurable": {"thread_id": "t"}}


def chat_model(**options: Any) -> ChatOpenAI:
    return ChatOpenAI(model="scripted", default_headers={"Connection": "close"}, **options)


async def test_the_timeline_names_nodes_and_tools_and_folds_the_rest() -> None:
    @tool
    async def look_up() -> str:
        """Look something up."""
        await asyncio.sleep(0.02)
        return "found"

    async def plan(state: MessagesState) -> Any:
        return {"messages": [AIMessage("", tool_calls=[{"id": "c", "name": "look_up", "args": {}}])]}

    nodes: Any = [("plan", plan), ("tools", ToolNode([look_up]))]
    builder: Any = StateGraph(MessagesState).add_sequence(nodes)
    graph = durable(builder.add_edge(START, "plan").compile())

    async def answer(ctx: Context) -> None:
        await graph.ainvoke({"messages": ["hi"]})

    async with serve(graph, answer=answer) as tester:
        await tester.run("answer", user="ann", task_id="1")
        rows = [row for entry in journal(tester, "1") if (row := entry_row(entry))]
    work = [row for row in rows if row.role == "work"]
    assert [row.name for row in work] == ["node plan", "tool look_up", "node tools"]
    assert work[1].end_ms - work[1].start_ms >= 15
    assert len([row for row in rows if row.role != "bookkeeping"]) == len(work) + 2  # The input and the whole run.


async def until_noted(tester: AppTester, task_id: str, prefix: str) -> None:
    while not any(entry.name.startswith(prefix) for entry in journal(tester, task_id)):  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def cancel(tester: AppTester, task_id: str) -> None:
    tester.cancel(task_id)
    with pytest.raises(TaskCancelled):
        await tester.result(task_id)


class Deployed:
    """Stands for the graph of the version that is deployed."""

    def __init__(self, graph: Any) -> None:
        self.graph = graph

    async def ainvoke(self, *arguments: Any) -> Any:
        return await durable(self.graph).ainvoke(*arguments)


@pytest.mark.parametrize("shape", ["tool node", "sends", "middleware", "subgraph", "subgraph with a memory"])
async def test_a_cancelled_turn_tells_the_model_what_became_of_each_call(
    model: ScriptedModel, job: str, shape: str
) -> None:
    """One call has finished, one is cut off, and one waits for an approval."""
    tools = [langgraph_tasks.pay, langgraph_tasks.work]
    options: Any = {"checkpointer": True} if shape == "subgraph with a memory" else {}
    with warnings.catch_warnings(action="ignore"):
        graph: Any = create_react_agent(chat_model(), tools, version="v2" if shape == "sends" else "v1", **options)
    if shape == "middleware":
        graph = create_agent(chat_model(), tools)
    elif shape == "subgraph":
        graph = build(graph, state=MessagesState)
    elif options:
        inner = graph

        async def delegate(state: MessagesState) -> None:
            await inner.ainvoke({"messages": state["messages"][-1:]})

        graph = build(delegate, state=MessagesState)
    graph = durable(graph)

    async def chat(message: str) -> None:
        await graph.ainvoke({"messages": [("user", message)]})

    request = script(job, [call("work", place=f"{job}/1"), call("work", place=f"{job}/2"), call("pay", place="-")])
    model.hold(f"{job}/2")
    async with serve(graph, chat=chat) as tester:
        task_id = tester.send("chat", {"message": request}, user="ann")
        await asyncio.to_thread(model.wait_held, f"{job}/2")
        await until_noted(tester, task_id, "tool ")
        await until_noted(tester, task_id, "langgraph answers")
        await cancel(tester, task_id)
        for message in ("well?", "thanks"):
            await tester.run("chat", {"message": message}, user="ann")
    asked, calls, *results, second, _, third = model.requests[-1]["messages"]
    assert [each["content"] for each in (asked, second, third)] == [request, "well?", "thanks"]
    assert [each["tool_call_id"] for each in results] == [each["id"] for each in calls["tool_calls"]]
    for result, text in zip(results, ["worked", "Outcome unknown", "not carried out"], strict=True):
        assert text in result["content"]


@pytest.mark.parametrize("is_approved", [False, True])
async def test_a_node_that_runs_tools_itself_is_cut_off_only_after_its_approval(is_approved: bool) -> None:
    """The next turn hears that the call was not carried out, or that its outcome is unknown."""
    trap = Trap()

    def plan(state: MessagesState) -> Any:
        calls = [{"name": "send", "args": {}, "id": "1"}] if len(state["messages"]) == 1 else []
        return {"messages": [AIMessage("", tool_calls=calls)]}

    async def send(state: Any) -> None:
        if state["messages"][-1].tool_calls and interrupt("ok?", response_schema=bool):
            await trap.visit()

    graph = durable(build(plan, send, state=MessagesState))

    async def chat() -> Any:
        return (await graph.ainvoke({"messages": [("user", "hi")]}))["messages"][2].content

    async with serve(graph, chat=chat) as tester:
        task_id = await tester.start("chat", user="ann")
        if is_approved:
            approval = asyncio.create_task(answer_all(tester, task_id, lambda _: True))
            await trap.sprung.wait()
        await cancel(tester, task_id)
        if is_approved:
            await approval
        assert ("Outcome unknown" if is_approved else "not carried out") in await tester.run("chat", user="ann")


@pytest.mark.parametrize("kind", ["reducer", "delta", "transcript"])
async def test_a_failed_turn_keeps_its_finished_nodes_and_its_replay_changes_no_later_turn(kind: str) -> None:
    """One of two parallel nodes fails. The other's write and its item in the store stay, once."""
    channels = {"delta": DeltaChannel(lambda old, new: sum(new, old)), "transcript": TranscriptChannel(list)}
    state = TypedDict("state", {"log": Annotated[list[Any], channels.get(kind, lambda old, new: old + new)]})  # noqa: UP013

    async def refund(state: Any) -> Any:
        if len(state["log"]) == 1:
            await get_store().aput(("orders",), "17", {"is_refunded": True})
            return {"log": ["refunded"]}

    async def reply(state: Any) -> None:
        if len(state["log"]) == 1:
            await until_noted(tester, "1", "node node0")
            raise KeyError

    graph = durable(build(refund, reply, state=state, parallel=True))

    async def chat(message: str) -> Any:
        log = (await graph.ainvoke({"log": [message]}))["log"]
        return [*(getattr(each, "content", each) for each in log), (await graph.store.aget(("orders",), "17")).value]

    async with serve(graph, chat=chat) as tester:
        for _ in range(2):
            with pytest.raises(KeyError):
                await tester.run("chat", {"message": "a"}, user="ann", task_id="1")
        await tester.run("chat", {"message": "b"}, user="ann")
        with pytest.raises(ThreadChanged):
            await tester.run("chat", {"message": "a"}, user="ann", task_id="1")
        assert await tester.run("chat", {"message": "c"}, user="ann") == [
            *"a",
            "refunded",
            *"bc",
            {"is_refunded": True},
        ]


async def test_a_message_stays_if_its_turn_is_cancelled_in_the_first_router() -> None:
    """The input is then in no channel of the state yet."""
    trap = Trap()

    async def route(_: Log) -> str:
        await trap.visit()
        return "node"

    builder = StateGraph(Log).add_node("node", says("out")).add_conditional_edges(START, route)
    async with serve(durable(builder.compile())) as tester:
        task_id = tester.send("turn", {"value": "first"}, user="ann")
        await trap.sprung.wait()
        await cancel(tester, task_id)
        assert await tester.run("turn", user="ann") == ["first", "in", "out"]


async def test_writes_that_fail_a_turn_do_not_fail_the_next() -> None:
    """The reducer refuses what a finished node has returned."""
    async with serve(durable(build(lambda state: {"log": 7 if state["log"] == ["in"] else []}))) as tester:
        with pytest.raises(TypeError):
            await tester.run("turn", user="ann")
        assert await tester.run("turn", user="ann") == ["in", "in"]


def sender(shape: str, name: str, send: Callable[..., Any], other: Callable[..., Any]) -> Any:
    """Return a graph in which the node or task that sends has a name."""
    builder = StateGraph(Log).add_node(name, send)
    match shape:
        case "send":
            return builder.add_conditional_edges(START, lambda state: [Send(name, state)]).compile()
        case "successor":
            builder.add_node("first", says("first")).add_edge(START, "first").add_edge("first", name)
            return (
                builder.add_node("ask", lambda _: interrupt("go?", response_schema=bool) and None)
                .add_edge(START, "ask")
                .compile()
            )
        case "join":
            builder = StateGraph(Log).add_node("last", send).add_node(name, says("first")).add_edge(START, name)
            builder.add_node("a", says("a")).add_node("ask", lambda _: interrupt("go?", response_schema=bool) and None)
            return builder.add_edge(START, "a").add_edge("a", "ask").add_edge([name, "ask"], "last").compile()
        case "entrypoint" | "task":

            async def flow(state: Any) -> Any:
                await task(name=name if shape == "task" else "first")(says("first"))(state)
                return send(state)

            flow.__name__ = "flow" if shape == "task" else name
            return entrypoint()(flow)
    graph = builder.add_edge(START, name).compile()
    if shape == "subgraph":
        return build(other, graph, parallel=True)
    return build(lambda state: graph.invoke(state)) if shape == "called graph" else graph


@pytest.mark.parametrize(
    "shape", ["node", "send", "successor", "join", "subgraph", "called graph", "entrypoint", "task"]
)
async def test_a_renamed_node_pauses_a_waiting_task_until_the_rollback(shape: str) -> None:
    """Nothing happens meanwhile, also in a parallel node."""
    sent = []

    def effect(what: str) -> Callable[..., Any]:
        def run(_: Log) -> Log:
            if shape in ("successor", "join") or interrupt(what, response_schema=bool):
                sent.append(what)
            return {"log": []}

        return run

    versions = [sender(shape, name, effect("mail"), effect("other")) for name in ("send", "deliver")]
    async with serve(deployed := Deployed(versions[0])) as tester:
        await tester.start("turn", user="ann", task_id="1")
        deployed.graph = versions[1]
        await answer_all(tester, "1", lambda _: True)
        with pytest.raises(TaskFailed, match=r"NonDeterministic: the LangGraph thread .*(send|deliver)"):
            await tester.result("1")
        assert not sent
        deployed.graph = versions[0]
        await tester.run("turn", user="ann", task_id="1")
        assert sorted(sent) == ["mail", "other"][: 1 + (shape == "subgraph")]


def checkout(shape: str, names: str, done: list[str]) -> Any:
    """Return a graph that runs nodes in a row. The node "ask" waits for an answer."""

    def node(name: str) -> Callable[..., Any]:
        def run(_: Log) -> None:
            if name == "ask":
                interrupt("go?", response_schema=bool)
            done.append(name)

        return run

    first, *_, last = names.split()
    builder = StateGraph(Log).add_sequence([(name, node(name)) for name in names.split()]).add_edge(START, first)
    if shape == "loop":
        builder.add_conditional_edges(last, lambda _: "__end__", [first, "__end__"])
    return build(builder.compile()) if shape == "subgraph" else builder.compile()


@pytest.mark.parametrize("shape", ["row", "loop", "subgraph"])
@pytest.mark.parametrize(("old", "new"), [("ask charge", "charge ask"), ("charge log ask", "ask log charge")])
async def test_swapped_nodes_pause_a_waiting_task_until_the_rollback(shape: str, old: str, new: str) -> None:
    """Otherwise the charge would be skipped, or made twice."""
    done: list[str] = []
    deployed = Deployed(checkout(shape, old, done))
    async with serve(deployed) as tester:
        await tester.start("turn", user="ann", task_id="1")
        deployed.graph = checkout(shape, new, done)
        await answer_all(tester, "1", lambda _: True)
        with pytest.raises(TaskFailed, match=r"NonDeterministic: .*continues at 'ask'.* swapped with 'charge'"):
            await tester.result("1")
        deployed.graph = checkout(shape, old, done)
        await tester.run("turn", user="ann", task_id="1")
        assert done == old.split()


@pytest.mark.parametrize("shape", ["row", "loop"])
async def test_nodes_may_be_swapped_on_one_side_of_a_waiting_task(shape: str) -> None:
    done: list[str] = []
    deployed = Deployed(checkout(shape, "a b ask c d", done))
    async with serve(deployed) as tester:
        await tester.start("turn", user="ann", task_id="1")
        deployed.graph = checkout(shape, "b new a ask d c", done)
        await answer_all(tester, "1", lambda _: True)
        await tester.result("1")
        assert done == ["a", "b", "ask", "d", "c"]


async def test_after_a_crash_only_the_unfinished_node_must_keep_its_name() -> None:
    """Nodes before and after it may be renamed and added."""
    trap = Trap()

    async def stall(_: Log) -> None:
        await trap.visit()

    def version(*names: str) -> Any:
        nodes = [(name, stall if name.startswith("stall") else says(name)) for name in names]
        return StateGraph(Log).add_sequence(nodes).add_edge(START, names[0]).compile()

    async with serve(deployed := Deployed(version("a", "stall", "b"))) as tester:
        await crash(tester.run("turn", user="ann", task_id="1"), trap.sprung.wait())
        deployed.graph = version("a", "b")
        with pytest.raises(NonDeterministic, match="continues at 'stall'"):
            await tester.run("turn", user="ann", task_id="1")
        deployed.graph = version("new", "c", "stall", "d", "e")
        assert await tester.run("turn", user="ann", task_id="1") == ["in", "a", "d", "e"]


@pytest.mark.parametrize("is_threaded", [False, True])
async def test_graphs_in_branches_wait_for_answers_in_any_order(is_threaded: bool) -> None:
    """The task shows all open questions."""
    graph = durable(build(asks("a"), asks("b"), parallel=True))

    async def both() -> Any:
        invoke = (lambda *each: asyncio.to_thread(graph.invoke, *each)) if is_threaded else graph.ainvoke
        calls = (invoke({"log": []}, {"configurable": {"thread_id": name}}) for name in "xy")
        return [each["log"] for each in await asyncio.gather(*calls)]

    async with serve(graph, both=both) as tester:
        task_id = await tester.start("both", user="ann")
        while len(tester.waits_for(task_id)) < 4:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        for request in tester.output[::-1]:
            await tester.signal(task_id, request["signal"], request["interrupt"].upper())
        assert await tester.result(task_id) == [[["a", "A"], ["b", "B"]]] * 2


async def test_each_node_and_tool_call_keeps_an_idempotency_key_of_its_own() -> None:
    """It is the same after a crash and after a question. Two of the calls even have the same id."""
    trap, keys = Trap(), list[tuple[str, str]]()

    @tool
    async def charge(who: str) -> str:
        """Charge somebody."""
        keys.append((who, current_context().idempotency_key))
        if who == "c":
            await trap.visit()
            interrupt("ok?", response_schema=bool)
        return "charged"

    def node(name: str) -> Callable[..., Any]:
        def run(_: Any) -> Any:
            keys.append((name, current_context().idempotency_key))
            calls = [{"name": "charge", "args": {"who": who}, "id": str(who == "a")} for who in "abc"]
            return {"messages": [AIMessage("", tool_calls=calls)]}

        return run

    graph = durable(build(node("x"), node("y"), ToolNode([charge]), state=MessagesState))

    async def pay() -> None:
        await graph.ainvoke({"messages": []})

    async with serve(graph, pay=pay) as tester:
        await crash(tester.run("pay", user="ann", task_id="1"), trap.sprung.wait())
        await answer_all(tester, await tester.start("pay", user="ann", task_id="1"), lambda _: True)
        await tester.result("1")
    assert [who for who, _ in keys].count("c") == 3
    assert len(set(keys)) == len({key for _, key in keys}) == 5


NO_WAIT: Any = {"metadata": {"wait_for_provider": False}}


@pytest.mark.parametrize("shape", ["client", "step", "subgraph without checkpoints"])
async def test_an_outage_cuts_off_no_parallel_node(model: ScriptedModel, job: str, shape: str) -> None:
    """The failed call is made again, although the other node has finished a step since."""
    has_failed, calls = asyncio.Event(), Counter[str]()

    async def ask() -> Any:
        return (await chat_model().ainvoke(script(job, "hello"))).content

    async def think(_: Log) -> Log:
        try:
            return {
                "log": [await (current_context().step(Step("ask", inputs=[job]), ask) if shape == "step" else ask())]
            }
        finally:
            has_failed.set()

    async def work(_: Log) -> Log:
        calls["work"] += 1
        await has_failed.wait()
        return {"log": [await current_context().step("work", str, "worked")]}

    is_inner = shape.startswith("subgraph")
    graph = build(think, work, parallel=True, checkpointer=False if is_inner else None)
    async with serve(durable((build(graph) if is_inner else graph).with_config(NO_WAIT))) as tester:
        for _ in range(2):
            model.fail(f"{job}/model/0", 503)
            with pytest.raises(openai.InternalServerError) as raised:
                await tester.run("turn", user="ann", task_id="1")
            assert find_outage(raised.value)
        assert (await tester.run("turn", user="ann", task_id="1"))[-2:] == ["hello", "worked"]
        assert calls == {"work": 3 if is_inner else 1}


@pytest.mark.parametrize(
    ("options", "reply"), [({}, "hello"), ({"retry_policy": RetryPolicy()}, "hello"), (NO_WAIT, "fallback")]
)
async def test_a_node_waits_after_a_429_unless_it_asks_to_fall_back(
    model: ScriptedModel, job: str, options: dict[str, Any], reply: str
) -> None:
    """The attempt goes on."""

    async def think(_: Log) -> Log:
        fallback: Any = RunnableLambda(lambda _: AIMessage("fallback"))
        return {"log": [(await chat_model().with_fallbacks([fallback]).ainvoke(script(job, "hello"))).content]}

    model.fail(f"{job}/model/0", 429)
    graph = StateGraph(Log).add_node("think", think, **options).add_edge(START, "think").compile()
    async with serve(durable(graph)) as tester:
        assert await tester.run("turn", user="ann") == ["in", reply]


async def test_a_router_that_fails_is_tried_again() -> None:
    """LangGraph would take its node for finished, and end the graph there."""
    errors = [Outage("down")]

    def route(_: Log) -> str:
        if errors:
            raise errors.pop()
        return "b"

    builder = StateGraph(Log).add_node("a", says("a")).add_node("b", says("b")).add_edge(START, "a")
    async with serve(durable(builder.add_conditional_edges("a", route).compile())) as tester:
        with pytest.raises(Outage):
            await tester.run("turn", user="ann", task_id="1")
        assert await tester.run("turn", user="ann", task_id="1") == ["in", "a", "b"]


async def test_a_second_graph_resumes_after_the_handler_has_caught_the_failure_of_the_first() -> None:
    """Both use one thread."""
    trap = Trap()

    async def stall(_: Log) -> None:
        await trap.visit()

    first, second = durable(build(lambda _: 1 / 0)), durable(build(stall))

    async def fall_back() -> Any:
        with pytest.raises(ZeroDivisionError):
            await first.ainvoke({"log": ["a"]})
        return (await second.ainvoke({"log": ["b"]}))["log"]

    async with serve(first, fall_back=fall_back) as tester:
        await crash(tester.run("fall_back", user="ann", task_id="1"), trap.sprung.wait())
        assert await tester.run("fall_back", user="ann", task_id="1") == ["a", "b"]


async def test_steps_for_the_chunks_of_a_stream_survive_a_crash() -> None:
    """The chunk that precedes a node is not recorded until that node has finished."""
    trap, shown = Trap(), list[Any]()

    async def stall(_: Log) -> Log:
        await trap.visit()
        return {"log": ["b"]}

    graph = durable(build(says("a"), stall))

    async def show(ctx: Context) -> None:
        async for state in graph.astream({"log": []}, stream_mode="values"):
            await ctx.step("show", shown.append, state["log"])

    async with serve(graph, show=show) as tester:
        await crash(tester.run("show", user="ann", task_id="1"), trap.sprung.wait())
        await tester.run("show", user="ann", task_id="1")
    assert shown == [[], ["a"], ["a", "b"]]


@pytest.mark.parametrize("way", ["break", "break and wait", "timeout"])
async def test_a_handler_may_give_up_a_graph_in_the_middle_of_a_node(way: str) -> None:
    """The thread keeps what had finished, and the next turn does not wait."""
    trap = Trap()

    async def stall(_: Log) -> None:
        get_stream_writer()("half")
        await trap.visit()

    graph = durable(build(says("a"), stall))

    async def give_up(ctx: Context) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                async for _ in graph.astream({"log": []}, THREAD, stream_mode="custom"):
                    if way != "timeout":
                        break
                    limit.reschedule(0)
        if way == "break and wait":
            await ctx.wait_for("go")

    async with serve(graph, give_up=give_up) as tester:
        task_id = await tester.start("give_up", user="ann")
        assert await tester.run("turn", user="ann") == ["a", "in", "a"]
        if way == "break and wait":
            await tester.signal(task_id, "go")
        await tester.result(task_id)


async def test_a_thread_can_be_summarized_deleted_and_used_again_in_one_turn() -> None:
    """A retry still finds what the handler has read before the deletion."""
    trap = Trap()

    async def stall(state: Log) -> None:
        if state["log"] != ["in"]:
            await trap.visit()

    graph = durable(build(stall))

    async def restart() -> Any:
        old = (await graph.aget_state(THREAD)).values["log"]
        await graph.checkpointer.adelete_thread("t")
        return (await graph.ainvoke({"log": [old]}, THREAD))["log"]

    async with serve(graph, restart=restart) as tester:
        await tester.run("turn", user="ann")
        await crash(tester.run("restart", user="ann", task_id="1"), trap.sprung.wait())
        assert await tester.run("restart", user="ann", task_id="1") == [["in"]]
        assert await tester.run("turn", user="ann") == [["in"], "in"]
