"""A real worker whose machine was restored from an image, so that its stores are intact but out of date."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from tests.support.cluster import Cluster

pytestmark = pytest.mark.full

USERS = [f"user-{number}" for number in range(20)]


def few_shards(config: ClusterConfig) -> ClusterConfig:
    """Use four shards, so that each worker is the primary of two."""
    return replace(config, placement=replace(config.placement, shards=4))


def test_outdated_disk_that_returns_first_does_not_serve_alone(tmp_path: Path) -> None:
    """After a power failure, the restored worker serves nothing alone. The other worker supplies the latest writes."""
    with Cluster(tmp_path, masters=1, workers=2, change=few_shards) as cluster:
        disk, image = cluster.directory / "data" / "w1", tmp_path / "image"
        addresses = [master.grpc_address for master in cluster.config.masters]

        def connect(timeout_s: float) -> ClusterClient:
            return ClusterClient(addresses, credentials=cluster.credentials(), timeout_s=timeout_s)

        cluster.start()
        cluster.wait_ready()
        with connect(30.0) as client:
            for user in USERS:
                client.state.put(user, "mood", b"old")
            shutil.copytree(disk, image, ignore=shutil.ignore_patterns("*.new"))
            for user in USERS:
                client.state.put(user, "mood", b"new")
        for daemon_id in (*cluster.master_ids, *cluster.worker_ids):
            cluster.kill(daemon_id)
        shutil.rmtree(disk)
        image.rename(disk)

        cluster.start([*cluster.master_ids, "w1"])
        cluster.wait_leader()
        with cluster.client() as masters, connect(0.5) as client:
            while not any("for 4 of its shards" in problem for problem in masters.status().problems):
                with pytest.raises(CoordinatorError):
                    client.state.get(USERS[0], "mood")
        cluster.start(["w2"])
        with connect(30.0) as client:
            entries = [client.state.get(user, "mood") for user in USERS]
        assert [entry and entry.value for entry in entries] == [b"new"] * len(USERS)
