"""Revocation, membership, renewal, reloading and auditing on a real cluster."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from grpc import aio

from coordinator.api.v1 import catalog_pb2, cluster_pb2, enrolment_pb2, state_pb2
from coordinator.api.v1.access_pb2 import AccessPolicy
from coordinator.apps.threads.model import channel_directory_users
from coordinator.client import ClusterClient
from coordinator.common.config.loader import render
from coordinator.common.model.errors import Forbidden, InvalidRequest, OutcomeUnknown, Refused
from coordinator.common.model.keys import CACHE_PREFIX, JOURNAL_PREFIX, PURGE_KEY
from coordinator.common.tls.certificates import Role, leaf_files
from coordinator.common.tls.credentials import Credentials, load, open_channel
from coordinator.common.tls.policy import AccessRules
from coordinator.features.auth.access.guard import POLICY_FILE
from coordinator.features.auth.enrolment.join import join_cluster
from coordinator.local.local_cluster import LocalCluster
from tests.support.access import address_of, certify, clusterctl, error_of, served_certificate
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.base.link.client import Links
from worker_agent.cluster.replication.transport import OPEN_METHOD

WRITE = state_pb2.WriteRequest(user="ann", mutations=[state_pb2.Mutation(key="k", put=b"v")])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with Cluster(
        tmp_path_factory.mktemp("cluster"),
        masters=1,
        workers=1,
        change=lambda config: replace(config, placement=replace(config.placement, shards=1, replicas=1)),
    ) as cluster:
        cluster.start()
        cluster.wait_ready()
        cluster.client().state.put("ann", "k", b"v")
        yield cluster


def join(cluster: LocalCluster, directory: Path, name: str) -> Credentials:
    token, address = cluster.client().join_tokens.create(role="worker", node_id=name)
    join_cluster(address, token.encode(), name, directory)
    return load(leaf_files(directory / "certificates", Role.WORKER, name))


def write_error(cluster: LocalCluster, caller: Credentials) -> str:
    return error_of(address_of(cluster, "w1"), caller, "StateService/Write", WRITE)


@pytest.mark.smoke("certificates")
async def test_revocation_ends_open_streams(cluster: LocalCluster, tmp_path: Path) -> None:
    """A new worker is accepted at once. Revoking it ends its streams on both daemons, and its key cannot rejoin."""
    worker = join(cluster, tmp_path, "thief")
    links, metadata = Links(worker, [OPEN_METHOD]), [("cluster", "local"), ("from", "thief"), ("to", "w1")]
    to_master: Any = open_channel(address_of(cluster, "m1")[0], (), worker)
    to_worker: Any = open_channel(address_of(cluster, "w1")[0], (), worker, Role.WORKER)
    async with to_master, to_worker, asyncio.timeout(WAIT_S):
        follow = cluster_pb2.StreamEventsRequest(follow=True).SerializeToString()
        streams = [
            to_worker.stream_stream("/coordinator.v1.StateService/Pipeline")(),
            to_master.unary_stream("/coordinator.v1.ClusterService/StreamEvents")(follow),
        ]
        await (replication := links.call(address_of(cluster, "w1")[0], OPEN_METHOD, bytes, metadata=metadata))
        for stream in streams:
            await stream.read()
        assert "All daemons refuse" in clusterctl(cluster, "certs revoke --role worker --id thief")
        for stream in streams:
            with suppress(aio.AioRpcError):
                while isinstance(await stream.read(), bytes):
                    pass
            assert "no longer accepted" in await stream.details()
        with pytest.raises(OutcomeUnknown, match="no longer accepted"):
            await replication
        with pytest.raises(Forbidden, match="revoked"):  # The link itself is still open.
            await links.call(address_of(cluster, "w1")[0], OPEN_METHOD, bytes, metadata=metadata)
        await links.close()
    with pytest.raises(Forbidden, match="revoked"):
        join(cluster, tmp_path, "thief")
    worker.files.key.unlink()
    assert write_error(cluster, join(cluster, tmp_path, "thief")) == ""
    assert "was revoked" in write_error(cluster, worker)
    assert "worker/thief  StateService/Write  denied" in clusterctl(cluster, "events audit --kind refusals")
    assert "revoked: worker/thief" in clusterctl(cluster, "certs status")


def test_a_worker_acts_only_as_itself(cluster: LocalCluster, tmp_path: Path) -> None:
    """A non-member cannot write state or register another's app, and only the enrolled key gets the configuration."""
    master, outsider = address_of(cluster, "m1"), certify(cluster, tmp_path, Role.WORKER, "outsider")
    assert "not a member" in write_error(cluster, outsider)
    app = catalog_pb2.RegisterAppRequest(instance=catalog_pb2.AppInstance(id="w1"))
    assert "may not register" in error_of(master, outsider, "CatalogService/RegisterApp", app)
    join(cluster, tmp_path, "outsider")
    request = enrolment_pb2.GetWorkerConfigRequest(node_id="outsider")
    assert "not enrolled with this key" in error_of(master, outsider, "EnrolmentService/GetWorkerConfig", request)


@pytest.mark.smoke("erasing a user")
def test_a_service_exports_and_erases_a_user(cluster: LocalCluster, tmp_path: Path) -> None:
    """That is what a site's backend does for "download my data" and "delete my account"."""
    credentials = certify(cluster, tmp_path, Role.SERVICE, "backend")
    directory_user = channel_directory_users()[0]
    with ClusterClient([address_of(cluster, "m1")[0]], credentials=credentials) as service:
        service.state.put("leaving", "name", b"Ann")
        service.state.put(directory_user, "address", b'{"user": "leaving", "since_ms": 1}')
        service.users.export("leaving", tmp_path / "export")
        service.users.erase("leaving")
        assert not list(service.state.scan("leaving"))
        assert not list(service.state.scan(directory_user))


@pytest.mark.parametrize(("user", "value"), [("ann", b""), (channel_directory_users()[0], b"beyond any quota")])
def test_a_service_may_only_ask_for_a_purge_of_the_directory(
    cluster: LocalCluster, tmp_path: Path, user: str, value: bytes
) -> None:
    service = certify(cluster, tmp_path, Role.SERVICE, "purger")
    mutations = [state_pb2.Mutation(key="address", delete=True), state_pb2.Mutation(key=PURGE_KEY, put=value)]
    request = state_pb2.WriteRequest(user=user, mutations=mutations, include_hidden=True)
    assert "reserved prefix" in error_of(address_of(cluster, "w1"), service, "StateService/Write", request)


def test_a_service_cannot_reach_internal_keys(cluster: LocalCluster, tmp_path: Path) -> None:
    """`include_hidden` has no effect in single calls, batches or pipelines."""
    service, worker = certify(cluster, tmp_path, Role.SERVICE, "web"), address_of(cluster, "w1")
    marker = state_pb2.Mutation(key=JOURNAL_PREFIX + "x", put=b"v")
    requests: dict[str, Any] = {
        "Write": state_pb2.WriteRequest(user="ann", mutations=[marker], include_hidden=True),
        "Read": state_pb2.ReadRequest(user=CACHE_PREFIX + "x", keys=["k"], include_hidden=True),
        "Scan": state_pb2.ScanRequest(user="ann", prefix=JOURNAL_PREFIX, include_hidden=True),
    }
    with ClusterClient([address_of(cluster, "m1")[0]], credentials=service) as client:
        for method, request in requests.items():
            assert "reserved prefix" in error_of(worker, service, f"StateService/{method}", request)
            with pytest.raises(InvalidRequest, match="reserved prefix"):
                client.internal.send_state(request)
    batch = state_pb2.ExecuteRequest(operations=[state_pb2.Operation(write=requests["Write"])])
    assert error_of(worker, service, "StateService/Execute", batch) == ""
    assert not cluster.client().internal.send_state(requests["Scan"]).items


def test_changes_are_audited(cluster: LocalCluster) -> None:
    """Records name the caller, the target and the outcome. Reads leave none."""
    cluster.client().nodes.set_weight("w1", 2)
    with pytest.raises(Refused):
        cluster.client().nodes.remove("w1")
    cluster.client().tokens.list()
    changed, refused = clusterctl(cluster, "events audit --kind changes --limit 2").splitlines()
    assert "m1  operator/admin  ClusterService/SetNodeWeight  ok  node_id=w1 weight=2" in changed
    assert "RemoveNode  Refused  node_id=w1" in refused


@pytest.mark.full
def test_daemons_renew_their_certificates(cluster: LocalCluster) -> None:
    """Both daemons load a replaced certificate that is about to expire, renew it, and serve the result."""
    short = [
        certify(cluster, cluster.certificates, *each, days=2) for each in ((Role.MASTER, "m1"), (Role.WORKER, "w1"))
    ]

    def is_renewed(old: Credentials) -> bool:
        served, before = served_certificate(cluster, *address_of(cluster, old.identity.id)), old.loaded.leaf.certificate
        gained = served.not_valid_after_utc - before.not_valid_after_utc
        return served.public_key() == before.public_key() and gained.days > 800

    wait_until(lambda: all(map(is_renewed, short)), "both certificates are renewed")


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGHUP")
def test_sighup_reloads(cluster: LocalCluster) -> None:
    """Both daemons survive an invalid configuration or certificate, and apply a new log level."""

    def reload(daemon_id: str, expected: str) -> None:
        daemon = cluster.process(daemon_id)
        start = len(daemon.log.read_text())
        assert daemon.process_id
        os.kill(daemon.process_id, signal.SIGHUP)
        wait_until(lambda: expected in daemon.log.read_text()[start:], expected)

    for role, daemon_id in ((Role.MASTER, "m1"), (Role.WORKER, "w1")):
        for path in (cluster.config_path, leaf_files(cluster.certificates, role, daemon_id).certificate):
            content = path.read_bytes()
            path.write_text("invalid")
            reload(daemon_id, "reload failed")
            path.write_bytes(content)
        debug = replace(cluster.config, logging=replace(cluster.config.logging, level="debug"))
        cluster.config_path.write_text(render(debug))
        reload(daemon_id, "log level (debug)")
    cluster.client().state.put("ann", "k", b"v")


@pytest.mark.full
def test_a_removed_worker_is_locked_out(cluster: LocalCluster, tmp_path: Path) -> None:
    """Its certificate neither writes state nor opens a session, even after a peer restarts without the masters."""
    client = cluster.client()
    cluster.add_worker("w2")
    cluster.wait_ready()
    removed = load(leaf_files(cluster.certificates, Role.WORKER, "w2"))
    assert write_error(cluster, removed) == ""
    cluster.stop(["w2"])
    wait_until(lambda: client.nodes.remove("w2") is None, "w2 is removed")
    master, saved = address_of(cluster, "m1"), cluster.directory / "data" / "w1" / POLICY_FILE
    wait_until(lambda: "revoked" in error_of(master, removed, "SessionService/Open"), "no session")
    wait_until(
        lambda: AccessRules(AccessPolicy.FromString(saved.read_bytes())).is_revoked(removed.loaded.leaf), "saved"
    )
    assert "was revoked" in write_error(cluster, removed)

    cluster.kill("w1")
    newcomer = join(cluster, tmp_path, "newcomer")
    cluster.kill("m1")
    cluster.start(["w1"])
    log = cluster.process("w1").log
    (address,) = wait_until(lambda: re.findall(r"ready: grpc=(\S+)", log.read_text())[1:], "w1 restarts")
    assert "was revoked" in error_of((address, Role.WORKER), removed, "StateService/Write", WRITE)
    assert error_of((address, Role.WORKER), newcomer, "DaemonAccessService/GetAccessStatus") == ""
