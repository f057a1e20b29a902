"""Disk corruption on a running worker is detected by its scrub and repaired from another worker."""

from __future__ import annotations

import subprocess
import sys
import urllib.request
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.cluster.storage.codec import row_digest
from worker_agent.cluster.storage.interface import Digest
from worker_agent.cluster.storage.store import ShardStore

pytestmark = pytest.mark.full

CLUSTERCTL = str(Path(sys.executable).with_name("clusterctl"))
USER, SECRET = "ann", b"a value that stands nowhere else"


def scrubbing(config: ClusterConfig) -> ClusterConfig:
    """Use a few shards, scrub them every two seconds, and repair them quickly."""
    placement = replace(config.placement, shards=4, repair_delay_s=1.0, move_cooldown_s=0.0)
    return replace(config, placement=placement, state=replace(config.state, scrub_interval_s=2.0))


def files_of(cluster: LocalCluster, worker: str, shard_id: int) -> list[Path]:
    """Return the paths of a replica's database and write-ahead log."""
    folder = cluster.directory / cluster.config.data_directory / worker / "shards"
    return [folder / f"{shard_id}.sqlite", folder / f"{shard_id}.sqlite-wal"]


def flip(paths: Iterable[Path], text: bytes = SECRET) -> int:
    """Flip one bit in every occurrence of `text` in the files, and return the number of occurrences."""
    count = 0
    for path in paths:
        content = path.read_bytes()
        place = content.find(text)
        with open(path, "r+b") as file:
            while place >= 0:
                file.seek(last := place + len(text) - 1)
                file.write(bytes([content[last] ^ 1]))
                count += 1
                place = content.find(text, place + 1)
    return count


def digest_of(path: Path) -> Digest:
    """Scrub the whole replica and return its digest."""
    store = ShardStore(path)
    try:
        cursor = store.scrub(b"")
        while cursor:
            cursor = store.scrub(cursor)
        store.apply(store.position().last, keeps_tombstones=False)
        return store.digest()
    finally:
        store.close()


@pytest.mark.parametrize("role", ["replica", "primary"])
def test_a_flipped_bit_is_found_and_repaired(tmp_path: Path, role: str) -> None:
    """After a bit flip on disk, the replica is rebuilt, the event log records it, and both replicas are equal."""
    with Cluster(tmp_path, masters=1, workers=2, change=scrubbing) as cluster:
        cluster.start()
        cluster.wait_ready()
        addresses = [master.grpc_address for master in cluster.config.masters]
        client = cluster.client()
        with ClusterClient(addresses, credentials=cluster.credentials()) as connection:
            state = connection.state
            state.put(USER, "secret", SECRET)
            shard_id = state.describe_user(USER).shard_id
            [shard] = client.shards.list(shard_ids=[shard_id]).shards
            [other] = set(shard.in_sync) - {shard.primary}
            victim = shard.primary if role == "primary" else other
            # A secondary applies the write with the primary's next message. Only then can the row be corrupted.
            wait_until(lambda: state.read(USER, ["secret"], stale=True).entries, "the row is applied")
            wait_until(lambda: flip(files_of(cluster, victim, shard_id)), "the value is in the files")

            def told() -> list[str]:
                return [
                    event.message
                    for event in client.events(latest=200)
                    if f"lost {victim} (its copy is lost" in event.message and "checksum" in event.message
                ]

            wait_until(told, "the event log reports the loss")

            def repaired() -> bool:
                [now] = client.shards.list(shard_ids=[shard_id]).shards
                return sorted(now.in_sync) == ["w1", "w2"] and not now.joining and now.epoch > shard.epoch

            wait_until(repaired, "the copy is made anew")
            entry = state.get(USER, "secret")
            assert entry is not None
            assert entry.value == SECRET
        assert metric(cluster, victim, "corrupt_copies_found_total") >= 1
        wait_until(lambda: metric(cluster, victim, "corrupt_copies_repaired_total") >= 1, "the worker counts it")
        assert cluster.stop() == []
        digests = {digest_of(files_of(cluster, worker, shard_id)[0]) for worker in cluster.worker_ids}
        assert len(digests) == 1


def single(config: ClusterConfig) -> ClusterConfig:
    """Configure scrubbing with one replica per shard."""
    made = scrubbing(config)
    return replace(made, placement=replace(made.placement, replicas=1))


def metric(cluster: LocalCluster, worker: str, name: str) -> float:
    """Return one value from a worker's /metrics."""
    [address] = [view.node.http_address for view in cluster.client().nodes.list().nodes if view.node.id == worker]
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=WAIT_S) as answer:
        lines = answer.read().decode().splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"coordinator_worker_{name} "))


def test_corrupt_last_copy_is_reported_until_repaired(tmp_path: Path) -> None:
    """Status, `shards show` and metrics report a row's corrupt only copy until it is rewritten. Other rows work."""
    with Cluster(tmp_path, masters=1, workers=1, change=single) as cluster:
        cluster.start()
        cluster.wait_ready()
        addresses = [master.grpc_address for master in cluster.config.masters]
        client = cluster.client()
        with ClusterClient(addresses, credentials=cluster.credentials()) as connection:
            state = connection.state
            version = state.put(USER, "secret", SECRET).version
            shard_id = state.describe_user(USER).shard_id
            # In the row, the digest precedes the value. This spares its log record, which no write would repair.
            digest = row_digest(USER.encode(), b"secret", version, SECRET)
            row = digest.to_bytes(8, "big")[-4:] + SECRET
            wait_until(lambda: flip(files_of(cluster, "w1", shard_id), row), "the value is in the files")

            def told() -> list[str]:
                last_copy = f"last copy of shard {shard_id}, on w1"
                return [line for line in client.status().problems if last_copy in line]

            [problem] = wait_until(told, "the status reports the corruption")
            assert "is corrupt" in problem
            assert "checksum" in problem
            shown = subprocess.run(
                [CLUSTERCTL, "--config", str(cluster.config_path), "shards", "show", str(shard_id)],
                capture_output=True, text=True, timeout=WAIT_S, check=True,
            )  # fmt: skip
            assert "does not match its checksum" in shown.stdout
            assert metric(cluster, "w1", "corrupt_shards") == 1
            state.put(USER, "other", b"1")
            entry = state.get(USER, "other")
            assert entry is not None, "what is sound is served"
            state.put(USER, "secret", SECRET)
            wait_until(lambda: not told(), "the corruption is repaired")
        assert metric(cluster, "w1", "corrupt_shards") == 0
        assert metric(cluster, "w1", "corrupt_copies_found_total") == 1
        assert metric(cluster, "w1", "corrupt_copies_repaired_total") == 1
        assert metric(cluster, "w1", "scrub_rounds_total") >= 1
        assert metric(cluster, "w1", "scrub_bytes_total") > 0
        assert metric(cluster, "w1", "scrub_age_seconds") < 30
        assert cluster.stop() == []
