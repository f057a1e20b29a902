"""Real workers whose disks fill up, whose shards grow, and whose files must lose an erased user."""

from __future__ import annotations

import os
import random
import secrets
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from threading import Event

import pytest
from click.testing import CliRunner

from coordinator.cli.main import cli
from coordinator.client import CoordinatorError, ErasureIncomplete, Overloaded
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import key_hash
from coordinator.common.model.errors import InvalidArguments
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.cluster import Cluster
from tests.support.faults.small_disk import small_disk
from tests.support.files import read_files
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

APP = "tests.support.apps.erasure:app"
GONE = "the erased data is gone from the cluster's data files"
FAULTS = ("corrupt", "Traceback", "is lost", "differ")


def clusterctl(cluster: LocalCluster, *arguments: str) -> str:
    result = CliRunner().invoke(cli, ["--config", str(cluster.config_path), *arguments])
    assert result.exit_code == 0, result.output
    return result.output


def files_with(cluster: LocalCluster, *texts: bytes) -> set[str]:
    """Search every file of the cluster, including the masters' and the daemons' logs."""
    contents = read_files(cluster.directory).items()
    return {str(path.relative_to(cluster.directory)) for path, content in contents for text in texts if text in content}


def store_everything(cluster: LocalCluster, user: str) -> tuple[bytes, ...]:
    """Store a secret in every way, between the rows of other users. Return what to search for."""
    client, text, noise = cluster.client(), secrets.token_hex(16), os.urandom(2 << 20)
    for number in range(60):
        client.state.put(user, f"{text}-{number % 20}", text.encode() * 5 * number)
        client.state.put(f"neighbour-{number}", "kept", bytes(300))
    client.state.append(user, "log", text.encode(), request_id=text)
    client.state.delete(user, f"{text}-0")
    client.blobs.put(user, text, noise)
    client.tasks.submit("remember", {"text": text}, user=user, idempotency_key=text).result(WAIT_S)
    with pytest.raises(InvalidArguments):
        client.tasks.submit("remember", {"text": [text]}, user=user)
    for name in ("fail", "wait"):
        client.tasks.submit(name, {"text": text}, user=user)
    wait_until(lambda: client.users.show(user).tasks == {"failed": 1, "succeeded": 1, "waiting": 2}, "the tasks ran")
    return text.encode(), *(noise[start : start + 32] for start in range(100, len(noise), 200_000))


def test_an_erased_user_leaves_every_file(tmp_path: Path) -> None:
    """That includes a set-aside copy, and a replica that was down, which needs no further command."""
    with app_cluster(tmp_path, APP) as cluster:
        client = cluster.client()
        texts = store_everything(cluster, "ann")
        assert {Path(name).name for name in files_with(cluster, *texts)} >= {"commit.log", "entries.db-wal"}
        assert GONE in clusterctl(cluster, "users", "erase", "ann")
        client.state.append("ann", "log", texts[0], request_id=texts[0].decode())  # A late retry.
        assert files_with(cluster, *texts) == set()

        texts = store_everything(cluster, "bob")
        cluster.stop(["w1"])
        name, shards = f"{client.users.show('bob').shard_id}.sqlite", tmp_path / "data" / "w1" / "shards"
        (aside := shards / "set-aside-0").mkdir()
        shutil.copy(shards / name, aside)
        with pytest.raises(ErasureIncomplete, match="w1"):
            client.users.erase("bob")
        assert "worker w1: any file" in clusterctl(cluster, "users", "show", "bob")
        cluster.start(["w1"])
        wait_until(lambda: f"data/w1/shards/{name}" not in files_with(cluster, *texts), "w1 has purged its replica")
        assert f"data/w1/shards/set-aside-0/{name}" in files_with(cluster, *texts)
        wait_until(lambda: GONE in clusterctl(cluster, "users", "show", "bob"), "nothing remains")
        assert files_with(cluster, *texts) == set()
        assert (aside / name).exists()
        assert any("w1/audit/" in name for name in files_with(cluster, b"PurgeUserRemains"))

        client.state.put("bob", "new", b"value")
        for worker in cluster.worker_ids:
            cluster.kill(worker)
        cluster.start(cluster.worker_ids)
        assert client.state.get("bob", "new")
        assert all(client.state.get(f"neighbour-{number}", "kept") for number in range(60))


def test_an_old_copy_of_an_under_replicated_shard_is_named(tmp_path: Path) -> None:
    """The copy is kept past its retention time, and the erasure is not reported as complete until it is deleted."""

    def change(config: ClusterConfig) -> ClusterConfig:
        placement = replace(config.placement, shards=1, replicas=2)
        return replace(config, placement=placement, state=replace(config.state, delete_delay_s=0.0))

    with Cluster(tmp_path, masters=1, workers=2, change=change) as cluster:
        cluster.start()
        cluster.wait_ready()
        client, secret = cluster.client(), os.urandom(32)
        client.state.put("ann", "key", secret)
        cluster.kill("w2")
        wait_until(lambda: client.shards.list().shards[0].in_sync == ["w1"], "w2 leaves the in-sync set")
        client.nodes.drain("w2")
        cluster.start(["w2"])
        wait_until(lambda: client.users.erase("ann") or True, "w2 answers")
        wait_until(lambda: ["old copy" in each for each in client.users.remains("ann")] == [True], "only it is named")
        assert GONE not in clusterctl(cluster, "users", "show", "ann")
        assert all(name.startswith("data/w2/") for name in files_with(cluster, secret))
        client.nodes.undrain("w2")
        wait_until(lambda: GONE in clusterctl(cluster, "users", "show", "ann"), "nothing remains")
        assert files_with(cluster, secret) == set()


def until_refused(write: Callable[[int], object], match: str) -> None:
    with pytest.raises(Overloaded, match=match):
        list(map(write, count()))


@pytest.mark.parametrize("full", [["w1"], ["w1", "w2"]], ids=["one", "all"])
def test_a_filling_disk_refuses_large_writes_first_and_erasing_frees_it(tmp_path: Path, full: list[str]) -> None:
    """Other users go on, no replica is lost, and deletion works even when small writes have filled the rest."""
    with ExitStack() as stack:
        disks = [tmp_path / "data" / worker for worker in full]
        for disk in disks:
            stack.enter_context(small_disk(disk, 96 << 20))
        cluster = stack.enter_context(app_cluster(tmp_path, APP))
        client, hasty = cluster.client(), cluster.client(timeout_s=2.0)
        epochs = [shard.epoch for shard in client.shards.list().shards]
        refusal = f"({'|'.join(full)}) is nearly full, so large writes are refused"  # Either disk may be the first.
        until_refused(lambda n: hasty.blobs.put("ann", f"b{n}", os.urandom(8 << 20)), refusal)
        for user in map("user-{}".format, range(12)):
            client.state.put(user, "small", bytes(1_000))
            assert client.tasks.submit("echo", {"text": "hi"}, user=user).result(WAIT_S) == "hi"
        warnings = [f"disk of worker {worker} is nearly full" for worker in full]
        wait_until(lambda: any(each in " ".join(client.status().problems) for each in warnings), "status tells")
        if len(full) == 2:
            until_refused(lambda n: hasty.state.put("ann", f"k{n}", os.urandom(60_000)), "new writes are refused")
            task = "echo", {"text": "x" * 20_000}
            until_refused(lambda n: hasty.tasks.submit(*task, user="ann", delay_s=3_600), "new writes are refused")
            assert client.state.get("user-0", "small")
            client.state.delete("user-0", "small")
        assert GONE in clusterctl(cluster, "users", "erase", "ann")
        assert all(shutil.disk_usage(disk).used < 20 << 20 for disk in disks)
        client.blobs.put("bob", "photo", os.urandom(8 << 20))
        assert [shard.epoch for shard in client.shards.list().shards] == epochs


def one_shard(config: ClusterConfig) -> ClusterConfig:
    placement = replace(config.placement, shards=1, replicas=len(config.workers))
    return replace(config, placement=placement, blobs=replace(config.blobs, grace_s=2.0))


SMALLER_LIMITS = """
from coordinator.common.model import shard
shard.SPLIT_BYTES //= {0}
from coordinator.core.control.shards import split_merge
split_merge.SPLIT_BYTES_MAX //= {0}
"""


@pytest.mark.parametrize("divisor", [4, pytest.param(1, marks=pytest.mark.campaign)], ids=["quarter", "real size"])
def test_a_shard_is_split_by_size_and_deleted_blobs_return_their_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, divisor: int
) -> None:
    """Two splits leave a large user alone, and `status` names that user once the shard is oversized."""
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text(SMALLER_LIMITS.format(divisor))
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
    with Cluster(tmp_path, masters=1, workers=1, change=one_shard) as cluster:
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()
        users = sorted(map("user-{}".format, range(5)), key=key_hash)
        for user in users:
            client.state.put(user, "small", b"value")
        client.blobs.put(large := users[2], "first", os.urandom((130 << 20) // divisor))
        wait_until(lambda: len({client.users.show(user).shard_id for user in users}) == 3, "the large user is alone")
        client.blobs.put(large, "second", os.urandom((130 << 20) // divisor))
        wait_until(lambda: f"of user {large!r}: one user cannot" in " ".join(client.status().problems), "status tells")
        client.blobs.delete(large, "first")
        path = tmp_path / "data" / "w1" / "shards" / f"{client.users.show(large).shard_id}.sqlite"
        wait_until(lambda: path.stat().st_size < (220 << 20) // divisor, "the file has shrunk")
        assert all(client.state.get(user, "small") for user in users)


@pytest.mark.campaign
def test_purges_under_load_and_kills_lose_no_write(tmp_path: Path) -> None:
    """Workers are killed while they rewrite the shard. They resume, and no replica is found corrupt."""
    with Cluster(tmp_path, masters=1, workers=3, change=one_shard) as cluster, ThreadPoolExecutor(1) as thread:
        cluster.start()
        cluster.wait_ready()
        client, is_done, acknowledged, secret = cluster.client(), Event(), [], os.urandom(32)
        client.blobs.put("ballast", "blob", os.urandom(20 << 20))

        def write() -> None:
            for number in count():
                with suppress(CoordinatorError):
                    client.state.put(f"user-{number % 50}", str(number), b"value")
                    acknowledged.append(number)
                if is_done.wait(0.005):
                    return

        writing = thread.submit(write)
        try:
            for number in range(4):
                client.state.put("ann", "secret", secret)
                client.users.erase("ann")
                if number % 2:
                    copies = wait_until(lambda: list(tmp_path.glob("data/*/shards/*.sqlite-new")), "a purge runs")
                    cluster.kill(victim := random.choice(copies).parent.parent.name)
                    cluster.start([victim])
                    cluster.wait_ready()
                wait_until(lambda: not client.users.remains("ann"), "it is gone")
                assert files_with(cluster, secret) == set()
        finally:
            is_done.set()
        writing.result()
        assert all(client.state.get(f"user-{number % 50}", str(number)) for number in acknowledged)
        assert not any(word in cluster.process(each).log.read_text() for each in cluster.worker_ids for word in FAULTS)
