"""A worker whose gRPC port works, and whose peer port does not."""

from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.local.ports import free_ports
from tests.integration.coordinator.common.network.test_published_ports import Forwarder, run_checks
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until


@pytest.mark.full
def test_the_check_names_a_peer_port_that_the_other_workers_cannot_reach(tmp_path: Path) -> None:
    """The finding goes away when the port works again."""
    (port,) = free_ports(1)
    with closing(Forwarder(0)) as forwarder:

        def configure(config: ClusterConfig) -> ClusterConfig:
            first, second = config.workers
            second = replace(second, peer_address=forwarder.address, peer_bind=f"127.0.0.1:{port}")
            return replace(config, workers=(first, second))

        with Cluster(tmp_path, masters=1, workers=2, change=configure) as cluster:
            cluster.start()
            cluster.wait_leader()
            findings = partial(run_checks, "--config", str(cluster.config_path))
            expected = f"w1 could not connect to the peer port of w2 at {forwarder.address}"
            wait_until(lambda: expected in findings().get(("reachability", "failed"), ""), "the check names the port")
            forwarder.target = port
            wait_until(lambda: ("reachability", "ok") in findings(), "the check passes")
