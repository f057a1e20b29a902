"""A turn on a real cluster survives an outage, a bad deployment and SIGTERM, and its caller is told why it waits."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from coordinator.common.config.settings import WorkerSettings
from coordinator.common.model.errors import TimedOut
from coordinator.dev.daemons import program
from coordinator.dev.local_cluster import LocalCluster
from tests.integration.worker_agent.tasks.test_gateway import clusterctl
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.behaviour

APP = """
import asyncio, os
from worker_agent import App, Context, Outage, Step

app = App()

@app.task(serial=True, attempts_max=1)
async def ask(ctx: Context, message: str) -> str:
    if not os.path.exists(message):
        raise Outage("the mail server is down")
    return "sent"

@app.task(serial=True, attempts_max=1)
async def approve(ctx: Context) -> str:
    await ctx.step("STEP", str, 1)
    await ctx.wait_for("approval")
    return "approved"

@app.task(attempts_max=1)
async def dawdle(ctx: Context) -> int:
    async def late() -> None:
        await asyncio.sleep(0 if ctx.attempt == 1 else 3.5)
        await ctx.step("late", int)

    async def early() -> None:
        await asyncio.sleep(0.1 if ctx.attempt == 1 else 0)
        await ctx.step("early", int)

    await asyncio.gather(late(), early())
    if ctx.attempt == 1:
        raise Outage("replay it")
    return ctx.attempt

@app.task(attempts_max=1)
async def think(ctx: Context, until: str) -> list[int]:
    async def reply() -> int:
        await ctx.emit("thinking")
        while not os.path.exists(until):
            await asyncio.sleep(0.01)
        return os.getpid()

    return [await ctx.step("reply", reply), await ctx.step("next", os.getpid)]

@app.task(timeout_s=0.5, attempts_max=2)
async def steady(ctx: Context) -> int:
    for number in range(4):
        await ctx.step("work", asyncio.sleep, 0.2, number)
        if ctx.attempt == number + 1 < 4:
            raise ConnectionError
    await ctx.step(Step("long", timeout_s=60), asyncio.sleep, 0.8)
    for number in range(4):
        await ctx.step("more work", asyncio.sleep, 0.2, number)
    return ctx.attempt

@app.task(timeout_s=0.2, attempts_max=3)
async def hang(ctx: Context) -> None:
    await ctx.step("tool", asyncio.sleep, 60)

@app.task
async def hash_of(text: str) -> int:
    return hash(text)
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("outages")
    (directory / "turns.py").write_text(APP)
    graces = {"stop_grace_s": 0.1, "step_grace_s": WorkerSettings().step_grace_s}
    with app_cluster(directory, "turns:app", workers=1, **graces) as running:  # type: ignore[arg-type]
        yield running


def start_clusterctl(cluster: LocalCluster, *arguments: str) -> subprocess.Popen[str]:
    command = [str(program("clusterctl")), "--config", str(cluster.config_path), *arguments]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def deploy(cluster: LocalCluster, source: str) -> None:
    (cluster.directory / "turns.py").write_text(source)
    cluster.restart("w1")
    wait_for_instances(cluster)


@pytest.mark.parametrize("command", ["chat", "wait"])
def test_a_terminal_says_why_a_turn_waits(cluster: LocalCluster, tmp_path: Path, command: str) -> None:
    """It says so once, and then shows the result."""
    flag = tmp_path / "up"
    submit = ["tasks", "submit", "ask", "--wait", "--args", json.dumps({"message": str(flag)})]
    with start_clusterctl(cluster, *(["chat", "ask"] if command == "chat" else submit), "--user", command) as process:
        assert process.stdin
        assert process.stderr
        try:
            print(flag, file=process.stdin, flush=True)
            assert process.stderr.readline().endswith("up to an hour; cause: Outage: the mail server is down\n")
            wait_until(lambda: "waiting for a provider" in clusterctl(cluster, "tasks list"), "the list shows it")
        finally:
            flag.touch()
        assert process.communicate(timeout=WAIT_S) == ("sent\n", "")


def test_a_stream_tells_a_user_of_an_outage_without_its_cause(cluster: LocalCluster, tmp_path: Path) -> None:
    """The stream then goes on to the result."""
    token, flag = cluster.client().tokens.create("phone", user="ann"), tmp_path / "up"
    headers = {"Authorization": f"Bearer {token}", "Accept": "text/event-stream", "Content-Type": "application/json"}
    body = json.dumps({"message": str(flag)}).encode()
    url = f"http://{gateway_address(cluster, 'w1')}/v1/tasks/ask"
    with urlopen(Request(url, body, headers), timeout=WAIT_S) as stream:
        assert b"event: waiting\n" in stream
        reason = json.loads(stream.readline().removeprefix(b"data: "))["reason"]
        assert reason == "it waits for a provider, and is retried for up to an hour"
        flag.touch()
        assert b'"result": "sent"' in stream.read()


@pytest.mark.full
def test_a_paused_task_shows_in_the_status_and_finishes_after_a_rollback(cluster: LocalCluster) -> None:
    """An operator can have it tried again, and the user's next task runs meanwhile."""
    client = cluster.client()
    task = client.tasks.submit("approve", user="bob")
    wait_until(lambda: task.get().wait.signals, "it waits for the approval")
    deploy(cluster, APP.replace("STEP", "renamed"))
    task.signal("approval", True)
    assert client.tasks.submit("ask", {"message": "."}, user="bob").result(WAIT_S) == "sent"
    wait_until(lambda: any("paused" in each and "STEP" in each for each in client.status().problems), "it is a problem")
    wait_until(lambda: "waiting, paused" in clusterctl(cluster, f"tasks show {task.id}"), "it is shown")
    assert clusterctl(cluster, "queues replay --all --paused") == "redrove 1 task"
    assert clusterctl(cluster, f"queues replay {task.id}") == "redrove 1 task"
    wait_until(lambda: task.get().state == "running", "it is tried again")
    assert client.tasks.submit("ask", {"message": "."}, user="bob").result(WAIT_S) == "sent"
    last = [each for each in task.get().attempts if each.finished_unix_ms][-1]
    assert last.finished_unix_ms - last.started_unix_ms < 12_000  # Its full patience.
    deploy(cluster, APP)
    assert task.result(WAIT_S) == "approved"


@pytest.mark.full
def test_a_slow_replay_gets_more_patience_after_a_pause(cluster: LocalCluster) -> None:
    """It then finishes by itself."""
    attempts = cluster.client().tasks.submit("dawdle").wait(WAIT_S).attempts
    assert [each.outcome for each in attempts] == ["outage", "paused", "succeeded"]


@pytest.mark.full
def test_the_limits_of_a_task_count_from_its_last_step(cluster: LocalCluster) -> None:
    """A step with its own timeout may take longer than the task's."""
    assert cluster.client().tasks.submit("steady").result(WAIT_S) == 4


def test_a_tool_that_outlasts_the_timeout_is_started_once(cluster: LocalCluster) -> None:
    """The error names the step."""
    task = cluster.client().tasks.submit("hang").wait(WAIT_S)
    assert (task.state, len(task.attempts)) == ("failed", 1)
    assert "in step 'tool', which is not started again" in task.error


def test_sigterm_waits_for_the_step_in_flight_and_starts_no_other(cluster: LocalCluster, tmp_path: Path) -> None:
    """The worker exits as soon as it is recorded. The next process has the same hash seed."""
    tasks, flag, worker = cluster.client().tasks, tmp_path / "done", cluster.process("w1")
    hashed = tasks.submit("hash_of", {"text": "a"}).result(WAIT_S)
    task = tasks.submit("think", {"until": str(flag)})
    next(task.stream(WAIT_S))
    worker.request_stop()
    wait_until(lambda: cluster.client().pools.list()[0].instances[0].excluded_reason == "draining", "it is stopping")
    with pytest.raises(TimedOut):  # This is longer than `stop_grace_s`.
        task.wait(0.5)
    flag.touch()
    assert worker.wait()
    cluster.start(["w1"])
    replied, following = task.result(WAIT_S)
    assert replied != following
    assert [each.outcome for each in task.get().attempts] == ["released", "succeeded"]
    assert tasks.submit("hash_of", {"text": "a"}).result(WAIT_S) == hashed
    with start_clusterctl(cluster, "run", "turns:app", "hash_of", "--args", '{"text": "a"}') as process:
        assert process.communicate(timeout=WAIT_S)[0] == f"{hashed}\n"


def test_stopping_a_whole_local_cluster_does_not_wait_for_a_long_step(cluster: LocalCluster, tmp_path: Path) -> None:
    """That is what Ctrl-C does in `clusterctl dev`."""
    next(cluster.client().tasks.submit("think", {"until": str(tmp_path / "never")}).stream(WAIT_S))
    assert not cluster.stop()
