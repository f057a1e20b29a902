"""What an agent and its author use: the journal, waits, large values, the gateway, reloading and replay."""

from __future__ import annotations

import os
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.apps.dev.quickstart import save_directory
from coordinator.client import ClusterClient, connect
from coordinator.common.config.sdk import SandboxSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import TaskFailed
from coordinator.common.runtime.windows import jobs
from coordinator.local.local_cluster import make_config
from tests.support.cluster import with_relaxed_elections
from tests.support.waiting import WAIT_S, wait_until
from tests.windows import agent
from worker_agent import App, Context
from worker_agent.testing import AppTester

pytestmark = [pytest.mark.windows, pytest.mark.timeout(10 * WAIT_S)]

CLUSTERCTL = str(Path(sys.executable).with_name("clusterctl.exe"))
SOURCE = Path(agent.__file__).read_text("utf-8")


def wait_for_output(project: Path, text: str) -> None:
    wait_until(lambda: text.encode() in (project / "output.log").read_bytes(), f"the terminal says {text!r}")


def clusterctl(project: Path, *arguments: str, typed: str = "") -> str:
    command = [CLUSTERCTL, "--config", "cluster/cluster.toml", *arguments]
    done = subprocess.run(command, input=typed, capture_output=True, text=True, cwd=project, timeout=WAIT_S)
    return done.stdout + done.stderr


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Run `clusterctl dev` on a copy of the app, and yield its directory."""
    directory, config = tmp_path_factory.mktemp("project"), with_relaxed_elections(make_config(1, 2))
    (directory / "mine.py").write_text(SOURCE, "utf-8")
    save_directory(directory / "cluster", replace(config, placement=replace(config.placement, shards=4)))
    with open(directory / "output.log", "wb") as output:
        command = [CLUSTERCTL, "dev", "--dir", "cluster", "--app", "mine:app"]
        dev = subprocess.Popen(
            command, stdout=output, stderr=output, cwd=directory, **jobs.start_options(CLUSTERCTL, os.environ)
        )
    (job := jobs.Job()).adopt(dev.pid)
    try:
        wait_until(lambda: dev.poll() or b"Ctrl-C" in (directory / "output.log").read_bytes(), "the start")
        assert dev.poll() is None
        yield directory
    finally:
        print(ascii((directory / "output.log").read_bytes()))  # noqa: T201  # pytest shows it after a failure.
        job.kill()
        dev.wait(WAIT_S)


@pytest.fixture
def client(project: Path) -> Iterator[ClusterClient]:
    with connect(config=project / "cluster/cluster.toml", timeout_s=WAIT_S) as client:
        yield client


def test_a_step_survives_a_crash_and_a_wait(client: ClusterClient, project: Path) -> None:
    """The handler's output reaches the terminal, whose code page lacks one of its characters."""
    task = client.tasks.submit(agent.crash_and_wait, user="ann")
    drawn = next(iter(task.stream(WAIT_S)))
    task.signal("approval", True)
    assert task.result(WAIT_S) == drawn
    wait_for_output(project, "[crash_and_wait ann] approved")


def test_large_values_and_blobs_arrive_unchanged(client: ClusterClient) -> None:
    data = os.urandom(3 << 20)
    assert client.tasks.submit(agent.store, {"data": data}, user="bob").result(WAIT_S) == data
    assert client.blobs.get("bob", "copy") == data
    client.users.erase("bob")
    assert not list(client.blobs.list("bob"))


def test_a_schedule_runs(client: ClusterClient) -> None:
    client.tasks.submit(agent.start_heartbeat, user="cy").result(WAIT_S)
    wait_until(lambda: client.state.get("cy", "beat"), "a heartbeat")


def test_a_workspace_keeps_files_but_runs_no_program_by_default(client: ClusterClient) -> None:
    assert client.tasks.submit(agent.use_workspace, {"line": "a"}, user="di").result(WAIT_S) == "a\n"
    with pytest.raises(TaskFailed, match=r"needs Linux.*sandbox\.enabled = false"):
        client.tasks.submit(agent.use_workspace, {"line": "lost", "runs": True}, user="di").result(WAIT_S)
    assert client.tasks.submit(agent.use_workspace, {"line": "b"}, user="di").result(WAIT_S) == "a\nb\n"


async def test_programs_run_once_the_sandbox_is_turned_off() -> None:
    app = App()

    @app.task
    async def shell(ctx: Context, command: str) -> str:
        async with ctx.workspace() as workspace:
            return (await workspace.run(["cmd", "/c", command])).stdout

    async with AppTester(app, ClusterConfig(sandbox=SandboxSettings(enabled=False))) as tester:
        await tester.run(shell, {"command": "mkdir a && echo kept> a\\file"}, user="di")
        await tester._runner.forget("di")  # This drops the local copy.
        assert await tester.run(shell, {"command": "type a\\file"}, user="di") == "kept\r\n"


def test_chat_in_the_terminal_and_over_http(client: ClusterClient, project: Path) -> None:
    assert "old 1" in clusterctl(project, "chat", "chat", "--user", "eve", typed="hi\n")
    token = clusterctl(project, "tokens", "create", "--user", "eve").split()[0]
    request = urllib.request.Request(
        f"http://{client.tasks.catalog().instances['w1'].gateway_address}/v1/chat/completions",
        b'{"model": "chat", "messages": [{"role": "user", "content": "hi"}]}',
        {"Authorization": f"Bearer {token}"},
    )
    with urllib.request.urlopen(request, timeout=WAIT_S) as reply:
        assert b"old 2" in reply.read()


def test_run_and_replay(client: ClusterClient, project: Path) -> None:
    assert "old 1" in clusterctl(project, "run", "mine:app", "chat", "--user", "fay", "--args", '{"message": "hi"}')
    task = client.tasks.submit(agent.fail, user="fay")
    drawn = next(iter(task.stream(WAIT_S)))
    with pytest.raises(TaskFailed):
        task.result(WAIT_S)
    assert f"ValueError: {drawn}" in clusterctl(project, "replay", "mine:app", task.id)


def test_an_edit_reloads_the_app(client: ClusterClient, project: Path) -> None:
    """This test must be the last."""
    (project / "mine.py").write_text("def broken(:")
    wait_for_output(project, "mine.py:1: SyntaxError")
    assert client.tasks.submit(agent.chat, {"message": "hi"}, user="gus").result(WAIT_S) == "old 1"
    (project / "mine.py").write_text(SOURCE.replace("old ", "new "), "utf-8")
    wait_for_output(project, "reloaded in")
    assert client.tasks.submit(agent.chat, {"message": "hi"}, user="gus").result(WAIT_S) == "new 2"
