"""A turn on a real cluster survives a bad deployment, a move to another pool, and SIGTERM."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.common.config.settings import WorkerSettings
from coordinator.common.model.errors import TimedOut
from coordinator.local.daemons import program
from coordinator.local.local_cluster import LocalCluster
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]

APP = """
import asyncio, os
from worker_agent import App, Context

app = App()

@app.task(serial=True)
async def ask() -> str:
    return "sent"

@app.task(serial=True, attempts_max=1)
async def approve(ctx: Context) -> str:
    await ctx.step("STEP", str, 1)
    await ctx.step("pay", wait_for_file, await ctx.wait_for("approval"))
    return "approved"

async def wait_for_file(path: str) -> None:
    while not os.path.exists(path):
        await asyncio.sleep(0.01)

@app.task(attempts_max=1)
async def think(ctx: Context, until: str) -> list[int]:
    async def reply(until) -> int:
        await ctx.emit("thinking")
        while not os.path.exists(until):
            await asyncio.sleep(0.01)
        return os.getpid()

    return [await ctx.step("reply", reply, until), await ctx.step("next", os.getpid)]

@app.task(attempts_max=1)
async def toil(ctx: Context, until: str) -> None:
    await ctx.emit("toiling")
    while not await ctx.step("look", os.path.exists, until):
        await ctx.step("rest", asyncio.sleep, 0.2)

@app.task
async def hash_of(text: str) -> int:
    return hash(text)

@app.task(pool="first", serial=True)
async def chat(ctx: Context, label: str) -> str:
    if label == "sleeper":
        await ctx.wait_for("wake")
    if label == "running" and "first" != "second":
        await asyncio.Event().wait()
    await ctx.state.append("history", label)
    return "first"
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("deployments")
    (directory / "turns.py").write_text(APP)
    graces = {"stop_grace_s": 0.1, "step_grace_s": WorkerSettings().step_grace_s}
    with app_cluster(directory, "turns:app", workers=1, **graces) as running:  # type: ignore[arg-type]
        yield running


def deploy(cluster: LocalCluster, source: str) -> None:
    (cluster.directory / "turns.py").write_text(source)
    cluster.restart("w1")
    wait_for_instances(cluster)


def test_a_paused_task_shows_in_the_status_and_finishes_after_a_rollback(cluster: LocalCluster, tmp_path: Path) -> None:
    """An operator can have it tried again, and the user's next task runs meanwhile."""
    client = cluster.client()
    task = client.tasks.submit("approve", user="bob")
    wait_until(lambda: task.get().wait.signals, "it waits for the approval")
    deploy(cluster, APP.replace("STEP", "renamed"))
    paid = tmp_path / "paid"
    task.signal("approval", str(paid))
    assert client.tasks.submit("ask", user="bob").result(WAIT_S) == "sent"
    problems = wait_until(lambda: [each for each in client.status().problems if "turns.py:13" in each], "it is shown")
    assert "paused" in problems[0]
    assert "STEP" not in problems[0]  # Every role reads the status, and a step's name may have a user's text.
    wait_until(lambda: "waiting, paused" in clusterctl(cluster, f"tasks show {task.id}"), "it is shown")
    difference = task.get().difference
    assert (difference.step, difference.location) == ("STEP", "turns.py:13")
    assert f"difference {difference.id} pauses 1 of these, such as {task.id}" in clusterctl(cluster, "tasks list")
    assert clusterctl(cluster, "queues redrive --all --paused") == "redrove 1 task\n"
    assert clusterctl(cluster, f"queues redrive {task.id}") == "redrove 1 task\n"
    wait_until(lambda: not task.get().attempts[-1].finished_unix_ms, "it is tried again")
    assert "waiting, paused" in clusterctl(cluster, f"tasks show {task.id}")
    assert task.id in clusterctl(cluster, "tasks list --state waiting")
    assert client.tasks.submit("ask", user="bob").result(WAIT_S) == "sent"
    last = [each for each in task.get().attempts if each.finished_unix_ms][-1]
    assert last.finished_unix_ms - last.started_unix_ms < 12_000  # Its full patience.
    deploy(cluster, APP)
    wait_until(lambda: task.get().state == "running" and not task.get().is_paused, "its next step runs")
    paid.touch()
    assert task.result(WAIT_S) == "approved"


def test_unfinished_tasks_follow_their_name(cluster: LocalCluster) -> None:
    """The old pool disappears. Ids, idempotency keys and the user's order stay as they were."""
    client, labels = cluster.client(), ["sleeper", "running", "queued"]
    handles = [client.tasks.submit("chat", {"label": each}, user="ann", idempotency_key=each) for each in labels]
    wait_until(lambda: handles[1].get().started_unix_ms, "the second turn runs")
    deploy(cluster, APP.replace('"first"', '"second"'))
    wait_until(lambda: client.tasks.catalog().tasks["chat"].pool == "second", "the new code is registered")

    again = client.tasks.submit("chat", {"label": "queued"}, user="ann", idempotency_key="queued")
    assert (again.id, again.is_duplicate) == (handles[2].id, True)
    handles.append(client.tasks.submit("chat", {"label": "new"}, user="ann"))
    handles[0].signal("wake")
    assert [each.result(WAIT_S) for each in handles] == ["second"] * 4
    assert client.state.tail("ann", "history", 9) == [b'"running"', b'"queued"', b'"new"', b'"sleeper"']


def test_sigterm_lets_a_running_turn_finish(cluster: LocalCluster, tmp_path: Path) -> None:
    """Its next step runs in the same process, but no new task does. The next process has the same hash seed."""
    tasks, flag, worker = cluster.client().tasks, tmp_path / "done", cluster.process("w1")
    hashed = tasks.submit("hash_of", {"text": "a"}).result(WAIT_S)
    task = tasks.submit("think", {"until": str(flag)})
    next(task.stream(WAIT_S))
    worker.request_stop()
    wait_until(lambda: cluster.client().pools.list()[0].instances[0].excluded_reason == "draining", "it is stopping")
    with pytest.raises(TimedOut):  # This is longer than `stop_grace_s`.
        task.wait(0.5)
    later = tasks.submit("think", {"until": str(flag)})
    flag.touch()
    assert worker.wait()
    cluster.start(["w1"])
    replied, following = task.result(WAIT_S)
    assert replied == following
    assert [each.outcome for each in task.get().attempts] == ["succeeded"]
    assert replied not in later.result(WAIT_S)
    assert tasks.submit("hash_of", {"text": "a"}).result(WAIT_S) == hashed
    command = [str(program("clusterctl")), "--config", str(cluster.config_path), "run", "turns:app", "hash_of"]
    assert subprocess.check_output([*command, "--args", '{"text": "a"}'], text=True, timeout=WAIT_S) == f"{hashed}\n"


def test_a_turn_that_outlasts_half_of_the_grace_period_moves_between_steps(tmp_path: Path) -> None:
    """It is not cut off at the end of the period, so no step runs twice."""
    (tmp_path / "turns.py").write_text(APP)
    flag = tmp_path / "done"
    with app_cluster(tmp_path, "turns:app", workers=1, step_grace_s=WAIT_S / 3) as cluster:
        task = cluster.client().tasks.submit("toil", {"until": str(flag)})
        next(task.stream(WAIT_S))
        assert not cluster.stop(["w1"])
        flag.touch()
        cluster.start(["w1"])
        task.result(WAIT_S)
        stopped, _resumed = task.get().attempts
        assert stopped.outcome == "released"
        assert "shutting down" not in stopped.error


def test_stopping_a_whole_local_cluster_does_not_wait_for_a_long_step(cluster: LocalCluster, tmp_path: Path) -> None:
    """That is what Ctrl-C does in `clusterctl dev`."""
    next(cluster.client().tasks.submit("think", {"until": str(tmp_path / "never")}).stream(WAIT_S))
    assert not cluster.stop()
