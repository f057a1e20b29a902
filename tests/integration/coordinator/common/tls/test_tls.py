"""A real cluster with mutual TLS: authentication on each port, authorization by role, and protection of keys."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import socket
import ssl
import subprocess
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc import aio

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.config.settings import ClusterConfig, SecuritySettings
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.rpc.channels import channel_options
from coordinator.common.tls import tls
from coordinator.common.tls.authorization import allowed_roles, is_allowed
from coordinator.common.tls.certificates import (
    CertificateFiles,
    Identity,
    Role,
    create_ca,
    issue,
    leaf_files,
    role_dns_name,
)
from coordinator.common.tls.credentials import Credentials, open_channel
from coordinator.common.tls.provision import ensure
from coordinator.local.daemons import program
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.files import read_files
from tests.support.raft.peer_port import hello
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.cluster.replication.transport import OPEN_METHOD

NOW = datetime.datetime.now(datetime.UTC)
HEALTH = "/grpc.health.v1.Health/Check"
OF_WORKERS = tuple(
    f"/coordinator.v1.{name}Service/"
    for name in ("Launch", "Task", "Dispatch", "Quota", "State", "Link", "Schedule", "Blob", "User", "App")
)
STREAMS_IN = (
    "/coordinator.v1.SessionService/Open",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
)
STREAMS_OUT = (
    "/coordinator.v1.AppService/GetArchive",
    "/coordinator.v1.AppService/ReloadApp",
    "/coordinator.v1.ClusterService/StreamEvents",
    "/coordinator.v1.ClusterService/WatchShards",
    "/coordinator.v1.LaunchService/ReadOutput",
    "/grpc.health.v1.Health/Watch",
)


@pytest.fixture(scope="module")
def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    return shared_cluster


@pytest.fixture(scope="module")
def ports(cluster: LocalCluster) -> list[tuple[str, Role]]:
    """Return every gRPC address in the cluster, with the role of its server."""
    workers = [view.node.grpc_address for view in cluster.client().nodes.list().nodes]
    masters = [master.grpc_address for master in cluster.config.masters]
    return [*((one, Role.MASTER) for one in masters), *((one, Role.WORKER) for one in workers)]


def certified(
    cluster: LocalCluster, directory: Path, role: Role, name: str, now: datetime.datetime = NOW, days: int = 5
) -> Credentials:
    """Issue a new certificate from the cluster's CA."""
    identity = Identity(cluster.config.name, role, name)
    return Credentials(identity, issue(cluster.certificates, identity, now, days, directory))


def strangers(cluster: LocalCluster, directory: Path) -> dict[str, CertificateFiles | None]:
    """Return unacceptable client certificates. Each client trusts the cluster's CA, so only the server can refuse."""
    identity = Identity(cluster.config.name, Role.MASTER, "m1")
    create_ca(directory / "foreign", cluster.config.name, NOW)
    foreign = issue(directory / "foreign", identity, NOW)
    ours = leaf_files(cluster.certificates, Role.MASTER, "m1").ca
    expired = certified(cluster, directory / "old", Role.MASTER, "m1", NOW - datetime.timedelta(days=3), 2)
    return {
        "none": None,
        "foreign": CertificateFiles(ours, foreign.certificate, foreign.key),
        "expired": expired.files,
    }


async def health_status(channel: Any) -> grpc.StatusCode:
    """Return the status of a health check, which every role may call."""
    async with channel:
        try:
            await channel.unary_unary(HEALTH)(b"", timeout=WAIT_S)
        except aio.AioRpcError as error:
            return error.code()
        return grpc.StatusCode.OK


async def test_every_grpc_port_rejects_unauthenticated_clients(
    cluster: LocalCluster, ports: list[tuple[str, Role]], tmp_path: Path
) -> None:
    """Every master and worker port rejects plaintext and a missing, foreign or expired certificate."""
    ours = leaf_files(cluster.certificates, Role.MASTER, "m1").ca.read_bytes()
    refused = strangers(cluster, tmp_path)
    reader = certified(cluster, tmp_path, Role.READER, "bob")
    for address, role in ports:
        named = [*channel_options(), *tls.channel_options(cluster.config.name, role)]
        assert await health_status(open_channel(address, channel_options(), reader, role)) is grpc.StatusCode.OK
        plain = aio.insecure_channel(address, options=channel_options())
        assert await health_status(plain) is grpc.StatusCode.UNAVAILABLE, f"plain text at {address}"
        for what, files in refused.items():
            shown = grpc.ssl_channel_credentials(*(tls.read_pem(files) if files else [ours]))
            channel = aio.secure_channel(address, shown, options=named)
            assert await health_status(channel) is grpc.StatusCode.UNAVAILABLE, f"{what} at {address}"


def answer(cluster: LocalCluster, files: CertificateFiles | None, from_id: str, *, plain: bool = False) -> bytes:
    """Send a hello to m1's peer port and return the response, which is empty if m1 just closes the connection."""
    m1 = cluster.config.masters[0]
    host, _, port = m1.peer_address.rpartition(":")
    with socket.create_connection((host, int(port)), WAIT_S) as connection:
        if plain:
            connection.sendall(hello(from_id, "m1", cluster.config.name))
            said = b""
            try:
                while part := connection.recv(1 << 16):
                    said += part
            except ConnectionError:
                pass
            return said
        context = ssl.create_default_context(cafile=str(leaf_files(cluster.certificates, Role.MASTER, "m1").ca))
        context.check_hostname = False
        if files is not None:
            context.load_cert_chain(files.certificate, files.key)
        try:
            with context.wrap_socket(connection) as secured:
                secured.sendall(hello(from_id, "m1", cluster.config.name))
                return secured.recv(1 << 16)
        except ssl.SSLError, ConnectionError:
            return b""


def test_peer_port_requires_the_matching_master_certificate(cluster: LocalCluster, tmp_path: Path) -> None:
    """m1 answers a hello from m2 only if it comes with m2's certificate, and logs each rejected caller."""
    m2 = leaf_files(cluster.certificates, Role.MASTER, "m2")
    assert b"m1" in answer(cluster, m2, "m2")
    said = answer(cluster, None, "m2", plain=True)
    assert b"m1" not in said
    for what, files in strangers(cluster, tmp_path).items():
        assert answer(cluster, files, "m2") == b"", what
    others = [
        (leaf_files(cluster.certificates, Role.MASTER, "m3"), "coordinator://local/master/m3"),
        (certified(cluster, tmp_path / "op", Role.OPERATOR, "ann").files, "coordinator://local/operator/ann"),
        (leaf_files(cluster.certificates, Role.WORKER, "w1"), "coordinator://local/worker/w1"),
    ]
    for files, _ in others:
        assert answer(cluster, files, "m2") == b""
    log = cluster.process("m1").log

    def is_named() -> bool:
        text = log.read_text()
        named = (f"identifies as 'm2', but its certificate is for {uri}" in text for _, uri in others)
        return all(named) and "peer uses plaintext" in text and "certificate has expired" in text

    wait_until(is_named, "m1 names them all")
    cluster.wait_leader()


async def is_forbidden(channel: Any, method: str) -> bool:
    """Call `method` with an empty message, which changes nothing, and return whether the role is denied."""
    refusal = await failure_of(channel, method)
    if refusal is None or refusal.code() is not grpc.StatusCode.PERMISSION_DENIED:
        assert refusal is None or refusal.code() is not grpc.StatusCode.UNAUTHENTICATED, refusal.details()
        return False
    # These are checked only once the role has passed.
    if any(reason in str(refusal.details()) for reason in ("is not a member", "only a running task", "a master needs")):
        return False
    assert f"may not call {method.rpartition('.')[2]}: its role is" in str(refusal.details())
    return True


async def failure_of(channel: Any, method: str) -> aio.AioRpcError | None:
    """Call `method` with an empty message and return the error, or None on success."""
    try:
        if method in STREAMS_IN + STREAMS_OUT:
            # Send the message together with the call, even for client-streaming methods. The gRPC client loses the
            # status of a call that is refused during a write.
            events = channel.unary_stream(method)(b"", timeout=WAIT_S)
            await events.read()
            events.cancel()
        else:
            await channel.unary_unary(method)(b"", timeout=WAIT_S)
    except aio.AioRpcError as error:
        return error
    return None


@pytest.mark.parametrize("role", list(Role))
async def test_server_enforces_the_access_table_for_every_method(
    cluster: LocalCluster, tmp_path: Path, role: Role
) -> None:
    """For every method, the server denies the role exactly when the access table says so."""
    shown = certified(cluster, tmp_path, role, "w2" if role is Role.WORKER else "somebody")
    places = {
        Role.MASTER: cluster.config.masters[0].grpc_address,
        Role.WORKER: cluster.client().nodes.list().nodes[0].node.grpc_address,
    }
    for server, address in places.items():
        served = [one for one in allowed_roles() if one.startswith(OF_WORKERS) == (server is Role.WORKER)]
        served = [one for one in served if one != OPEN_METHOD]  # Only the peer port has it.
        async with open_channel(address, channel_options(), shown, server) as channel:
            asked = [is_forbidden(channel, method) for method in served]
            found = dict(zip(served, await asyncio.gather(*asked), strict=True))
        assert found == {method: not is_allowed(role, method) for method in served}


async def test_session_id_must_match_the_certificate(cluster: LocalCluster, tmp_path: Path) -> None:
    """A worker cannot open a session under another worker's id."""
    shown = certified(cluster, tmp_path, Role.WORKER, "w7")
    leader = cluster.client().status().leader_id
    address = next(one.grpc_address for one in cluster.config.masters if one.id == leader)
    said = session_pb2.Hello(
        node=types_pb2.Node(id="w1", weight=1.0, incarnation="i"),
        cluster_name="local",
        protocol_version=1,
        cluster_version_max=CLUSTER_VERSION,
    )
    channel: Any
    async with open_channel(address, channel_options(), shown) as channel:
        stream = channel.stream_stream("/coordinator.v1.SessionService/Open")(timeout=WAIT_S)
        await stream.write(session_pb2.OpenRequest(hello=said).SerializeToString())
        with pytest.raises(aio.AioRpcError) as caught:
            await stream.read()
    assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED
    assert "worker/w7 may not open a session as worker 'w1'" in str(caught.value.details())


@pytest.fixture
def sibling(cluster: LocalCluster, tmp_path: Path) -> Credentials:
    """Return an operator of another cluster that shares this cluster's CA key, as after a careless copy of the CA."""
    identity = Identity("other", Role.OPERATOR, "ann")
    create_ca(tmp_path / "other", "other", NOW)
    (tmp_path / "other" / "authority.key").write_bytes((cluster.certificates / "authority.key").read_bytes())
    (tmp_path / "other" / "authority.crt").write_bytes((cluster.certificates / "authority.crt").read_bytes())
    return Credentials(identity, issue_for_other_cluster(tmp_path / "other", identity))


def issue_for_other_cluster(directory: Path, identity: Identity) -> CertificateFiles:
    """Issue a certificate for another cluster, bypassing the check in `issue`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coordinator.common.tls.certificates._ca_cluster", lambda certificate: identity.cluster)
        return issue(directory, identity, NOW)


async def test_another_clusters_operator_is_refused(cluster: LocalCluster, sibling: Credentials) -> None:
    """A certificate from this cluster's CA that names another cluster is rejected as unauthenticated."""
    named = [*channel_options(), *tls.channel_options(cluster.config.name, Role.MASTER)]
    address = cluster.config.masters[0].grpc_address
    channel = aio.secure_channel(address, sibling.for_channel(), options=named)
    assert await health_status(channel) is grpc.StatusCode.UNAUTHENTICATED


def test_clusterctl_explains_authentication_and_permission_errors(cluster: LocalCluster, tmp_path: Path) -> None:
    """An operator from another CA and a reader who attempts a change each get one clear error without gRPC noise."""
    ensure(tmp_path / "foreign", cluster.config.name, [(Role.OPERATOR, "eve")])
    certified(cluster, tmp_path / "ours", Role.READER, "bob")
    address = cluster.config.masters[0].grpc_address
    for directory, arguments, words in (
        ("foreign", ["status"], "): peer certificate not accepted"),
        ("ours", ["nodes", "remove", "w1"], "bob may not call ClusterService/RemoveNode: its role is reader; required"),
    ):
        shown = ["--address", address, "--certificate-directory", str(tmp_path / directory)]
        ended = subprocess.run(
            [str(program("clusterctl")), *shown, *arguments],
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=False,
        )
        assert ended.returncode == 1
        errors = [line for line in ended.stderr.splitlines() if "renew it" not in line]
        assert words in " ".join(" ".join(errors).split())
        assert errors[0].startswith("error: ")
        assert all(line.startswith("       ") for line in errors[1:])


def test_private_keys_stay_in_their_files(cluster: LocalCluster) -> None:
    """No log or data file contains a private key."""
    cluster.wait_leader()
    keys = list(cluster.certificates.glob("*.key"))
    secrets = [line.encode() for key in keys for line in key.read_text().splitlines()[1:-1]]
    assert len(secrets) >= len(keys) >= 7
    files = read_files(cluster.directory / "logs") | read_files(cluster.directory / "data")
    for path, content in files.items():
        assert b"PRIVATE KEY" not in content, path
        assert not any(secret in content for secret in secrets), path


def test_the_worker_certificate_is_bound_to_the_role(cluster: LocalCluster, ports: list[tuple[str, Role]]) -> None:
    """A worker cannot impersonate a master, although its certificate is from the same CA."""
    (address, _), operator = ports[-1], cluster.credentials()
    assert operator is not None
    host, _, port = address.rpartition(":")
    name = role_dns_name(cluster.config.name, Role.MASTER)
    with socket.create_connection((host, int(port)), WAIT_S) as connection:
        with pytest.raises(ssl.SSLCertVerificationError):
            operator.client_context().wrap_socket(connection, server_hostname=name)


@pytest.mark.full
def test_plaintext_mode_works_and_logs_a_warning(tmp_path: Path) -> None:
    """A cluster configured for plaintext works, and each daemon logs one warning."""

    def plain(config: ClusterConfig) -> ClusterConfig:
        return dataclasses.replace(config, security=SecuritySettings(mode="plaintext"))

    with Cluster(tmp_path, masters=1, workers=2, change=plain) as cluster:
        cluster.start()
        cluster.wait_ready()
        assert not cluster.certificates.exists()
        for daemon in ("m1", "w1"):
            assert cluster.process(daemon).log.read_text().count("anyone who can connect has full access") == 1


@pytest.mark.full
def test_daemon_without_a_valid_certificate_exits_with_advice(tmp_path: Path) -> None:
    """A daemon with a missing, mismatched or expired certificate exits with a one-line error."""
    with Cluster(tmp_path, masters=1, workers=1) as cluster:
        master = leaf_files(cluster.certificates, Role.MASTER, "m1")
        worker = leaf_files(cluster.certificates, Role.WORKER, "w1")
        master.certificate.unlink()
        worker.certificate.write_bytes(cluster_operator(cluster).files.certificate.read_bytes())
        cluster.start()
        for daemon, words in (("m1", "no such certificate"), ("w1", "operator/admin; issue a certificate for")):
            process = cluster.process(daemon)
            assert process.wait(WAIT_S)
            assert process.exit_status == 1
            (line,) = [line for line in process.log.read_text().splitlines() if "Traceback" in line or daemon in line]
            assert words in line
        issue(cluster.certificates, Identity("local", Role.MASTER, "m1"), NOW - datetime.timedelta(days=9), 3)
        cluster.start(["m1"])
        assert cluster.process("m1").wait(WAIT_S)
        assert "expired on" in cluster.process("m1").last_log_line()
        assert "certs issue --role master --id m1" in cluster.process("m1").last_log_line()


def cluster_operator(cluster: LocalCluster) -> Credentials:
    """Return the operator's credentials."""
    found = cluster.credentials()
    assert found is not None
    return found
