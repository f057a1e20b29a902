"""Retries on real workers return the right result, and neither repeat nor lose finished work."""

from __future__ import annotations

import base64
import json
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest

from coordinator.cli.main import run
from coordinator.client import ClusterClient, Retraction, TaskFailed, TaskNotFound
from coordinator.common.config.settings import ClusterConfig
from coordinator.dev.local_cluster import LocalCluster
from coordinator.features.tasks.client import TaskHandle
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.faults.freezing import frozen
from tests.support.waiting import WAIT_S, wait_until

APP = "tests.support.apps.replay:app"


class Effects:
    """The side effects of one task."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.arguments: dict[str, Any] = {"path": str(path)}
        path.touch()

    def read(self) -> list[str]:
        return self._path.read_text().split()

    def wait_paused(self, times: int = 1) -> None:
        wait_until(lambda: self.read().count("paused") >= times, "the handler pauses")

    def resume(self) -> None:
        Path(f"{self._path}.go").touch()


@pytest.fixture
def effects(tmp_path: Path) -> Effects:
    return Effects(tmp_path / "effects")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, tasks=replace(config.tasks, lease_s=4.0))

    with app_cluster(tmp_path_factory.mktemp("cluster"), APP, change=change) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


def stored(client: ClusterClient, user: str) -> dict[str, Any]:
    return {entry.key: json.loads(entry.value) for entry in client.state.scan(user)}


def has_expired(handle: TaskHandle) -> bool:
    try:
        handle.get()
    except TaskNotFound:
        return True
    return False


@pytest.mark.behaviour
def test_concurrent_branches_get_their_own_results(client: ClusterClient) -> None:
    """The branches finish in one order and replay in another."""
    assert client.tasks.submit("branches").result(WAIT_S) == ["PAGE OF ANN", "PAGE OF BOB"]


@pytest.mark.behaviour
def test_a_caught_error_does_not_shift_later_steps(client: ClusterClient, effects: Effects) -> None:
    """Each account is charged once."""
    client.tasks.submit("charges", effects.arguments).result(WAIT_S)
    assert effects.read() == ["try", "try", "A", "B", "C"]


@pytest.mark.behaviour
def test_a_conflict_neither_repeats_a_step_nor_restores_deleted_state(client: ClusterClient, effects: Effects) -> None:
    """The step would get other arguments, so the task fails."""
    client.state.put("erased", "history", b'["secret"]')
    handle = client.tasks.submit("remember", effects.arguments, user="erased")
    effects.wait_paused()
    client.state.delete("erased", "history")
    effects.resume()
    assert handle.wait(WAIT_S).error.startswith("StaleRead: another writer changed state key 'history'")
    assert not stored(client, "erased")


@pytest.mark.behaviour
def test_a_swallowed_throttle_commits_nothing(client: ClusterClient, effects: Effects) -> None:
    """The task runs again without using up its only attempt."""
    assert client.tasks.submit("swallow", effects.arguments, user="throttled").result(WAIT_S) == "used"
    assert stored(client, "throttled") == {"outcomes": ["used"]}


@pytest.mark.behaviour
def test_models_and_bytes_survive_a_replay(client: ClusterClient) -> None:
    """The result is standard base64."""
    data = bytes(range(256))
    assert base64.b64decode(client.tasks.submit("picture", {"data": data}).result(WAIT_S), validate=True) == data


@pytest.mark.behaviour
def test_redriving_a_parent_runs_its_failed_child_again(client: ClusterClient, effects: Effects) -> None:
    """The operator needs to redrive only the parent."""
    handle = client.tasks.submit("order", effects.arguments | {"child_fails": True})
    with pytest.raises(TaskFailed, match="declined"):
        handle.result(WAIT_S)
    assert client.queues.redrive([handle.id]) == 1
    assert handle.result(WAIT_S) == 1


@pytest.mark.behaviour
def test_output_is_one_sequence_across_attempts(client: ClusterClient, effects: Effects) -> None:
    """A live reader sees the interrupted step retracted. A late reader gets all 900 KB and no retraction."""
    handle = client.tasks.submit("speak", effects.arguments)
    large = [f"{number:02}" * 15_000 for number in range(30)]
    with closing(handle.stream(WAIT_S)) as live:
        assert [next(live) for _ in range(3)] == ["start", "one", "two"]
        effects.resume()
        retraction, *rest = live
    assert isinstance(retraction, Retraction)
    assert (list(retraction.values), rest) == (["two"], ["two", *large])
    assert list(handle.stream(WAIT_S)) == ["start", "one", "two", *large]


@pytest.mark.behaviour
@pytest.mark.parametrize(
    ("steps", "size_bytes"), [(60, 50_000), pytest.param(10_000, 10_000, marks=pytest.mark.campaign)]
)
def test_a_long_task_replays_all_its_steps(client: ClusterClient, steps: int, size_bytes: int) -> None:
    """No step runs twice, and the journal does not count towards the user's size."""
    user = f"long{steps}"
    handle = client.tasks.submit("long", {"steps": steps, "size_bytes": size_bytes}, user=user)
    assert handle.result(5 * WAIT_S) == steps * size_bytes
    assert [step.attempt for step in handle.steps()] == [1] * steps
    assert client.state.describe_user(user).keys == 1


@pytest.mark.behaviour
def test_steps_and_logs_of_a_running_task_follow_a_split(
    cluster: LocalCluster, client: ClusterClient, effects: Effects, capsys: pytest.CaptureFixture[str]
) -> None:
    """The commands show them while it runs, and its commit reaches the new shard."""
    handle = client.tasks.submit("count", effects.arguments, user="split")
    wait_until(lambda: list(handle.logs()), "the log has a line")
    wait_until(lambda: client.shards.split(client.state.describe_user("split").shard_id), "the shard splits")
    assert run(["--config", str(cluster.config_path), "tasks", "show", handle.id]) == 0
    assert "first" in capsys.readouterr().out
    effects.resume()
    assert run(["--config", str(cluster.config_path), "tasks", "logs", handle.id, "--follow"]) == 0
    assert "before the pause" in capsys.readouterr().out
    assert (handle.result(WAIT_S), effects.read()) == (1, ["first", "paused", "second"])


@pytest.mark.behaviour
@pytest.mark.full
def test_a_thawed_attempt_starts_no_further_step(
    cluster: LocalCluster, client: ClusterClient, effects: Effects
) -> None:
    """The worker and its handlers are frozen until the task has finished elsewhere."""
    handle = client.tasks.submit("count", effects.arguments, user="frozen")
    effects.wait_paused()
    worker = psutil.Process(cluster.process(handle.get().attempts[0].instance_id).process_id)
    with ExitStack() as stack:
        for process in (worker, *worker.children(recursive=True)):
            stack.enter_context(frozen(process.pid))
        effects.resume()
        assert handle.result(WAIT_S) == 1
    wait_for_instances(cluster)
    assert not cluster.stop()  # Waits for the old attempt to end.
    assert effects.read() == ["first", "paused", "paused", "second"]


def short_results(config: ClusterConfig) -> ClusterConfig:
    return replace(config, tasks=replace(config.tasks, result_ttl_s=2.0))


@pytest.mark.behaviour
@pytest.mark.full
def test_the_children_of_a_dead_letter_outlast_other_results(tmp_path: Path) -> None:
    """Nothing runs twice when it is replayed."""
    with app_cluster(tmp_path, APP, workers=1, change=short_results) as cluster:
        client = cluster.client()
        orders = [Effects(tmp_path / name) for name in ("waited", "unwaited")]
        parents = [
            client.tasks.submit("order", each.arguments | {"waits": each is orders[0]}, user="buyer") for each in orders
        ]
        children = [client.tasks.handle(parent.wait(WAIT_S).error.split()[-1]) for parent in parents]
        assert [each.result(WAIT_S) for each in children] == [1, 1]
        later = client.tasks.submit("pay", Effects(tmp_path / "later").arguments | {"fails_first": False}, user="buyer")
        wait_until(lambda: has_expired(later), "a later result expires")
        assert client.queues.redrive([parent.id for parent in parents]) == 2
        assert [parent.result(WAIT_S) for parent in parents] == [1, 1]
        assert [each.read() for each in orders] == [["paid"], ["paid"]]


@pytest.mark.behaviour
@pytest.mark.full
def test_a_restored_task_continues_from_its_journal(tmp_path: Path, effects: Effects) -> None:
    """The backup is taken between two steps."""
    with app_cluster(tmp_path / "cluster", APP, workers=1, stop_grace_s=0.1) as cluster:
        command, file = ["--config", str(cluster.config_path)], str(tmp_path / "backup")
        task_id = cluster.client().tasks.submit("count", effects.arguments, user="restored").id
        effects.wait_paused()
        assert run([*command, "backup", "create", file]) == 0
        for daemon_id in ("w1", "m1"):
            cluster.kill(daemon_id)
        shutil.rmtree(cluster.directory / "data")
        assert run([*command, "restore", file, "--all", "--user-state"]) == 0
        cluster.start()
        cluster.wait_leader()
        assert run([*command, "restore", file, "--load"]) == 0
        effects.wait_paused(2)
        effects.resume()
        assert cluster.client().tasks.handle(task_id).result(WAIT_S) == 1
        assert effects.read() == ["first", "paused", "paused", "second"]
