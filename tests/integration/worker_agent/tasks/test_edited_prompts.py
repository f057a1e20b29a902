"""Prompts are edited on a real cluster, while tasks stream, sleep and wait for approvals."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.client import TaskHandle
from coordinator.common.model.errors import Refused
from coordinator.local.local_cluster import LocalCluster
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.owners import owner_of
from tests.support.providers import openai_environment
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.testing import Hold, ModelReply, ModelRequest, StandInModel, ToolCall

pytestmark = [pytest.mark.behaviour, pytest.mark.full]

APP = """
import asyncio, os
from datetime import datetime
from worker_agent import App, Context

app = App()
TOOLS = [{"type": "function", "function": {"name": "weather", "description": "Today's weather"}}]

def run_tool(call: dict) -> dict:
    with open(os.environ["TOOL_CALLS"], "a") as file:
        print(call["id"], file=file)
    return {"role": "tool", "tool_call_id": call["id"], "content": "sunny"}

@app.task(serial="thread")
async def plan(ctx: Context, messages: list[dict]) -> str:
    messages = [{"role": "system", "content": f"You plan trips. It is {datetime.now()}."}, *messages]
    while (reply := await ctx.llm.chat(messages, tools=TOOLS, stream=True, model="gpt-4o")).tool_calls:
        messages += [reply.message, *[await ctx.step("tool", run_tool, call) for call in reply.tool_calls]]
        if messages[1]["content"] == "ask":
            await ctx.wait_for("approval")
    return reply.text

@app.task
async def summarize(ctx: Context, texts: list[str]) -> list[str]:
    replies = await asyncio.gather(*(ctx.llm.chat(f"Summarize: {text}") for text in texts))
    await ctx.wait_for("first")
    await ctx.wait_for("second")
    return [reply.text for reply in replies]

@app.task
async def review(ctx: Context) -> dict[str, str]:
    replies = {}
    for question in "Prise it", "Critisize it":
        replies[question] = (await ctx.llm.chat([{"role": "system", "content": "Be fair."}, user(question)])).text
    for day in "monday", "tuesday", "wednesday":
        await ctx.wait_for(day)
    return replies

def user(text: str) -> dict:
    return {"role": "user", "content": text}

@app.task
async def ship(ctx: Context) -> None:
    await ctx.step("pack", str, 1)
    await ctx.wait_for("first")

@app.task
async def haggle(ctx: Context) -> list[object]:
    answers = [await ctx.wait_for("ok", prompt="Pay 10?", timeout_s=0)]
    for price in 20, 30:
        answers.append(await ctx.wait_for("ok", prompt=f"Pay {price}?", type=int))
    return answers
"""


def answer(request: ModelRequest) -> str | ToolCall:
    has_result = any(part.kind == "tool_result" for part in request.parts)
    return ToolCall("weather") if request.tools and not has_result else request.prompt


@pytest.fixture(scope="module")
def model() -> Iterator[StandInModel]:
    with StandInModel(default=answer) as running, pytest.MonkeyPatch.context() as patch:
        for name, value in openai_environment(running).items():
            patch.setenv(name, value)
        yield running


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, model: StandInModel) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("prompts")
    (directory / "prompts.py").write_text(APP)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TOOL_CALLS", str(tmp_path_factory.mktemp("tool") / "calls"))
        with app_cluster(directory, "prompts:app", stop_grace_s=0.1) as running:
            yield running


@pytest.fixture(scope="module")
def one_worker(tmp_path_factory: pytest.TempPathFactory, model: StandInModel) -> Iterator[LocalCluster]:
    """For tests that deploy often and need no failover. Every restart imports the model's client again.

    The edits stay, so a test must not edit a handler that another one runs here.
    """
    directory = tmp_path_factory.mktemp("one_worker")
    (directory / "prompts.py").write_text(APP)
    with app_cluster(directory, "prompts:app", workers=1, stop_grace_s=0.1) as running:
        yield running


def deploy(cluster: LocalCluster, source: str) -> None:
    (cluster.directory / "prompts.py").write_text(source)
    for worker in cluster.worker_ids:
        cluster.restart(worker)
        wait_for_instances(cluster)


def wait_for_signal(task: TaskHandle, name: str) -> None:
    wait_until(lambda: name in task.get().wait.signals or task.get().error, f"it waits for {name}")
    assert not task.get().error


def test_turns_survive_an_edit_and_its_rollback(cluster: LocalCluster, model: StandInModel) -> None:
    """Only the reply that the restart cuts off is asked for again."""
    threads = cluster.client().threads
    model.requests.clear()
    asking = threads.post("plan", "ask", user="ann", thread="a")
    wait_for_signal(asking, "approval")
    hold = Hold()
    model.script += [ToolCall("weather"), ModelReply("cut off here", hold=hold)]
    streaming = threads.post("plan", "stream", user="ann", thread="b")
    assert hold.reached.wait(WAIT_S)

    deploy(cluster, APP.replace("plan trips", "plan tours").replace("Today's", "The").replace("gpt-4o", "gpt-4.1"))
    asking.signal("approval")
    assert (asking.result(WAIT_S), streaming.result(WAIT_S)) == ("ask", "stream")
    begun_since = threads.post("plan", "ask", user="ann", thread="c")
    wait_for_signal(begun_since, "approval")

    deploy(cluster, APP)
    begun_since.signal("approval")
    assert begun_since.result(WAIT_S) == "ask"
    assert len(model.requests) == 3 * 2 + 1
    assert len(Path(os.environ["TOOL_CALLS"]).read_text().split()) == 3


def test_an_operator_lets_paused_tasks_keep_their_replies(cluster: LocalCluster, model: StandInModel) -> None:
    """First one, then all. It holds after their owner has died, and each concurrent call gets its own reply."""
    client = cluster.client()
    model.requests.clear()
    users = ["bo", "cy", "di", "ed"]
    tasks = [client.tasks.submit("summarize", {"texts": ["SECRET a", "SECRET b"]}, user=user) for user in users]
    shipping = client.tasks.submit("ship", user="bob")
    for task in *tasks, shipping:
        wait_for_signal(task, "first")
    deploy(cluster, APP.replace("Summarize:", "Sum up:").replace("pack", "wrap"))
    for task in *tasks, shipping:
        task.signal("first")
    wait_until(lambda: all(task.get().is_paused for task in (*tasks, shipping)), "all are paused")

    difference = tasks[0].get().difference
    assert difference.summary == "a model call differs from the recorded one in: user messages"
    assert "prompts.py:" in difference.location
    listing = clusterctl(cluster, "tasks list")
    assert f"difference {difference.id} pauses 4 of these" in listing
    assert "SECRET" not in listing
    with pytest.raises(Refused, match="is not paused by an edited model call"):
        client.tasks.keep_replies([shipping.id])
    with pytest.raises(Refused, match="is not paused by an edited model call"):
        client.tasks.keep_replies(difference=shipping.get().difference.id)

    assert clusterctl(cluster, f"tasks keep-replies {tasks[0].id}") == "let 1 task go on\n"
    wait_for_signal(tasks[0], "second")
    wait_until(lambda: not tasks[0].get().is_paused, "it no longer counts as paused")
    assert clusterctl(cluster, f"tasks keep-replies --difference {difference.id}") == "let 3 tasks go on\n"
    audit = clusterctl(cluster, "events audit --kind changes")
    assert re.search(f"operator/.* ok .*ids={tasks[0].id} .*keep_replies=True", audit)
    assert f"keep_replies=True difference_id={difference.id}" in audit

    cluster.kill(owner_of(client, users[0]))
    for task in tasks:
        wait_for_signal(task, "second")
        task.signal("second")
        assert task.result(WAIT_S) == ["Summarize: SECRET a", "Summarize: SECRET b"]
    assert len(model.requests) == 2 * len(tasks)
    # If its retry was running on the dead worker, it does not count as paused until the next one has ended.
    wait_until(lambda: shipping.get().is_paused, "the task with the renamed step is still paused")


def test_an_acceptance_covers_the_tasks_that_are_still_asleep(one_worker: LocalCluster, model: StandInModel) -> None:
    """It lasts through a later deployment, and leaves the tasks of other names alone."""
    client = one_worker.client()
    model.requests.clear()
    early, late = (client.tasks.submit("summarize", {"texts": ["a"]}, user=user) for user in ("gus", "hal"))
    other = client.tasks.submit("ship", user="ivy")
    for task in early, late, other:
        wait_for_signal(task, "first")
    wait_until(lambda: late.get().state == "waiting", "it has left memory")
    edited = APP.replace("Summarize:", "Sum up:")
    deploy(one_worker, edited)
    early.signal("first")
    wait_until(lambda: early.get().is_paused, "the task that has woken is paused")
    assert not late.get().is_paused

    attempts = len(late.get().attempts)
    assert client.tasks.keep_replies(difference=early.get().difference.id) == 2
    wait_until(lambda: len(late.get().attempts) > attempts, "the sleeping task is replayed")
    wait_for_signal(late, "first")
    assert not other.get().accepted_differences

    deploy(one_worker, edited.replace("plan trips", "plan tours"))
    late.signal("first")
    for task in early, late:
        task.signal("second")
        assert task.result(WAIT_S) == ["Summarize: a"]
    assert len(model.requests) == 2
    other.cancel()


def test_an_acceptance_covers_only_the_requests_that_were_accepted(
    one_worker: LocalCluster, model: StandInModel
) -> None:
    """A corrected typo stays accepted through an unrelated deployment. A later swap pauses the task."""
    client = one_worker.client()
    model.requests.clear()
    task = client.tasks.submit("review", user="flo")
    wait_for_signal(task, "monday")

    corrected = APP.replace('"Prise it", "Critisize it"', '"Praise it", "Criticize it"')
    deploy(one_worker, corrected)
    task.signal("monday")
    wait_until(lambda: task.get().is_paused, "the correction pauses it")
    client.tasks.keep_replies([task.id])
    wait_for_signal(task, "tuesday")

    deploy(one_worker, corrected.replace('"Praise it", "Criticize it"', '"Criticize it", "Praise it"'))
    task.signal("tuesday")
    wait_until(lambda: task.get().is_paused or "wednesday" in task.get().wait.signals, "it has been replayed")
    assert task.get().is_paused

    deploy(one_worker, corrected.replace("Be fair.", "Be just."))
    task.signal("wednesday")
    assert task.result(WAIT_S) == {"Praise it": "Prise it", "Criticize it": "Critisize it"}
    assert len(model.requests) == 2


def test_an_operator_keeps_an_answer_that_may_be_late(one_worker: LocalCluster) -> None:
    """The first question has timed out, so a plain signal pauses the second. The third is not in doubt."""
    client = one_worker.client()
    task = client.tasks.submit("haggle", user="gus")

    def is_asking_again() -> bool:
        info = task.get()
        is_long_wait = info.wait.until_unix_ms > info.submitted_unix_ms + 86_400_000
        return not info.is_paused and is_long_wait

    wait_until(is_asking_again, "it asks again")
    task.signal("ok", 20)
    wait_until(lambda: task.get().is_paused, "the signal pauses it")
    errors = "\n".join(each.error for each in task.get().attempts)
    assert re.search(r"late answer.*Pay 10\?.*Pay 20\?", errors)
    client.tasks.keep_replies([task.id])
    wait_until(is_asking_again, "it asks the third question")
    task.signal("ok", 30)
    assert task.result(WAIT_S) == [None, 20, 30]
