"""Move and repair a shard of 2 GiB over a slow link, under writes. Run it with `-s` to see the times.

It needs 14 GiB of disk space. `SHARD_MIB` chooses another size, which must be a multiple of 32.
"""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import psutil
import pytest

from coordinator.api.v1.replication_pb2 import Effects
from coordinator.client import ClusterClient, connect
from coordinator.common.model import WallMs
from coordinator.common.model.errors import CoordinatorError
from coordinator.local.daemons import program
from tests.support.faults.hosts import MASTERS, WORKERS, cut, run_on_hosts, start
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.cluster.storage.files import store_path
from worker_agent.cluster.storage.interface import LogRecord
from worker_agent.cluster.storage.store import ShardStore, StoreSettings, delete_store

COPY_S_MAX = 10 * WAIT_S
pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3 * COPY_S_MAX)]

SHARD_MIB = int(os.environ.get("SHARD_MIB", "2048"))
ROW_BYTES = 16 << 10
"""As for the pieces of a blob, which is what makes a shard this large."""
ROWS_PER_MIB = (1 << 20) // ROW_BYTES
OWNERS = 32
LINK_RATE = "400mbit"
CRAWL_RATE = "2mbit"
CRAWL_S = 12
"""Longer than a primary waits for the ack of a chunk, which takes 2 s at that rate."""
CUT_S = 4
WRITE_INTERVAL_S = 0.02
SETTINGS = {
    "PLACEMENT__SHARDS": "1",
    "PLACEMENT__REPLICAS": "2",
    "STATE__MIN_IN_SYNC": "1",
    "MOVES__QUARANTINE_WORKERS": "0",
}
"""One shard, and one worker without a copy of it. Killing three of its primaries would otherwise quarantine it."""


class Writer:
    """Writes 4 KiB about fifty times a second, before and behind the position that a copy has reached."""

    def __init__(self, client: ClusterClient) -> None:
        self.client = client
        self.acknowledged: dict[tuple[str, str], bytes] = {}
        self.failures: list[CoordinatorError] = []
        self.latencies_s: list[float] = []
        self._is_stopped = threading.Event()
        self._thread = threading.Thread(target=self._write, daemon=True)
        self._thread.start()

    def _write(self) -> None:
        for number in itertools.count():
            user = f"owner{number % OWNERS}"
            key = f"note{number % 7}"
            value = os.urandom(4 << 10)
            started_s = time.monotonic()
            try:
                self.client.state.put(user, key, value)
                self.acknowledged[user, key] = value
            except CoordinatorError as error:
                self.failures.append(error)
            self.latencies_s.append(time.monotonic() - started_s)
            if self._is_stopped.wait(WRITE_INTERVAL_S):
                return

    @contextmanager
    def during(self, name: str) -> Iterator[None]:
        """Report how the writes fared during a block. None may fail."""
        first = len(self.latencies_s)
        started_s = time.monotonic()
        yield
        times_s = sorted(self.latencies_s[first:]) or [0]
        median_ms = 1_000 * times_s[len(times_s) // 2]
        writes = f"{len(times_s)} writes, median {median_ms:.0f} ms, slowest {times_s[-1]:.2f} s"
        print(f"{name}: {time.monotonic() - started_s:.0f} s, {writes}", flush=True)  # noqa: T201
        assert not self.failures, self.failures

    def check(self) -> None:
        """Stop, and read every acknowledged write back."""
        self._is_stopped.set()
        self._thread.join()
        assert not self.failures, self.failures
        for (user, key), value in self.acknowledged.items():
            entry = self.client.state.get(user, key)
            assert entry
            assert entry.value == value


def limit_link(host: int, rate: str) -> None:
    """Limit what a host receives."""
    limit = ["tbf", "rate", rate, "burst", "128k", "latency", "200ms"]
    subprocess.run(["tc", "qdisc", "replace", "dev", f"v{host}", "root", *limit], check=True)


def kill(*node_ids: str) -> None:
    daemons = [each for each in psutil.Process().children() if set(each.cmdline()[-1:]) & set(node_ids)]
    assert len(daemons) == len(node_ids)
    for daemon in daemons:
        daemon.kill()
    psutil.wait_procs(daemons)


def fill(path: Path) -> None:
    """Add the rows to a closed store. Through a cluster, that would take minutes."""
    values = [os.urandom(ROW_BYTES) for _ in range(ROWS_PER_MIB)]
    now_ms = WallMs(time.time_ns() // 1_000_000)
    with closing(ShardStore(path)) as store:
        epoch = store.position().epoch_seen
        sequences = itertools.count(store.position().last + 1)
        records = []
        for mib in range(SHARD_MIB):
            for row, value in enumerate(values):
                change = Effects(user=f"owner{mib % OWNERS}")
                change.effects.add(key=f"file/{mib:05d}/{row:02d}", value=value)
                records.append(LogRecord(next(sequences), epoch, now_ms, change.SerializeToString()))
            if (mib + 1) % OWNERS == 0:
                store.write_back(records, records[-1].sequence, keeps_log=False)
                records = []


def in_sync(client: ClusterClient) -> set[str]:
    [shard] = client.shards.list().shards
    return set(shard.in_sync)


def copied_bytes(client: ClusterClient) -> int:
    return sum(each.copied_bytes for each in client.moves.list(with_progress=True).progress)


def outrun_log(client: ClusterClient) -> None:
    """Write more than a store keeps in its log."""
    value = os.urandom(256 << 10)
    for _ in range(2 * StoreSettings().log_bytes_kept // len(value)):
        client.state.put("filler", "value", value)


def start_with_large_shard(directory: Path) -> None:
    """Start a cluster whose shard is on w4 and w5."""
    hosts = [f"10.9.0.{each}" for each in (*MASTERS, *WORKERS)]
    subprocess.run([program("clusterctl"), "init", "machines", directory, *hosts], check=True, capture_output=True)
    os.environ.update({f"CLUSTER__{name}": value for name, value in SETTINGS.items()})
    for host in (*MASTERS, 4, 5):
        start(directory, host, None)
    with connect(config=directory / "cluster.toml") as client:
        wait_until(lambda: client.shards.list().shards and in_sync(client) == {"w4", "w5"}, "two replicas")
        wait_until(lambda: not client.status().moves and client.state.get("owner0", "note0") is None, "it serves")
        [shard] = client.shards.list().shards
    kill("m1", "m2", "m3", "w4", "w5")

    first, second = (
        store_path(directory / "machines" / f"10.9.0.{host}" / "data" / f"w{host}" / "shards", shard.id)
        for host in (4, 5)
    )
    fill(first)
    delete_store(second)
    shutil.copy(first, second)
    for host in (*MASTERS, *WORKERS):
        start(directory, host, None)


def move_and_repair(directory: Path) -> None:
    start_with_large_shard(directory)
    with connect(config=directory / "cluster.toml") as client:
        wait_until(lambda: sum(each.node.state == "active" for each in client.nodes.list().nodes) == 3, "three workers")
        wait_until(lambda: client.state.get("owner0", "file/00000/00"), "the shard serves")
        assert in_sync(client) == {"w4", "w5"}
        earlier_ids = {each.id for each in client.moves.list(include_ended=True).moves}
        writer = Writer(client)

        with writer.during("the start of a move, over a link that crawls and breaks"):
            limit_link(6, CRAWL_RATE)
            client.nodes.drain("w5")
            wait_until(lambda: copied_bytes(client), "the copy begins")
            time.sleep(CRAWL_S)
            with cut((4, 6), (5, 6), (6, 4), (6, 5)):
                time.sleep(CUT_S)
        with writer.during("the rest of the move"):
            limit_link(6, LINK_RATE)
            wait_until(lambda: in_sync(client) == {"w4", "w6"}, "the move ends", COPY_S_MAX)

        # w5 still has its copy, so it only needs the writes that it has missed.
        client.nodes.undrain("w5")
        limit_link(5, LINK_RATE)
        with writer.during("a repair onto an old copy"):
            time.sleep(CUT_S)
            kill("w4")
            wait_until(lambda: in_sync(client) == {"w5", "w6"}, "the repair ends", COPY_S_MAX)

        # w4 comes back too late for the log, so it must set its copy aside and get a new one.
        outrun_log(client)
        kill("w6")
        wait_until(lambda: in_sync(client) == {"w5"}, "w5 takes over")
        with writer.during("a repair that replaces an old copy"):
            start(directory, 4, None)
            wait_until(lambda: copied_bytes(client), "the copy begins")
            wait_until(lambda: in_sync(client) == {"w4", "w5"}, "the repair ends", COPY_S_MAX)

        # From here on, only the copy of a copy is left.
        with writer.during("a failover to the repaired copy"):
            kill("w5")
            wait_until(lambda: client.shards.list().shards[0].primary == "w4", "w4 takes over")
            writer.check()
        for mib in range(0, SHARD_MIB, 7):
            assert client.state.get(f"owner{mib % OWNERS}", f"file/{mib:05d}/00")
        moves = [each for each in client.moves.list(include_ended=True).moves if each.id not in earlier_ids]
        assert {each.phase for each in moves} == {"done"}, [each.outcome for each in moves]


def test_a_large_shard_is_moved_and_repaired_at_the_first_attempt(tmp_path: Path) -> None:
    """No write fails or is lost, and no copy is rolled back."""
    try:
        run_on_hosts(move_and_repair, tmp_path / "cluster")
    finally:  # Pytest keeps the directories of its last runs.
        for data in tmp_path.glob("cluster/machines/*/data"):
            shutil.rmtree(data)
