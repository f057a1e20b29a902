"""Workspaces on a real cluster. Blobs are collected after two seconds, so each test also shows that live ones stay."""

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest

from coordinator.common.config.sections.blobs import BlobSettings
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.cluster import unique_name
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]

MIB = 1 << 20


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory, blobs = tmp_path_factory.mktemp("workspace"), BlobSettings(grace_s=2)
    with app_cluster(
        directory, "tests.support.apps.files:app", change=lambda old: replace(old, blobs=blobs)
    ) as running:
        yield running


def run(cluster: LocalCluster, name: str, user: str, **arguments: Any) -> Any:
    return cluster.client().tasks.submit(name, arguments, user=user).result(timeout_s=WAIT_S)


def test_concurrent_tasks_lose_no_write(cluster: LocalCluster) -> None:
    client, user = cluster.client(), unique_name("ann")
    for task in [client.tasks.submit("add", {"line": line}, user=user) for line in "abcd"]:
        task.result(timeout_s=WAIT_S)
    assert sorted(run(cluster, "add", user)) == list("abcd")
    assert run(cluster, "add", unique_name("bob")) == []


def test_collection_export_and_erasure_cover_the_workspace(cluster: LocalCluster, tmp_path: Path) -> None:
    client, user, copy = cluster.client(), unique_name("ann"), unique_name("copy")
    run(cluster, "noise", user, size_bytes=3 * MIB)
    digest, directory = run(cluster, "noise", user, size_bytes=MIB + 1)
    wait_until(lambda: client.blobs.usage(user).used_bytes < 2 * MIB, "the old version is collected")
    assert client.users.export(user, tmp_path / "export").workspaces == 1

    def local_copies() -> int:
        pending = [Path(directory)]
        for each in pending:
            if each.is_dir():
                each.chmod(0o700)
                pending += each.iterdir()
        return sum(each.name == "noise" and os.path.getsize(each) == MIB + 1 for each in pending)

    assert local_copies() == 1
    client.users.erase(user)
    assert local_copies() == client.blobs.usage(user).used_bytes == 0
    assert not client.users.show(user).exists
    client.users.import_(copy, tmp_path / "export")
    assert client.users.show(copy).has_workspace
    assert run(cluster, "noise", copy)[0] == digest


def test_files_survive_a_killed_worker(cluster: LocalCluster) -> None:
    client, user = cluster.client(), unique_name("ann")
    run(cluster, "add", user, line="earlier")
    task = client.tasks.submit("interrupted", user=user)
    ancestors = {each.pid for each in psutil.Process(next(iter(task.stream()))).parents()}
    [worker] = [each for each in cluster.worker_ids if cluster.process(each).process_id in ancestors]
    cluster.kill(worker)
    cluster.start([worker])
    task.result(timeout_s=WAIT_S)
    wait_for_instances(cluster)
    assert run(cluster, "add", user) == ["earlier", "attempt1"]


def test_files_move_with_their_shard(cluster: LocalCluster) -> None:
    client, user = cluster.client(), unique_name("ann")
    digest, _ = run(cluster, "noise", user, size_bytes=MIB)
    for new in ("w3", "w4"):
        cluster.add_worker(new)
    cluster.wait_ready()  # A worker that is still joining cannot receive shards.
    for old in ("w1", "w2"):
        client.nodes.drain(old)
    wait_until(lambda: not any(client.shards.list(node_id=old).shards for old in ("w1", "w2")), "all shards have moved")
    for old in ("w1", "w2"):
        client.nodes.undrain(old)
        cluster.restart(old)  # This drops its local copy.
    assert run(cluster, "noise", user)[0] == digest
