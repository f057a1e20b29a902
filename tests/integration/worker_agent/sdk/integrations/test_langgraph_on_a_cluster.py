"""The nodes and tool calls of a graph count as steps, for the limits and the shutdown that only a cluster has."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.common.model.errors import TaskFailed
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.servers.scripted_model import ScriptedModel, script
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]

APP = '''
import asyncio, httpx, os
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.config import get_store, get_stream_writer
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import interrupt
from worker_agent import App, RetryAfter, current_context
from worker_agent.integrations.langgraph import durable

app = App()

@tool
async def work(path: str) -> str:
    """Count a start, and wait for a file."""
    with open(path, "a") as starts:
        starts.write("x")
    while not os.path.exists(path + ".done"):
        await asyncio.sleep(0.01)
    return str(os.getpid())

def calling(*names):
    def plan(state):
        path = state["messages"][0].content
        calls = [{"name": "work", "args": {"path": path + each}, "id": each} for each in names]
        return {"messages": [AIMessage("", tool_calls=calls)]}
    return plan

def chain(**nodes):
    return StateGraph(MessagesState).add_sequence([*nodes.items()]).add_edge(START, next(iter(nodes)))

async def beside(state):
    await work.ainvoke({"path": state["messages"][0].content + "beside"})

async def broken(state):
    get_stream_writer()("half")
    await get_store().aput(("notes",), "a", {"text": "x" * 2_000_000})
    raise RetryAfter(0.01, str(len((await get_store().aget(("notes",), "a")).value["text"])))

inner = chain(plan=calling("a"), tools=ToolNode([work]), again=calling("b"), more=ToolNode([work])).compile()
both = durable(chain(inner=inner).add_node(beside).add_edge(START, "beside").compile())

@app.task(timeout_s=2, attempts_max=3)
async def slow(path: str) -> None:
    await durable(inner).ainvoke({"messages": [path]})

@app.task(attempts_max=1)
async def parallel(path: str) -> list[str]:
    chunks = [each async for each in both.astream({"messages": [path]}, stream_mode="values")]
    return [each.content for each in chunks[-1]["messages"] if each.type == "tool"]

@app.task(timeout_s=2, attempts_max=2)
async def hangs(url: str, prompt: str) -> None:
    async def think(state):
        async with httpx.AsyncClient(timeout=None) as client:
            request = {"model": "scripted", "messages": [{"role": "user", "content": prompt}]}
            await client.post(url + "/chat/completions", json=request, headers={"Authorization": "Bearer test"})

    await durable(chain(think=think).compile()).ainvoke({"messages": []})

def reserve(path):
    with open(path, "a") as starts:
        return starts.write("x")

async def book(state):
    await current_context().step("reserve", reserve, state["messages"][0].content)
    return {"messages": [AIMessage(str(interrupt("Pay?")))]}

@app.task
async def asks(path: str) -> str:
    return (await durable(chain(book=book).compile()).ainvoke({"messages": [path]}))["messages"][-1].content

@app.task(attempts_max=2)
async def fails() -> None:
    async for _ in durable(chain(broken=broken).compile()).astream({"messages": []}, stream_mode="custom"):
        pass
'''


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("graphs")
    (directory / "graphs.py").write_text(APP)
    graces = {"stop_grace_s": 0.1, "step_grace_s": WAIT_S / 2}
    with app_cluster(directory, "graphs:app", workers=1, **graces) as running:  # type: ignore[arg-type]
        yield running


def test_a_tool_that_outlasts_the_timeout_is_started_once(cluster: LocalCluster, tmp_path: Path) -> None:
    """The error names it."""
    with pytest.raises(TaskFailed, match="'work'"):
        cluster.client().tasks.submit("slow", {"path": f"{tmp_path}/"}, user="ann").result(WAIT_S)
    assert (tmp_path / "a").read_text() == "x"


def test_a_node_whose_model_hangs_is_tried_again(cluster: LocalCluster, model: ScriptedModel, job: str) -> None:
    """Unlike a tool, it has had no effect."""
    model.hold(f"{job}/model/0")
    arguments = {"url": model.environment["OPENAI_BASE_URL"], "prompt": script(job, "hello")}
    cluster.client().tasks.submit("hangs", arguments, user=job).result(WAIT_S)
    assert model.visits(job) == {"model/0": 2}


def test_a_node_that_asks_for_retries_uses_up_the_attempts(cluster: LocalCluster) -> None:
    """What it streams and stores in each attempt is no progress."""
    with pytest.raises(TaskFailed, match="RetryAfter: 2000000"):
        (task := cluster.client().tasks.submit("fails", user="bob")).result(WAIT_S)
    assert len(task.get().attempts) == 2


def test_a_step_before_a_question_runs_once_through_a_restart(cluster: LocalCluster, tmp_path: Path) -> None:
    task = cluster.client().tasks.submit("asks", {"path": f"{tmp_path}/seat"}, user="dee")
    signal = next(iter(task.stream()))["signal"]
    wait_until(lambda: task.get().state == "waiting", "it asks")
    worker = cluster.process("w1")
    worker.request_stop()
    assert worker.wait()
    cluster.start(["w1"])
    task.signal(signal, True)
    assert task.result(WAIT_S) == "True"
    assert (tmp_path / "seat").read_text() == "x"


def test_sigterm_finishes_the_nodes_in_flight_and_starts_no_other(cluster: LocalCluster, tmp_path: Path) -> None:
    """A subgraph stops between two nodes, while the node beside it still runs."""
    client, worker = cluster.client(), cluster.process("w1")
    task = client.tasks.submit("parallel", {"path": f"{tmp_path}/"}, user="cy")
    wait_until(lambda: (tmp_path / "a").exists() and (tmp_path / "beside").exists(), "both have started")
    worker.request_stop()
    wait_until(lambda: "start no new step" in worker.log.read_text(), "half of the grace period is over")
    for name in "ab":
        (tmp_path / f"{name}.done").touch()
    wait_until(lambda: any(step.name.startswith("tool ") for step in task.steps()), "the call is recorded")
    (tmp_path / "beside.done").touch()
    assert worker.wait()
    cluster.start(["w1"])
    first, second = task.result(WAIT_S)
    assert first != second
    assert [(tmp_path / name).read_text() for name in ("a", "b", "beside")] == ["x"] * 3
    assert [each.outcome for each in task.get().attempts] == ["released", "succeeded"]
