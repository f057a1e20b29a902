"""How long tasks are kept, and what a backup keeps of them. Results last for one second here."""

import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.client import ClusterClient, TaskHandle, TaskNotFound
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.integration.worker_agent.tasks.guarantees.support import APP, Gate, history
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, tasks=replace(config.tasks, result_ttl_s=1))

    with app_cluster(tmp_path_factory.mktemp("cluster"), APP, workers=1, change=change) as running:
        yield running


def is_gone(handle: TaskHandle) -> bool:
    try:
        handle.get()
    except TaskNotFound:
        return True
    return False


def test_a_result_expires_but_not_state_dead_letters_or_unfinished_tasks(client: ClusterClient, gate: Gate) -> None:
    dead = gate.submit("fragile", "dead", user="ann")
    waiting = client.tasks.submit("collect", user="ann", idempotency_key="key")
    assert dead.wait(WAIT_S).state == "failed"
    gate.open("done")
    done = gate.submit("turn", "done", user="ann")
    wait_until(lambda: is_gone(done), "the result expires")
    assert {each.id for each in client.tasks.list(user="ann").tasks} == {dead.id, waiting.id}
    assert history(client, "ann") == ["done"]
    assert [step.name for step in dead.steps()] == ["note"]
    assert client.tasks.submit("collect", user="ann", idempotency_key="key").is_duplicate


def test_a_backup_has_lines_signals_delays_and_dead_letters(
    cluster: LocalCluster, client: ClusterClient, gate: Gate, tmp_path: Path
) -> None:
    """A running task continues from its journal. One that was submitted after the backup is gone."""
    dead = gate.submit("fragile", "dead", user="dee")
    assert dead.wait(WAIT_S).state == "failed"
    collector = client.tasks.submit("collect", {"count": 2}, user="cy")
    collector.signal("item", "before")
    gate.start("turn", "a", user="bob")
    running = gate.start("resume", "x", user="eve")
    queued = [gate.submit("turn", label, user="bob", idempotency_key=label) for label in "bc"]
    delayed = gate.submit("turn", "delayed", user="bob", delay_s=3600)
    due_unix_ms = delayed.get().due_unix_ms
    clusterctl(cluster, f"backup create {tmp_path / 'backup'}")
    later = gate.submit("turn", "later", user="bob")
    for daemon_id in ("w1", "m1"):
        cluster.kill(daemon_id)
    shutil.rmtree(cluster.directory / "data")
    clusterctl(cluster, f"restore masters {tmp_path / 'backup'} --all --user-state")
    cluster.start()
    cluster.wait_leader()
    clusterctl(cluster, f"restore shards {tmp_path / 'backup'}")
    clusterctl(cluster, "resume")
    wait_for_instances(cluster)

    client = cluster.client()
    handle = client.tasks.handle
    assert is_gone(handle(later.id))
    assert handle(delayed.id).get().due_unix_ms == due_unix_ms
    assert client.tasks.submit("turn", gate.arguments("b"), user="bob", idempotency_key="b").id == queued[0].id
    gate.open("all")
    assert client.queues.redrive([dead.id]) == 1
    handle(collector.id).signal("item", "after")
    handle(collector.id).signal("go")
    wait_until(
        lambda: all(is_gone(handle(each.id)) for each in (*queued, dead, collector, running)), "the tasks finish"
    )
    assert [history(client, user) for user in ("bob", "cy", "dee")] == [
        ["a", "b", "c"],
        [["before", "after"]],
        ["dead"],
    ]
    assert gate.started().count("dead") == 1
    assert [each for each in gate.started() if each[0] == "x"] == ["x-first", "x", "x", "x-second"]
