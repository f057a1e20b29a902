"""A shard whose primaries are killed one after another is quarantined, reported and released, on real workers."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from tests.support.cluster import Cluster
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full


def one_shard(config: ClusterConfig) -> ClusterConfig:
    """Use one shard, and quarantine it when it loses its second primary."""
    placement = replace(config.placement, shards=1, repair_delay_s=0.0)
    return replace(config, placement=placement, moves=replace(config.moves, quarantine_workers=2))


def test_shard_that_crashes_workers_is_quarantined(tmp_path: Path) -> None:
    """The third worker is spared, and `status` and `shards show` say why. Once released, the shard has all its data."""
    with Cluster(tmp_path, masters=1, workers=3, change=one_shard) as cluster:
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()

        def shard() -> records.Shard:
            [only] = client.shards.list().shards
            return only

        def is_whole() -> bool:
            now = shard()
            return len(now.in_sync) == 2 and not now.joining

        addresses = [master.grpc_address for master in cluster.config.masters]
        with ClusterClient(addresses, credentials=cluster.credentials(), timeout_s=WAIT_S) as connection:
            state = connection.state
            state.put("ann", "name", b"Ann")
            first = shard().primary
            cluster.kill(first)
            wait_until(lambda: shard().primary != first and is_whole(), "another one serves, with a copy")
            state.put("ann", "name", b"Anna")
            second = shard().primary
            cluster.kill(second)
            wait_until(lambda: shard().quarantine, "it is in quarantine")
            [third] = set(cluster.worker_ids) - {first, second}
            quarantined = shard()
            assert quarantined.primary == second, "nobody is given it"
            words = f"every primary lost within 600 s was serving this shard: {first}, {second}"
            assert words in quarantined.quarantine
            assert any(words in problem for problem in client.status().problems)
            line = ["--config", str(cluster.config_path), "shards"]
            number = str(quarantined.id)
            shown = run_clusterctl(*line, "show", number)
            shown.check_returncode()
            assert words in shown.stdout
            assert not client.moves.list().moves

            run_clusterctl(*line, "release", number).check_returncode()
            wait_until(lambda: shard().primary == third, "the third one serves")
            entry = state.get("ann", "name")
            assert entry is not None
            assert entry.value == b"Anna"
            cluster.start([first, second])
            wait_until(lambda: is_whole() and not shard().quarantine, "it has its copies again")
        assert cluster.stop() == []
