"""The task client, the commands and cron's task jobs, against two workers and one stateless instance."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.cli import main
from coordinator.client import ClusterClient, connect_async
from coordinator.common.config.environment import CONFIG_VARIABLE
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import errors
from coordinator.common.model.cron import CronJobSpec
from coordinator.features.cron.codec import job_spec_to_proto
from coordinator.fleet.tasks.client import TaskHandle
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster, restart_with
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

pytestmark = pytest.mark.behaviour


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, placement=replace(config.placement, shards=4, replicas=2))

    directory = tmp_path_factory.mktemp("tasks")
    with Cluster(directory, masters=1, workers=3, change=change) as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(ROOT))
        patch.setenv(CONFIG_VARIABLE, str(cluster.config_path))
        restart_with(cluster, "w3", "--app", "tests.support.apps.task_api:app", "--stateless")
        cluster.start()
        cluster.wait_ready()
        yield cluster


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[ClusterClient]:
    with cluster.client() as client:
        wait_until(lambda: sum(bool(pool.slots) for pool in client.pools.list()) == 2, "both pools have slots")
        yield client


class Cli:
    """Runs clusterctl in this process."""

    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys

    def __call__(self, command: str, exit_status: int = 0) -> str:
        """Check the exit status and return the output."""
        actual, output = main.run(shlex.split(command)), self._capsys.readouterr()
        assert actual == exit_status, output
        return (output.out + (output.err if exit_status else "")).strip()


@pytest.fixture
def cli(client: ClusterClient, capsys: pytest.CaptureFixture[str]) -> Cli:
    return Cli(capsys)


def test_submit_many_reports_each_outcome(client: ClusterClient) -> None:
    """Refused items get typed errors and do not affect the others, which keep their order."""
    *refused, last = client.tasks.submit_many(
        [
            {"name": "chat", "arguments": {"message": "a"}, "user": "bob"},
            {"name": "chta"},
            {"name": "chat", "arguments": {"text": "b"}, "user": "bob"},
            {"name": "chat", "arguments": {"message": "x" * (44 << 20)}, "user": "bob"},
            {"name": "chat", "arguments": {"message": "c"}, "user": "bob"},
        ]
    )[1:]
    assert list(map(type, refused)) == [errors.UnknownTask, errors.InvalidArguments, errors.PayloadTooLarge]
    assert isinstance(last, TaskHandle)
    assert last.result(WAIT_S) == "a c"
    with pytest.raises(errors.InvalidRequest, match="user must be a string, got int 42"):
        client.tasks.submit("chat", {"message": "d"}, user=42)  # type: ignore[arg-type]


@pytest.mark.usefixtures("client")
async def test_an_idempotency_key_returns_the_same_task() -> None:
    """The asyncio client gets the first task's result and output."""
    async with connect_async() as cluster:
        for is_duplicate in (False, True):
            task = await cluster.tasks.submit("chat", {"message": "once"}, user="cy", idempotency_key="key")
            assert (task.is_duplicate, await task.result(WAIT_S)) == (is_duplicate, "once")
            assert [value async for value in task.stream(WAIT_S)] == [{"turn": 1}]


def test_output_formats(cli: Cli) -> None:
    """Text escapes control characters, and JSON has decoded payloads."""
    command = r"""tasks submit chat --user dee --args '{"message": "\u001b"}'"""
    assert cli(f"{command} --follow").splitlines() == ['{"turn": 1}', r"\x1b"]
    task = json.loads(cli(f"{command} --wait -o json"))
    assert (task["state"], task["arguments"], task["result"]) == ("succeeded", {"message": "\x1b"}, "\x1b \x1b")
    assert "already succeeded" in cli(f"tasks cancel {task['id']}", 1)


def test_a_delayed_task_is_explained_and_cancelled(cli: Cli, client: ClusterClient) -> None:
    """Giving up a wait leaves the task queued."""
    task_id = cli("""tasks submit chat --user eve --args '{"message": "later"}' --delay 1h --priority p6""")
    for flag in ("", "--follow"):
        assert task_id in cli(f"tasks result {task_id} --wait-timeout 0.1 {flag}", 4)
    assert "due in" in cli(f"tasks show {task_id}")
    assert task_id in cli("tasks list --state waiting --queue background")
    assert cli("queues list --pool gpt").splitlines()[-1].split()[:4] == ["gpt", "background", "0", "1"]
    assert "is cancelled" in cli(f"tasks cancel {task_id}")
    with pytest.raises(errors.TaskCancelled):
        list(client.tasks.handle(task_id).stream())


@pytest.mark.smoke("queues")
def test_dead_letters_are_listed_redriven_and_dropped(cli: Cli, client: ClusterClient, tmp_path: Path) -> None:
    """A redriven task succeeds once the cause is fixed."""
    kept, dropped = (client.tasks.submit("read", {"path": str(tmp_path / "file")}) for _ in range(2))
    for task in (kept, dropped):
        assert "FileNotFoundError" in cli(f"tasks result {task.id}", 1)
    assert "Traceback" in cli(f"tasks show {kept.id}")
    assert all(text in cli(f"tasks logs {kept.id} --follow") for text in ("--- attempt 1 ---", "Traceback"))
    assert all(text in cli("queues dead") for text in (kept.id, dropped.id, "FileNotFoundError"))
    (tmp_path / "file").write_text("fixed")
    assert cli(f"queues drop {dropped.id}") == "dropped 1 task"
    assert cli("queues redrive --all --queue high") == "redrove 1 task"
    assert kept.result(WAIT_S) == "fixed"
    assert "matched no task" in cli(f"queues redrive {kept.id}", 1)
    with pytest.raises(errors.TaskNotFound):
        dropped.get()


@pytest.mark.full
def test_draining_a_stateless_instance_waits_for_its_task(cli: Cli, client: ClusterClient, tmp_path: Path) -> None:
    """The task finishes in place. New tasks wait, and the pool says why."""
    (view,) = client.nodes.list(node_id="w3").nodes
    assert (view.node.is_stateless, view.replicas, view.jobs) == (True, 0, 0)
    task = client.tasks.submit("hold", {"path": str(tmp_path / "go")})
    wait_until(lambda: client.nodes.list(node_id="w3").nodes[0].metrics.running_tasks == 1, "only this task runs")
    assert "tasks left: 1" in cli("nodes drain w3 --wait --wait-timeout 0.1", 1)
    (tmp_path / "go").touch()
    cli("nodes drain w3 --wait")
    assert [attempt.outcome for attempt in task.get().attempts] == ["succeeded"]
    waiting = client.tasks.submit("hold", {"path": str(tmp_path / "go")})
    assert "pool default: no instance accepts tasks (1 ready)" in cli("pools list")
    assert "draining" in cli("pools show default")
    cli("nodes undrain w3")
    waiting.result(WAIT_S)


def trigger(client: ClusterClient, job_id: str, task: str, path: Path, **options: Any) -> None:
    """Create a job that submits a task for the user `job_id`, and launch it."""
    arguments = json.dumps({"path": str(path)})
    spec = CronJobSpec(job_id, "0 0 29 2 *", task=task, task_arguments=arguments, task_user=job_id, **options)
    client.cron.apply([from_proto(records.CronJobSpec, job_spec_to_proto(spec))])
    wait_until(lambda: client.cron.trigger(job_id), "the job has an owner")


def wait_launch(client: ClusterClient, job_id: str, state: records.LaunchState, attempt: int = 1) -> records.Launch:
    def find() -> records.Launch | None:
        launches = client.cron.history(job_id=job_id).launches
        return next((launch for launch in launches if (launch.state, launch.attempt) == (state, attempt)), None)

    return wait_until(find, f"the launch of {job_id} reaches state {state}")


def running_task(client: ClusterClient, user: str) -> TaskHandle:
    (task,) = wait_until(lambda: client.tasks.list(user=user, states=["running"]).tasks, "the task runs")
    return client.tasks.handle(task.id)


@pytest.mark.smoke("cron")
def test_a_launch_has_the_outcome_of_its_task(cli: Cli, client: ClusterClient, tmp_path: Path) -> None:
    """The result or error is in the output, but not in the reason, which read-only roles can see."""
    (tmp_path / "file").write_text("contents")
    trigger(client, "good", "read", tmp_path / "file")
    trigger(client, "bad", "read", tmp_path / "private")
    trigger(client, "typo", "raed", tmp_path)
    trigger(client, "slow", "hold", tmp_path / "never", timeout_s=0.3)
    wait_launch(client, "good", "succeeded")
    assert "contents" in cli("cron logs good")
    assert "P5" in cli("tasks list --user good")
    failed = wait_launch(client, "bad", "failed")
    assert (b"private" in failed.output, "private" in failed.reason) == (True, False)
    assert "unknown task 'raed'" in wait_launch(client, "typo", "failed").reason
    wait_launch(client, "slow", "timed_out")
    assert not client.tasks.list(user="slow", states=["waiting", "running"]).tasks


def test_overlap_and_cancellation_apply_to_the_task(client: ClusterClient, tmp_path: Path) -> None:
    """The launch is open for as long as the task runs."""
    trigger(client, "long", "hold", tmp_path / "never")
    task = running_task(client, "long")
    with pytest.raises(errors.Refused):
        client.cron.trigger("long")
    client.cron.cancel("long")
    wait_launch(client, "long", "cancelled")
    assert task.get().state == "cancelled"


@pytest.mark.full
def test_a_retried_launch_finds_its_task(cluster: LocalCluster, client: ClusterClient, tmp_path: Path) -> None:
    """Killing the job's owner neither interrupts the task nor submits a second one."""
    trigger(client, "moved", "hold", tmp_path / "go")
    task = running_task(client, "moved")
    cluster.kill(wait_launch(client, "moved", "running").worker)
    cluster.start()
    wait_launch(client, "moved", "running", attempt=2)
    (tmp_path / "go").touch()
    wait_launch(client, "moved", "succeeded", attempt=2)
    assert [each.id for each in client.tasks.list(user="moved").tasks] == [task.id]
    assert len(task.get().attempts) == 1
