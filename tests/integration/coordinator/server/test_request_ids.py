"""Masters and workers accept a retry, and refuse another request with the same id."""

from __future__ import annotations

from pathlib import Path

import pytest

from coordinator.api import records
from coordinator.client import Refused
from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full


def job(name: str) -> records.CronJobSpec:
    return records.CronJobSpec(id=name, schedule="0 0 1 1 *", command=("true",))


def test_an_id_stays_with_its_request_through_a_move_and_failovers(tmp_path: Path) -> None:
    """That includes a large value, which each attempt uploads again."""
    large_bytes = ROW_INLINE_BYTES_MAX + 1
    with Cluster(tmp_path, workers=2) as cluster:
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()

        def check() -> list[int]:
            small = client.state.append("ann", "log", b"a", request_id="small")
            large = client.state.put("ann", "photo", b"a" * large_bytes, request_id="large")
            client.nodes.set_weight("w1", 1, request_id="weight")
            client.cron.apply([job("a")], request_id="jobs")
            with pytest.raises(Refused, match="'small' was already used"):
                client.state.append("ann", "log", b"b", request_id="small")
            with pytest.raises(Refused, match="'large' was already used"):
                client.state.put("ann", "photo", b"b" * large_bytes, request_id="large")
            with pytest.raises(Refused, match="'weight' was already used"):
                client.nodes.set_weight("w1", 2, request_id="weight")
            with pytest.raises(Refused, match="'weight' was already used"):
                client.shards.move(1, "w1", request_id="weight")
            with pytest.raises(Refused, match="'jobs' was already used"):
                client.cron.apply([job("b")], request_id="jobs")
            return [small.version, large.version]

        versions = check()
        cluster.add_worker("w3")
        cluster.add_worker("w4")
        wait_until(lambda: client.status().nodes_by_state.get("active") == 4, "w3 and w4 have joined")
        client.change_settings(replicas=2)
        client.nodes.drain("w1")
        client.nodes.drain("w2")
        wait_until(
            lambda: all(set(shard.in_sync) == {"w3", "w4"} for shard in client.shards.list().shards), "all has moved"
        )
        assert check() == versions
        cluster.kill(cluster.wait_leader())
        cluster.kill("w3")
        cluster.start(["w3"])
        assert check() == versions
