"""CA rotation and the revocation of a master. Every daemon has its own certificate directory, as on real machines."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError, Forbidden, Unreachable
from coordinator.common.tls.certificates import Role
from coordinator.features.auth.enrolment.join import join_cluster
from coordinator.local.local_cluster import LocalCluster
from tests.support.access import certify, clusterctl, served_certificate
from tests.support.cluster import Cluster
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full


def configure(config: ClusterConfig) -> ClusterConfig:
    first, second = config.workers
    workers = (replace(first, app="tests.support.apps.gateway:app", gateway_tls=True), second)
    return replace(config, placement=replace(config.placement, shards=4), workers=workers)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), workers=2, change=configure) as cluster:
        for name in (*cluster.master_ids, *cluster.worker_ids):
            certify(cluster, cluster.directory / name, Role.MASTER if name in cluster.master_ids else Role.WORKER, name)
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv("CLUSTER__SECURITY__DIRECTORY", str(cluster.directory / name))
                cluster.start([name])
        shutil.copy(cluster.certificates / "authority.key", cluster.directory / "m2")
        cluster.wait_ready()
        tasks = cluster.client().tasks
        wait_until(lambda: tasks.catalog().instances, "the app is registered")
        yield cluster


def test_rotation_under_load(cluster: LocalCluster, tmp_path: Path) -> None:
    """No request of a long-running client fails, and afterwards only the new CA is accepted.

    A client that missed `certs refresh` is told why it cannot connect, and can catch up before `finish`.
    """
    addresses, done = [master.grpc_address for master in cluster.config.masters], threading.Event()
    service, outdated = (certify(cluster, tmp_path / name, Role.SERVICE, name) for name in ("web", "outdated"))
    certify(cluster, tmp_path / "missed", Role.OPERATOR, "missed")
    old_key = (cluster.certificates / "authority.key").read_bytes()

    def send_requests() -> int:
        count = 0
        with ClusterClient(addresses, credentials=service) as client:
            while not done.wait(0.01):
                count += 1
                client.state.put(f"user{count}", "k", b"v")
                client.nodes.list()
                assert client.tasks.submit("chat", {"message": "hi"}, user="ann").result(WAIT_S) == count
        return count

    with ThreadPoolExecutor() as threads, ClusterClient(addresses, credentials=outdated) as connected:
        connected.status()
        cluster.client().join_tokens.create()
        load = threads.submit(send_requests)
        try:
            for step in ("start", "start"):
                clusterctl(cluster, f"certs rotate {step}")
            assert "rotate switch" in clusterctl(cluster, "certs rotate finish", exit_code=1)
            clusterctl(cluster, f"--certificate-directory {tmp_path / 'web'} certs refresh")
            clusterctl(cluster, "certs rotate switch")
            as_late = f"--certificate-directory {tmp_path / 'missed'}"
            assert "after a CA rotation" in " ".join(clusterctl(cluster, f"{as_late} status", exit_code=1).split())
            shutil.copy(cluster.certificates / "authority.crt", tmp_path / "missed")
            clusterctl(cluster, f"{as_late} certs refresh")
            for step in ("switch", "finish", "finish"):
                clusterctl(cluster, f"certs rotate {step}")
            cluster.wait_ready()
            clusterctl(cluster, f"{as_late} nodes list")
        finally:
            done.set()
        assert load.result()
        with pytest.raises(Forbidden, match="retired CA"):
            connected.status()
    keys = {path.parent.name: path.read_bytes() for path in cluster.directory.glob("*/authority*.key")}
    assert set(keys) == {"certificates", "m2"}
    assert keys["m2"] == keys["certificates"] != old_key
    assert served_certificate(cluster, gateway_address(cluster, "w1"), Role.WORKER)
    assert not cluster.client().join_tokens.list().tokens
    token, http_addresses = cluster.client().join_tokens.create()
    join_cluster(http_addresses, token.encode(), "late", tmp_path / "late")
    for log in cluster.directory.glob("logs/*.log"):
        assert "Traceback" not in log.read_text(), log


def test_follower_catches_up_to_accept_a_new_join_token(cluster: LocalCluster, tmp_path: Path) -> None:
    """A follower that has not applied the token yet catches up instead of refusing it."""
    for number, master in enumerate(cluster.config.masters * 2):
        token, _ = cluster.client().join_tokens.create()
        has_ca_key = master.id == "m2"
        with nullcontext() if has_ca_key else pytest.raises(CoordinatorError, match="cannot sign"):
            join_cluster(master.http_address, token.encode(), f"new{number}", tmp_path / str(number))


def test_revoked_leader_is_disconnected_and_replaced(cluster: LocalCluster) -> None:
    """The other masters close its Raft connections and elect a leader. A new certificate brings it back."""
    revoked = cluster.wait_leader()
    others = cluster.client([name for name in cluster.master_ids if name != revoked])
    others.access.revoke("master", revoked)
    wait_until(lambda: others.status().leader_id not in ("", revoked), "another master leads")
    assert f"master/{revoked}  Raft  denied" in clusterctl(cluster, "events audit --kind refusals")
    certify(cluster, cluster.directory / revoked, Role.MASTER, revoked)
    cluster.wait_rejoined(revoked)


def test_workers_serve_without_masters(cluster: LocalCluster) -> None:
    """Replication continues after the workers' policy fetches have begun to fail."""
    cluster.wait_ready()
    client = cluster.client()
    for number in range(16):
        client.state.put(f"user{number}", "k", b"before")
    for name in cluster.master_ids:
        cluster.kill(name)
    with pytest.raises(Unreachable):
        cluster.client().status()
    for number in range(16):
        client.state.put(f"user{number}", "k", b"after")
