"""Durable LangGraph graphs in `AppTester`. A crash is an attempt that is cancelled and then run again."""

from __future__ import annotations

import asyncio
import json
import operator
import random
import threading
import warnings
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.channels.delta import DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.config import get_store, get_stream_writer
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, create_react_agent
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, Send, interrupt

from coordinator.common.model.errors import InvalidRequest, TaskFailed
from tests.support.apps import frameworks
from tests.support.apps.frameworks import langgraph_tasks
from tests.support.cluster import unique_name
from tests.support.drivers.turn import journal
from tests.support.servers.scripted_model import ScriptedModel, call, script
from tests.support.waiting import WAIT_S
from worker_agent import App, Context, Throttled, current_context
from worker_agent.errors import NonDeterministic
from worker_agent.examples import langgraph_agent
from worker_agent.integrations.langgraph import Checkpointer, durable
from worker_agent.testing import AppTester

STREAMS = ["langgraph_stream", "langgraph_events"]


class Log(TypedDict):
    log: Annotated[list[Any], operator.add]


def build(*nodes: Any, state: Any = Log, parallel: bool = False, **options: Any) -> Any:
    """Compile a graph whose nodes run in a row, or all at once."""
    builder, previous = StateGraph(state), START
    for index, node in enumerate(nodes):
        builder.add_node(name := f"node{index}", node).add_edge(START if parallel else previous, name)
        previous = name
    return builder.compile(**options)


def says(value: Any) -> Callable[..., Any]:
    return lambda _: {"log": [value]}


def asks(*questions: str) -> Callable[..., Any]:
    return lambda _: {"log": [[question, interrupt(question)] for question in questions]}


def serve(graph: Any, **handlers: Callable[..., Any]) -> AppTester:
    """Return a tester whose task `turn` adds a value to the graph's log, and returns the log."""
    app = App()

    @app.task()
    async def turn(value: Any = "in", thread: str = "t") -> Any:
        return (await graph.ainvoke({"log": [value]}, {"configurable": {"thread_id": thread}}))["log"]

    for name, handler in handlers.items():
        app.task(name=name)(handler)
    return AppTester(app)


async def crash(run: Awaitable[Any], when: Awaitable[Any]) -> None:
    running = asyncio.ensure_future(run)
    await asyncio.wait_for(when, WAIT_S)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running


class Trap:
    """Blocks its first visitor forever."""

    def __init__(self) -> None:
        self.sprung = asyncio.Event()

    async def visit(self) -> None:
        if not self.sprung.is_set():
            self.sprung.set()
            await asyncio.Event().wait()


async def answer_all(tester: AppTester, task_id: str, answer: Callable[[Any], Any]) -> list[Any]:
    """Answer each interrupt that a task waits for, and return their values."""
    asked = []
    while names := tester.waits_for(task_id):
        [value] = [
            each["interrupt"] for each in tester.output if isinstance(each, dict) and each["signal"] == names[-1]
        ]
        asked.append(value)
        await tester.signal(task_id, names[-1], answer(value))
    return asked


async def test_the_checkpointer_passes_the_conformance_suite() -> None:
    @checkpointer_test(name="Checkpointer")
    async def create() -> Any:
        yield Checkpointer()

    async def conform(capability: str) -> list[Any]:
        result = (await validate(create, capabilities={capability})).results[capability]
        return [result.passed, result.failures]

    base = ["put", "put_writes", "get_tuple", "list", "delete_thread"]
    app = App()
    app.task()(conform)
    async with AppTester(app, replay=False) as tester:  # The suite draws random ids.
        for capability in [*base, "delete_for_runs", "copy_thread", "prune"]:
            assert await tester.run("conform", {"capability": capability}, user=capability) == [True, []]


async def test_threads_belong_to_their_user() -> None:
    async with serve(durable(build(says("out")))) as tester:
        await tester.run("turn", {"value": "secret"}, user="ann")
        assert await tester.run("turn", user="ann") == ["secret", "out", "in", "out"]
        for thread in ["t", "../ann/t", "ann"]:
            assert await tester.run("turn", {"thread": thread}, user="bob") == ["in", "out"]
        with pytest.raises(InvalidRequest, match="submit the task with a user"):
            await tester.run("turn")


async def test_a_failed_task_resumes_with_the_same_input() -> None:
    calls = Counter[str]()

    async def remember(_: Log) -> Log:
        calls["remember"] += 1
        await get_store().aput(("notes",), "a", {"n": 1})
        return {"log": ["first"]}

    async def flaky(_: Log) -> Log:
        calls["flaky"] += 1
        if calls["flaky"] == 1:
            raise ConnectionError
        return {"log": [item.value for item in await get_store().asearch(("notes",))]}

    graph, values = durable(build(remember, flaky)), ["in", "other"]

    async def ask() -> Any:
        return (await graph.ainvoke({"log": [values.pop(0) if values else "in"]}))["log"]

    async with serve(graph, ask=ask) as tester:
        with pytest.raises(ConnectionError):
            await tester.run("ask", user="ann", task_id="1")
        with pytest.raises(NonDeterministic, match="langgraph input"):
            await tester.run("ask", user="ann", task_id="1")
        assert await tester.run("ask", user="ann", task_id="1") == ["in", "first", {"n": 1}]
        assert calls == {"remember": 1, "flaky": 2}


@pytest.mark.parametrize("name", STREAMS)
@pytest.mark.parametrize("is_parallel", [False, True])
async def test_a_crash_repeats_no_finished_call_or_output(model: ScriptedModel, name: str, is_parallel: bool) -> None:
    job = unique_name("job")
    calls = [call("work", place=f"{job}/{number}") for number in "123"]
    message = {"message": script(job, *([calls] if is_parallel else [[each] for each in calls]), "all is done")}
    model.hold(f"{job}/3")
    async with AppTester(frameworks.app) as tester:

        async def two_are_recorded() -> None:
            await asyncio.to_thread(model.wait_held, f"{job}/3")
            while sum(entry.name == "tool work" for entry in journal(tester, job)) < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

        await crash(tester.run(name, message, user="ann", task_id=job), two_are_recorded())
        whole = await tester.run(name, message, user="ann", task_id=job)
        assert whole == "".join(tester.output)
        assert whole in ("<1><2><3>all is done", "<2><1><3>all is done")
    assert {place: count for place, count in model.visits(job).items() if count != 1} == {"3": 2}


@pytest.mark.full
@pytest.mark.parametrize("name", STREAMS)
async def test_half_a_reply_is_retracted(model: ScriptedModel, name: str) -> None:
    job = unique_name("job")
    message = {"message": script(job, [call("work", place=f"{job}/1")], "a b c d e f g h")}
    model.hold(f"{job}/model/1")
    async with AppTester(frameworks.app) as tester:

        async def half_is_out() -> None:
            while "c " not in tester.output:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

        await crash(tester.run(name, message, user="ann", task_id=job), half_is_out())
        assert await tester.run(name, message, user="ann", task_id=job) == "<1>a b c d e f g h"
        assert "".join(tester.output) == "<1>a b c d e f g h"


@pytest.mark.parametrize("name", ["langgraph_stream", "langgraph_blocking"])
@pytest.mark.smoke("LangGraph")
async def test_approvals_repeat_no_output_or_sibling_call(model: ScriptedModel, name: str) -> None:
    """Each answer reaches the call that asked, although the calls share a ToolNode."""
    job = unique_name("job")
    calls = [call("pay", place=f"{job}/a"), call("work", place=f"{job}/1"), call("pay", place=f"{job}/b")]
    async with AppTester(frameworks.app) as tester:
        task_id = await tester.start(name, {"message": script(job, calls, "done")}, user="ann")
        asked = await answer_all(tester, task_id, lambda value: value["pay"].endswith("b"))
        assert asked == [{"pay": f"{job}/a"}, {"pay": f"{job}/b"}]
        assert await tester.result(task_id) == "<1>done"
        assert [each for each in tester.output if isinstance(each, str)] == ["<1>", "done"]
        assert len(tester.output) == 4
    assert model.visits(job) == {"model/0": 1, "model/1": 1, "1": 1, "b": 1}


@pytest.mark.parametrize("shape", ["one node", "in a row", "parallel", "subgraphs"])
async def test_each_interrupt_gets_its_own_answer(shape: str) -> None:
    def nested(question: str) -> Callable[..., Any]:
        inner = build(says("x"), asks(question))
        return lambda _: {"log": inner.invoke({"log": []})["log"][1:]}

    nodes = [asks(*"abc")] if shape == "one node" else list(map(nested if shape == "subgraphs" else asks, "abc"))
    graph = build(*nodes, parallel=shape in ("parallel", "subgraphs"))
    async with serve(durable(graph.with_config(metadata={"at_most_once": shape != "one node"}))) as tester:
        task_id = await tester.start("turn", user="ann")
        assert sorted(await answer_all(tester, task_id, {"a": None, "b": False, "c": {}}.get)) == ["a", "b", "c"]
        assert await tester.result(task_id) == ["in", ["a", None], ["b", False], ["c", {}]]


@pytest.mark.parametrize("waits", [True, False])
async def test_a_retry_does_not_give_an_answer_to_the_next_question(waits: bool) -> None:
    trap = Trap()

    async def stall(_: Log) -> None:
        await trap.visit()

    graph = durable(build(build(asks("a"), stall, asks("b"))), waits=waits)

    async def resume() -> Any:
        result = await graph.ainvoke(Command(resume="yes"), {"configurable": {"thread_id": "t"}})
        return [each.value for each in result["__interrupt__"]]

    async with serve(graph, resume=resume) as tester:
        if not waits:
            await tester.run("turn", user="ann")
            await crash(tester.run("resume", user="ann", task_id="1"), trap.sprung.wait())
            assert await tester.run("resume", user="ann", task_id="1") == ["b"]
            return
        await tester.start("turn", user="ann", task_id="1")
        signal = asyncio.create_task(tester.signal("1", tester.waits_for("1")[0], "yes"))
        await crash(tester.run("turn", user="ann", task_id="1"), trap.sprung.wait())
        await signal
        await tester.start("turn", user="ann", task_id="1")
        assert await answer_all(tester, "1", lambda _: "no") == ["b"]
        assert (await tester.result("1"))[-2:] == [["a", "yes"], ["b", "no"]]


async def test_ctx_calls_in_nodes_stay_with_their_node() -> None:
    """A retry skips the first node, and must give the second neither its id nor its output."""
    trap = Trap()

    def node(name: str) -> Callable[..., Any]:
        async def run(_: Log) -> Log:
            value = str(await current_context().uuid())
            await current_context().emit([name, value])
            if name == "second":
                await trap.visit()
            return {"log": [[name, value]]}

        return run

    async with serve(durable(build(node("first"), node("second")))) as tester:
        await crash(tester.run("turn", user="ann", task_id="1"), trap.sprung.wait())
        before = tester.output
        assert (await tester.run("turn", user="ann", task_id="1"))[1:] == tester.output == before
        assert before[0][1] != before[1][1]


async def test_parallel_subagents_keep_their_own_state() -> None:
    inner = build(lambda state: {"log": [interrupt(state["log"][0])]})

    @tool
    async def delegate(name: str) -> str:
        """Ask a subagent."""
        return json.dumps((await inner.ainvoke({"log": [name]}))["log"])

    graph = durable(build(ToolNode([delegate]), state=MessagesState))

    async def run() -> Any:
        calls = [{"name": "delegate", "args": {"name": name}, "id": name} for name in "ab"]
        result = await graph.ainvoke({"messages": [AIMessage("", tool_calls=calls)]})
        return [json.loads(each.content) for each in result["messages"][1:]]

    async with serve(graph, run=run) as tester:
        task_id = await tester.start("run", user="ann")
        await answer_all(tester, task_id, str.upper)
        assert await tester.result(task_id) == [["a", "A"], ["b", "B"]]


async def test_the_functional_api_resumes() -> None:
    calls, trap = [], Trap()

    @task
    async def double(number: int) -> int:
        calls.append(number)
        if number == 2:
            await trap.visit()
        return 2 * number

    @entrypoint()
    async def flow(_: Any) -> Any:
        return {"log": [await double(1), await double(2), interrupt("ok?")]}

    async with serve(durable(flow)) as tester:
        await crash(tester.run("turn", user="ann", task_id="1"), trap.sprung.wait())
        await tester.start("turn", user="ann", task_id="1")
        await answer_all(tester, "1", lambda _: "yes")
        assert (await tester.result("1"), calls) == ([2, 4, "yes"], [1, 2, 2])


async def test_concurrent_tasks_lose_no_history() -> None:
    """They take turns, also if the first stops at a question instead of ending."""
    seen = []

    async def work(state: Log) -> Log:
        seen.append(state["log"][-1])
        return {"log": [interrupt("ok?") if state["log"][-1] == "ask" else "done"]}

    async with serve(durable(build(work))) as tester:
        await asyncio.gather(*(tester.run("turn", {"value": value}, user="ann") for value in "abc"))
        log = await tester.run("turn", user="ann")
        assert (sorted(log[::2]), log[1::2], sorted(seen)) == (["a", "b", "c", "in"], ["done"] * 4, sorted(log[::2]))
        tester.send("turn", {"value": "ask"}, user="bob")
        assert await tester.result(tester.send("turn", user="bob")) == ["ask", "in", "done"]


@pytest.mark.parametrize("change", ["turn", "delete", "prune"])
async def test_an_answer_is_void_once_the_thread_has_changed(change: str) -> None:
    graph = durable(build(lambda state: {"log": [interrupt("ok?")] if state["log"][-1] == "ask" else []}))

    async def delete() -> None:
        await graph.checkpointer.adelete_thread("t")

    async def prune() -> None:
        await graph.checkpointer.aprune(["t"])

    async with serve(graph, delete=delete, prune=prune) as tester:
        await tester.run("turn", {"value": random.Random(0).randbytes(2_000).hex()}, user="ann")
        task_id = await tester.start("turn", {"value": "ask"}, user="ann")
        await tester.run(change, user="ann")
        state = json.dumps(tester.state["ann"])
        await answer_all(tester, task_id, lambda _: True)
        if change == "prune":  # It changes nothing that the answer is about.
            assert (await tester.result(task_id))[1:] == ["ask", True]
            return
        with pytest.raises(TaskFailed, match="ThreadChanged: LangGraph thread 't' was changed"):
            await tester.result(task_id)
        assert json.dumps(tester.state["ann"]) == state


@pytest.mark.full
@pytest.mark.parametrize("is_prebuilt", [False, True])
async def test_a_message_during_an_approval_leaves_no_tool_call_unanswered(
    model: ScriptedModel, job: str, is_prebuilt: bool
) -> None:
    """Providers refuse every later request of a conversation that has one."""
    graph = langgraph_tasks.agent()
    if is_prebuilt:
        llm = ChatOpenAI(model="scripted", default_headers={"Connection": "close"})
        with warnings.catch_warnings(action="ignore"):
            graph = durable(create_react_agent(llm, [langgraph_tasks.pay, langgraph_tasks.work]))

    async def chat(message: str) -> None:
        await graph.ainvoke({"messages": ("user", message)})

    calls = [call("work", place=f"{job}/1"), call("pay", place=f"{job}/a")]
    async with serve(graph, chat=chat) as tester:
        await tester.start("chat", {"message": script(job, calls, "done")}, user="ann")
        await tester.run("chat", {"message": "never mind"}, user="ann")
    _, asking, worked, unpaid, last = model.requests[-1]["messages"]
    assert [worked["tool_call_id"], unpaid["tool_call_id"]] == [each["id"] for each in asking["tool_calls"]]
    assert (worked["content"], last["content"]) == ("worked", "never mind")
    assert "not carried out" in unpaid["content"]


async def test_an_interrupting_message_waits_for_a_graph() -> None:
    async def interrupted(state: Log) -> Log:
        if not sent:
            sent.append(tester.send("chat", {"message": "second"}, user="ann", on_busy="interrupt"))
            await asyncio.sleep(0.2)
        return {"log": ["reply"]}

    app, graph, sent = App(), durable(build(says("paid"), interrupted)), list[str]()

    @app.task(serial=True)
    async def chat(message: str) -> Any:
        return (await graph.ainvoke({"log": [message]}))["log"]

    async with AppTester(app) as tester:
        await tester.run("chat", {"message": "first"}, user="ann")
        assert await tester.result(sent[0]) == ["first", "paid", "reply", "second", "paid", "reply"]


async def test_leaving_a_stream_keeps_its_history_and_starts_no_node() -> None:
    calls = []
    graph = durable(build(says("one"), says("two"), lambda _: calls.append("three")))

    async def leave(ctx: Context) -> Any:
        async for state in graph.astream({"log": ["in"]}, stream_mode="values"):
            if "two" in state["log"]:
                break
        await ctx.sleep(60)
        return (await graph.aget_state({"configurable": {"thread_id": "default"}})).values["log"]

    async with serve(graph, leave=leave) as tester:
        assert (await tester.run("leave", user="ann"), calls) == (["in", "one", "two"], [])


async def test_breakpoints_edits_and_time_travel() -> None:
    graph = durable(build(says("one"), says("two"), interrupt_before=["node1"]))
    config = {"configurable": {"thread_id": 7}}

    def edit(ctx: Any) -> Any:
        graph.invoke({"log": ["in"]}, config)
        paused = graph.get_state(config).config
        graph.update_state(config, {"log": ["edit"]})
        edited = graph.invoke(None, config)["log"]
        ctx.sleep(60)
        forked = graph.invoke(None, paused)["log"]
        return [edited, forked, graph.get_state(config).values["log"], len(list(graph.get_state_history(config))) > 5]

    async def blocks() -> None:
        graph.invoke({"log": []})

    async with serve(graph, edit=edit, blocks=blocks) as tester:
        forked = ["in", "one", "two"]
        assert await tester.run("edit", user="ann") == [["in", "one", "edit", "two"], forked, forked, True]
        with pytest.raises(InvalidRequest, match="await the async form"):
            await tester.run("blocks", user="ann")


@pytest.mark.parametrize("kind", ["delta", "transcript"])
async def test_incremental_channels_survive_a_prune(kind: str) -> None:
    channel = TranscriptChannel(list) if kind == "transcript" else DeltaChannel(lambda old, new: sum(new, old))
    state = TypedDict("state", {"log": Annotated[list[Any], channel]})  # noqa: UP013
    graph = durable(build(says("out"), state=state))

    async def pruning() -> Any:
        result = await graph.ainvoke({"log": ["in"]})
        await graph.checkpointer.aprune(["default"])
        return [getattr(each, "content", each) for each in result["log"]]

    async with serve(graph, pruning=pruning) as tester:
        for turns in range(1, 4):
            assert await tester.run("pruning", user="ann") == ["in", "out"] * turns


@pytest.mark.parametrize("kind", ["delta", "transcript"])
async def test_a_plain_handler_copies_prunes_and_deletes_threads(kind: str) -> None:
    channel = TranscriptChannel(list) if kind == "transcript" else DeltaChannel(lambda old, new: sum(new, old))
    state = TypedDict("state", {"log": Annotated[list[Any], channel]})  # noqa: UP013
    graph = durable(build(says("out"), state=state))

    def read(thread: str) -> list[str]:
        values = graph.get_state({"configurable": {"thread_id": thread}}).values
        return [getattr(each, "content", each) for each in values.get("log", [])]

    def manage() -> None:
        graph.invoke({"log": ["in"]}, {"configurable": {"thread_id": "a"}, "metadata": {"run_id": "first"}})
        for copy in ("b", "c"):
            graph.checkpointer.copy_thread("a", copy)
        graph.checkpointer.delete_thread("a")
        assert read("a") == []
        graph.checkpointer.prune(["b"], strategy="delete")
        assert read("b") == []
        assert read("c") == ["in", "out"]
        graph.checkpointer.delete_for_runs(["first"])
        assert read("c") == []

    async with serve(graph, manage=manage) as tester:
        await tester.run("manage", user="ann")


async def test_a_plain_handler_stores_a_checkpoint_with_pending_writes() -> None:
    graph = durable(build(says("out")))
    target = {"configurable": {"thread_id": "imported"}}

    def store() -> None:
        saved = graph.checkpointer.get_tuple({"configurable": {"thread_id": "t"}})
        config = graph.checkpointer.put(target, saved.checkpoint, saved.metadata, {})
        graph.checkpointer.put_writes(config, [("log", ["pending"])], "node")

    def load() -> Any:
        saved = graph.checkpointer.get_tuple(target)
        return [saved.checkpoint["channel_values"]["log"], saved.pending_writes]

    async with serve(graph, store=store, load=load) as tester:
        await tester.run("turn", user="ann")
        await tester.run("store", user="ann")
        assert await tester.run("load", user="ann") == [["in", "out"], [["node", "log", ["pending"]]]]


@pytest.mark.full
async def test_a_message_of_several_megabytes() -> None:
    large = random.Random(0).randbytes(1_500_000).hex()
    graph = durable(build(lambda state: {"log": [large] if len(state["log"]) == 1 else []}))

    async def delete() -> None:
        await graph.checkpointer.adelete_thread("t")

    async with serve(graph, delete=delete) as tester:
        await tester.run("turn", user="ann")
        assert await tester.run("turn", user="ann") == ["in", large, "in"]
        await tester.run("delete", user="ann")
        assert len(json.dumps(tester.state["ann"])) < 200
        assert await tester.run("turn", {"value": "new"}, user="ann") == ["new", large]


@pytest.mark.full
@pytest.mark.parametrize("turns", [10, pytest.param(100, marks=pytest.mark.campaign)])
async def test_storage_is_proportional_to_the_turns(turns: int) -> None:
    """The state and the journals, with an approval in each turn, and the whole state in a Send and in each chunk."""
    words = random.Random(0)
    builder = StateGraph(MessagesState).add_node("ask", lambda _: {"messages": [("ai", interrupt("ok?"))]})
    graph: Any = durable(builder.add_conditional_edges(START, lambda state: [Send("ask", state)]).compile())

    async def chat(message: str) -> None:
        async for _ in graph.astream({"messages": [("user", message)]}, stream_mode="values"):
            pass

    async with serve(graph, chat=chat) as tester:
        sizes, journals = [], 0
        for _ in range(2):
            for _ in range(turns):
                task_id = await tester.start("chat", {"message": words.randbytes(500).hex()}, user="ann")
                await answer_all(tester, task_id, lambda _: words.randbytes(500).hex())
                await tester.result(task_id)
                journals += sum(len(entry.value) for entry in journal(tester, task_id))
            sizes.append((len(json.dumps(tester.state["ann"])), journals))
        print(f"bytes of state and journals after {turns} and {2 * turns} turns: {sizes}")  # noqa: T201
        assert not tester.blobs["ann"]
        assert all(second < 2.4 * first for first, second in zip(*sizes, strict=True))


@pytest.mark.filterwarnings("ignore:.asyncio.iscoroutinefunction. is deprecated:DeprecationWarning:langgraph")
async def test_the_store_searches_one_users_items() -> None:
    index: Any = {"dims": 2, "embed": lambda texts: [[each.count("a"), each.count("b")] for each in texts]}
    graph = durable(build(says("out"), store=InMemoryStore(index=index | {"fields": ["text"]})))

    def fill() -> None:
        for key, text in {"a/1": "aaa", "=b": "bbb", "gone": "b"}.items():
            graph.store.put(("notes", "x/y"), key, {"text": text})
        graph.store.delete(("notes", "x/y"), "gone")

    async def search() -> Any:
        found = await graph.store.asearch(("notes",), query="b")
        filtered = await graph.store.asearch((), filter={"text": "aaa"})
        return [[each.key for each in found], [each.key for each in filtered], await graph.store.alist_namespaces()]

    async with serve(graph, fill=fill, search=search) as tester:
        await tester.run("fill", user="ann")
        assert await tester.run("search", user="ann") == [["=b", "a/1"], ["a/1"], [["notes", "x/y"]]]
        assert await tester.run("search", user="bob") == [[], [], []]


async def test_only_the_unfinished_one_of_parallel_nodes_streams_again() -> None:
    trap, runs = Trap(), Counter[str]()

    def node(name: str) -> Any:
        async def run(_: Log) -> None:
            runs[name] += 1
            for part in range(2):
                get_stream_writer()(f"{name}{runs[name]}.{part}")
                await asyncio.sleep(0)
            if name == "slow":
                await trap.visit()

        return run

    graph = durable(build(node("slow"), build(node("inner")), node("fast"), parallel=True))

    async def stream(ctx: Context) -> None:
        async for _, chunk in graph.astream({"log": []}, stream_mode="custom", subgraphs=True):
            await ctx.emit(chunk)

    async with serve(graph, stream=stream) as tester:

        async def the_others_are_recorded() -> None:  # With the subgraph, and the starts of both graphs.
            await trap.sprung.wait()  # Now the task exists.
            writes = ("node ", "langgraph write")
            while sum(entry.name.startswith(writes) for entry in journal(tester, "1")) < 5:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

        await crash(tester.run("stream", user="ann", task_id="1"), the_others_are_recorded())
        await tester.run("stream", user="ann", task_id="1")
        assert sorted(tester.output) == ["fast1.0", "fast1.1", "inner1.0", "inner1.1", "slow2.0", "slow2.1"]


async def test_a_throttled_node_resumes_and_a_caught_failure_is_replayed() -> None:
    calls = Counter[str]()

    def first(_: Log) -> None:
        calls["first"] += 1

    def second(_: Log) -> None:
        calls["second"] += 1
        raise Throttled(1) if calls["second"] == 1 else KeyError("no")

    graph = durable(build(first, second))

    async def survive(ctx: Context) -> Any:
        with pytest.raises(KeyError):
            await graph.ainvoke({"log": ["in"]})
        await ctx.sleep(60)
        return (await graph.aget_state({"configurable": {"thread_id": "default"}})).next

    async with serve(graph, survive=survive) as tester:
        with pytest.raises(Throttled):
            await tester.run("survive", user="ann", task_id="1")
        assert await tester.run("survive", user="ann", task_id="1") == ["node1"]
        assert calls == {"first": 1, "second": 2}


async def test_a_retry_restores_the_files_of_finished_nodes() -> None:
    trap, paths, calls = Trap(), list[Path](), []

    def writes(name: str) -> Any:
        def write(_: Log) -> None:
            calls.append(name)
            (paths[-1] / name).touch()

        return write

    async def stall(_: Log) -> None:
        await trap.visit()

    graph = durable(build(writes("a"), writes("b"), stall, writes("c")))

    async def edit(ctx: Context) -> Any:
        async with ctx.workspace_path() as path:
            paths.append(path)
            await graph.ainvoke({"log": []})
            return sorted(each.name for each in path.iterdir())

    async with serve(graph, edit=edit) as tester:
        await crash(tester.run("edit", user="ann", task_id="1"), trap.sprung.wait())
        assert await tester.run("edit", user="ann", task_id="1") == calls == ["a", "b", "c"]


@pytest.mark.full
async def test_plain_nodes_do_not_wait_for_a_thread() -> None:
    everyone = threading.Barrier(40, timeout=WAIT_S)
    async with serve(durable(build(lambda _: {"log": [everyone.wait()]}))) as tester:
        await asyncio.gather(*(tester.run("turn", user=f"user{number}") for number in range(40)))


@pytest.mark.full
async def test_the_events_of_a_prebuilt_agent_are_replayed(model: ScriptedModel) -> None:
    job, attempts = unique_name("job"), []
    chat = ChatOpenAI(model="scripted", default_headers={"Connection": "close"})
    with warnings.catch_warnings(action="ignore"):  # It has moved to the langchain package.
        graph: Any = durable(create_react_agent(chat, [langgraph_tasks.pay, langgraph_tasks.work]))

    async def events() -> None:
        message = script(job, [call("pay", place=f"{job}/a"), call("work", place=f"{job}/1")], "done")
        attempts.append(seen := list[Any]())
        async for event in graph.astream_events({"messages": [("user", message)]}, version="v2"):
            seen.append((event["event"], event["run_id"], {key: type(each) for key, each in event["data"].items()}))

    async with serve(graph, events=events) as tester:
        task_id = await tester.start("events", user="ann")
        await answer_all(tester, task_id, lambda _: True)
        await tester.result(task_id)
    assert len(attempts) > 1
    assert [pair for each in attempts for pair in zip(each, attempts[-1], strict=False) if pair[0] != pair[1]] == []
    assert set(model.visits(job).values()) == {1}


async def test_the_example(model: ScriptedModel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(langgraph_agent, "ChatOpenAI", partial(ChatOpenAI, default_headers={"Connection": "close"}))
    async with AppTester(langgraph_agent.app) as tester:
        task_id = await tester.start("chat", {"message": script("-", [call("refund", order=17)], "ok")}, user="ann")
        assert await answer_all(tester, task_id, lambda _: True) == ["Refund order 17?"]
        await tester.result(task_id)
        assert (tester.output[1:], model.requests[-1]["input"][-1]["output"]) == (["ok"], "refunded")


async def test_a_plain_handler_may_leave_a_stream_early() -> None:
    """The thread is then free for the next run."""
    graph = durable(build(says("a"), says("b")))

    def peek() -> Any:
        with closing(graph.stream({"log": []}, {"configurable": {"thread_id": "t"}})) as chunks:
            return next(chunks)

    async with serve(graph, peek=peek) as tester:
        assert await tester.run("peek", user="ann") == {"node0": {"log": ["a"]}}
        log = await tester.run("turn", user="ann")
        assert log[-3:] == ["in", "a", "b"]


async def test_a_retry_applies_a_commands_update_once() -> None:
    failures: list[Exception] = []

    async def flaky(_: Log) -> Log:
        if failures:
            raise failures.pop()
        return {"log": ["out"]}

    graph = durable(build(flaky))

    async def correct() -> Any:
        command: Command[Any] = Command(update={"log": ["edit"]}, goto="node0")
        return await graph.ainvoke(command, {"configurable": {"thread_id": "t"}})

    async with serve(graph, correct=correct) as tester:
        await tester.run("turn", user="ann")
        failures.append(ConnectionError())
        with pytest.raises(ConnectionError):
            await tester.run("correct", user="ann", task_id="c")
        assert await tester.run("correct", user="ann", task_id="c") == {"log": ["in", "out", "edit", "out"]}


async def test_a_task_in_a_tool_is_not_repeated_by_a_retry() -> None:
    charged = []

    @task
    async def charge(item: str) -> str:
        charged.append(item)
        return f"paid {item}"

    @tool
    async def buy(item: str) -> str:
        """Buy an item."""
        receipt = await charge(item)
        if current_context().attempt == 1:
            raise ConnectionError
        return receipt

    graph = durable(build(ToolNode([buy], handle_tool_errors=False), state=MessagesState))

    async def shop() -> Any:
        request = AIMessage("", id="m", tool_calls=[{"name": "buy", "args": {"item": "tea"}, "id": "1"}])
        state = await graph.ainvoke({"messages": [request]}, {"configurable": {"thread_id": "t"}})
        return state["messages"][-1].content

    async with serve(graph, shop=shop) as tester:
        with pytest.raises(ConnectionError):
            await tester.run("shop", user="ann", task_id="s")
        assert await tester.run("shop", user="ann", task_id="s") == "paid tea"
    assert charged == ["tea"]
