"""An operator's view of a shard move with real data: progress, rate, estimate, live throttling and abort."""

from __future__ import annotations

import re
import time
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.state.types import Put, Read, Write
from tests.support.cluster import Cluster
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S, wait_until
from tools.benchmarks.migration.pauses import unserved_ms

pytestmark = pytest.mark.full

USERS = [f"user-{number}" for number in range(80)]
VALUE = bytes(100_000)


def one_copy(config: ClusterConfig) -> ClusterConfig:
    """Use one shard with one replica, and abort a copy whose receiver stalls for half of the test's pause."""
    placement = replace(config.placement, shards=1, replicas=1)
    return replace(config, placement=placement, moves=replace(config.moves, copy_stall_s=4.0))


def test_move_can_be_observed_throttled_and_rolled_back(tmp_path: Path) -> None:
    """`moves list` and `moves show` report progress. A new rate limit applies to a running copy and is not a stall."""
    with Cluster(tmp_path, masters=1, workers=2, change=one_copy) as cluster:
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()

        def ctl(*words: str) -> str:
            done = run_clusterctl("--config", cluster.config_path, *words)
            assert done.returncode == 0, done.stderr
            return done.stdout

        def running() -> records.Move | None:
            return next(iter(client.moves.list().moves), None)

        def copied_bytes() -> int:
            return sum(item.copied_bytes for item in client.moves.list(with_progress=True).progress)

        addresses = [master.grpc_address for master in cluster.config.masters]
        with ClusterClient(addresses, credentials=cluster.credentials(), timeout_s=WAIT_S) as connection:
            state = connection.state
            for outcome in state.execute([Write(user, [Put("value", VALUE)]) for user in USERS]):
                assert not isinstance(outcome, CoordinatorError), outcome
            [shard] = client.shards.list().shards
            ctl("rebalance", "set", "--copy-rate", "300000")
            ctl("nodes", "drain", shard.primary)
            move = wait_until(running, "the move begins")
            told = r"copied +[1-9]\d* of about \d+ rows \([\d.]+%\), .*/s, .* left"
            show = ("moves", "show", str(move.id))
            wait_until(lambda: re.search(told, ctl(*show)), "how far it is, the rate and the estimate are known")
            row = ctl("moves", "list").splitlines()[1]
            assert row.split()[:3] == [str(move.id), str(shard.id), "drain"]
            assert re.search(r" [\d.]+% +[\d.]+ (KiB|MiB|B)/s +\d+\S*s ", row), f"copied, rate and what is left: {row}"

            ctl("rebalance", "set", "--copy-rate", "1")
            time.sleep(3)  # Let the data already read be sent, and wait for two stats reports.
            before = copied_bytes()
            time.sleep(5)
            assert copied_bytes() == before, "hardly anything leaves any more"
            still = running()
            assert still is not None
            assert still.id == move.id, "and that is no stall"

            ctl("moves", "abort", str(move.id), "--reason", "too slow for me")
            ended = ctl(*show)
            assert re.search(r"phase +aborted", ended)
            assert "too slow for me" in ended
            ctl("rebalance", "set", "--copy-rate", "0")
            wait_until(lambda: client.shards.list().shards[0].primary != shard.primary, "the drain has gone on")
            wait_until(lambda: running() is None, "it is done")
            workers = [view.node.http_address for view in client.nodes.list().nodes]
            assert len(unserved_ms(workers)) == 1, "the old primary tells how long nobody served"
            found = state.execute([Read(user, ["value"]) for user in USERS])
            assert all(not isinstance(one, CoordinatorError) and one.entries[0].value == VALUE for one in found)  # type: ignore[union-attr]
        assert cluster.stop() == []
