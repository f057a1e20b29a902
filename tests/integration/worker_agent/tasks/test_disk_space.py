"""Workspaces and handlers' temporary files on a server whose /tmp is small and is cleaned."""

from __future__ import annotations

import glob
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.client import ClusterClient, records
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.support.accounts import can_switch_accounts
from tests.support.app_cluster import app_cluster
from tests.support.cluster import unique_name
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.full, pytest.mark.skipif(sys.platform != "linux", reason="needs a sandbox")]

APP = "tests.support.apps.server:app"
MIB = 1 << 20


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, bubblewrap: None) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, workspace=replace(config.workspace, cache_bytes_max=5 * MIB))

    directory = tmp_path_factory.mktemp("a-path-that-is-too-long-for-a-socket")
    with app_cluster(directory, APP, workers=1, change=change) as running:
        yield running


def shell(client: ClusterClient, user: str, command: str, *, task: str = "shell") -> str:
    return str(client.tasks.submit(task, {"command": command}, user=user).result(WAIT_S))


def copies_with(cluster: LocalCluster, name: str) -> list[str]:
    """Return the paths of a file in the worker's copies of workspaces."""
    return glob.glob(f"{cluster.data_directory}/_apps/w1/tmp/*/workspaces-*/*/workspace/{name}")


@contextmanager
def small_disk(directory: Path, size_mb: int) -> Iterator[None]:
    directory.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_mb}M", "small", directory], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


def test_workspaces_and_temporary_files_are_in_the_data_directory(cluster: LocalCluster) -> None:
    client = cluster.client()
    temporary = client.tasks.submit("temporary_directory").result(WAIT_S)
    assert Path(temporary).parent == cluster.data_directory / "_apps/w1/tmp"
    assert shell(client, unique_name("ann"), f"touch here; test -e {cluster.data_directory}") == "[1]"
    assert copies_with(cluster, "here")


def test_a_handler_and_its_children_can_create_sockets_in_their_temporary_directory(cluster: LocalCluster) -> None:
    """The path of a socket has at most 107 bytes, however deep the data directory is."""
    cluster.client().tasks.submit("use_sockets").result(WAIT_S)


def test_the_limit_of_the_cache_is_for_all_processes_together(cluster: LocalCluster) -> None:
    client = cluster.client()
    for task in ("shell", "shell", "shell_apart", "shell_apart"):
        shell(client, unique_name("ann"), "truncate -s 2M large", task=task)
    wait_until(lambda: len(copies_with(cluster, "large")) == 2, "each process keeps one copy")


@pytest.mark.parametrize("deleted", ["_apps/w1/tmp", "_apps/w1"])
def test_deleted_directories_lose_nothing_and_break_nothing(cluster: LocalCluster, deleted: str) -> None:
    """They vanish while a program runs. Its task is retried on a new copy."""
    client = cluster.client()
    user = unique_name("ann")
    shell(client, user, "echo kept > notes")
    mark = unique_name("running")
    command = f"touch {mark}; for _ in $(seq 40); do test -e {mark} && sleep 0.05; done"
    running = client.tasks.submit("shell", {"command": command}, user=user)
    wait_until(lambda: copies_with(cluster, mark), "the program runs")
    shutil.rmtree(cluster.data_directory / deleted)
    state = running.wait(WAIT_S).state
    # Without `_apps/w1`, a confined process can write nothing. This cluster's retries end before it is replaced.
    assert state == "succeeded" or deleted == "_apps/w1"
    wait_until(lambda: client.tasks.submit("temporary_directory").wait(WAIT_S).state == "succeeded", "files work")
    wait_until(
        lambda: client.tasks.submit("shell", {"command": "true"}, user=user).wait(WAIT_S).state == "succeeded",
        "the process is replaced",
    )
    assert shell(client, user, "cat notes") == "[0] kept"


def test_copies_are_evicted_before_they_fill_the_disk(tmp_path: Path, bubblewrap: None) -> None:
    """The users' files are larger than the disk, and far below the limit of the cache."""
    if not can_switch_accounts():
        pytest.skip("needs root, to mount a file system")

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, workspace=replace(config.workspace, bytes_max=5 * MIB))

    with small_disk(tmp_path / "data/_apps", 32), app_cluster(tmp_path, APP, workers=1, change=change) as cluster:
        for number in range(12):
            assert shell(cluster.client(), f"user{number}", "head -c 4M /dev/zero > large") == "[0]"
        assert copies_with(cluster, "large")


def has_waited_for_space(task: records.TaskInfo) -> bool:
    assert task.state in ("waiting", "running")
    return any(each.outcome == "outage" and "too full for workspaces" in each.error for each in task.attempts)


def test_workspaces_in_use_leave_the_shards_their_space(tmp_path: Path, bubblewrap: None) -> None:
    """Neither a download nor a program takes it. Their tasks wait, and succeed once there is room."""
    if not can_switch_accounts():
        pytest.skip("needs root, to mount a file system")
    disk = tmp_path / "data/_apps"
    with small_disk(disk, 64), app_cluster(tmp_path, APP, workers=1) as cluster:
        client = cluster.client()
        assert shell(client, "ann", "head -c 12M /dev/zero > large") == "[0]"
        wait_until(lambda: not copies_with(cluster, "large"), "the idle copy is evicted")
        (disk / "others").write_bytes(bytes(36 * MIB))  # That leaves 4 MiB to spare.
        grow = "for _ in $(seq 12); do head -c 1M /dev/zero >> large; sleep 0.1; done"
        download = client.tasks.submit("shell", {"command": "true"}, user="ann")
        wait_until(lambda: has_waited_for_space(download.get()), "the download is refused")
        program = client.tasks.submit("shell", {"command": grow}, user="bob")
        wait_until(lambda: has_waited_for_space(program.get()), "the program is killed")
        (disk / "others").unlink()
        assert (download.result(WAIT_S), program.result(WAIT_S)) == ("[0]", "[0]")
