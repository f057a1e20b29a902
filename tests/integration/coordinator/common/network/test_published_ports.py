"""One cluster, configured by environment alone, whose daemons are reached through forwarded ports as in containers."""

from __future__ import annotations

import asyncio
import json
import os
import select
import socket
import socketserver
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from typing import Any

import grpc
import pytest
from click.testing import CliRunner
from grpc_health.v1 import health_pb2, health_pb2_grpc

from coordinator.cli.main import cli
from coordinator.client import connect
from coordinator.common.config.loader import load
from coordinator.common.rpc import channels
from coordinator.common.rpc.workers import WorkerLinks
from coordinator.common.tls.credentials import load_credentials
from coordinator.common.tls.provision import ensure_cluster
from coordinator.local.daemons import Daemon
from coordinator.local.ports import free_ports
from tests.support.app_cluster import EXAMPLE_APP
from tests.support.cluster import RELAXED_RAFT
from tests.support.forking import ForkedDaemon
from tests.support.servers.brokers import frozen
from tests.support.servers.programs import GRPCURL, require_program
from tests.support.waiting import WAIT_S, wait_until

FORKING_PROGRAM = """
import asyncio, os, psutil, signal
from coordinator.client import connect_async
from coordinator.common.model.errors import InvalidRequest

async def use(client):
    for call in (client.status, client.pools.list, lambda: client.state.put("ann", "key", b"value")):
        try:
            await call()
            print("worked", flush=True)
        except InvalidRequest as error:
            print(error, flush=True)

async def child():
    for client in (inherited, connect_async()):
        async with client:
            await use(client)

inherited, loop = connect_async(), asyncio.new_event_loop()
loop.run_until_complete(use(inherited))
if os.fork():
    os.wait()
    loop.run_until_complete(use(inherited))
else:
    signal.alarm(20)
    assert psutil.Process().num_threads() == 1, "gRPC restarted its threads, which can abort this process"
    asyncio.run(child())
os._exit(0)
"""


class Forwarder(socketserver.ThreadingTCPServer):
    """Publishes the local port `target` on another one."""

    daemon_threads = True

    def __init__(self, target: int) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.target, self.address = target, f"127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def finish_request(self, request: Any, client_address: Any) -> None:
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.target)) as upstream:
            other = {request: upstream, upstream: request}
            while data := (source := select.select(other, [], [])[0][0]).recv(1 << 16):
                other[source].sendall(data)

    def close(self) -> None:
        self.shutdown()
        self.server_close()


class DaemonWithoutArguments(ForkedDaemon):
    @property
    def command(self) -> list[str]:
        return super().command[:1]


@dataclass
class Cluster:
    daemons: dict[str, Daemon] = field(default_factory=dict)
    ports: dict[tuple[str, str], Forwarder] = field(default_factory=dict)


def run_checks(*options: str) -> dict[tuple[str, str], str]:
    """Run `clusterctl status check` and return the details by check and result."""
    result = CliRunner().invoke(
        cli, [*options, "status", "check", "-o", "json"], catch_exceptions=False, standalone_mode=False
    )
    found: dict[tuple[str, str], str] = {}
    for each in json.loads(result.stdout)["findings"]:
        key = each["check"], each["result"]
        found[key] = found.get(key, "") + each["detail"] + "\n"
    assert result.return_value == any(verdict == "failed" for _, verdict in found)
    return found


def wait_healthy() -> None:
    def is_healthy() -> bool:
        found = run_checks()
        passed = {check for check, result in found if result == "ok"}
        wanted = {"reachability", "clocks", "certificates", "versions", "queues"}
        return wanted <= passed and "report" in found["queues", "ok"] and ("cluster", "failed") not in found

    wait_until(is_healthy, "the check passes")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory, cluster, ports = tmp_path_factory.mktemp("published"), Cluster(), iter(free_ports(12))
    tables = {"m1": "MASTERS__M1", "m2": "MASTERS__M2", "m3": "MASTERS__M3", "w1": "WORKER"}
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.chdir(directory)
        patch.delenv("CLUSTER_CONFIG", raising=False)
        patch.setenv("CLUSTER__PLACEMENT__SHARDS", "2")
        patch.setenv("CLUSTER__PLACEMENT__REPLICAS", "1")
        for option in ("election_timeout_s_min", "election_timeout_s_max"):
            patch.setenv(f"CLUSTER__RAFT__{option.upper()}", str(getattr(RELAXED_RAFT, option)))
        patch.setenv("WORKER_AGENT_APP", EXAMPLE_APP)
        patch.setenv("CLUSTER__WORKER__GATEWAY_TLS", "false")
        for name, table in tables.items():
            for kind in ("GRPC", "HTTP", "GATEWAY" if name == "w1" else "PEER"):
                port = cluster.ports[name, kind] = stack.enter_context(closing(Forwarder(next(ports))))
                patch.setenv(f"CLUSTER__{table}__{kind}_ADDRESS", port.address)
                patch.setenv(f"CLUSTER__{table}__{kind}_BIND", f"0.0.0.0:{port.target}")
        ensure_cluster(directory / "certificates", load(None), ["w1"])
        for name in tables:
            program, variable = (
                ("worker-agent", "WORKER_AGENT_ID") if name == "w1" else ("coordinator", "COORDINATOR_ID")
            )
            patch.setenv(variable, name)
            daemon = cluster.daemons[name] = DaemonWithoutArguments(program, name, directory, directory / f"{name}.log")
            daemon.start()
            stack.callback(daemon.kill)
        with connect() as client:
            wait_until(client.pools.list, "the worker registers its app")
        wait_healthy()
        yield cluster


def test_clients_use_the_advertised_addresses(cluster: Cluster) -> None:
    """The worker advertises its published ports, and serves user state there."""
    with connect() as client:
        client.state.put("ann", "key", b"value")
        node, instance = client.nodes.list().nodes[0].node, client.tasks.catalog().instances["w1"]
    published = [cluster.ports["w1", kind].address for kind in ("GRPC", "HTTP", "GATEWAY")]
    assert [node.grpc_address, node.http_address, instance.gateway_address] == published
    assert "environment: valid" in CliRunner().invoke(cli, ["config", "check"]).output


def test_the_check_finds_ports_that_lead_to_another_daemon(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """An open port does not count as reachable unless the right daemon answers."""
    for kind in ("GRPC", "HTTP"):
        monkeypatch.setattr(cluster.ports["m3", kind], "target", cluster.ports["m2", kind].target)
    detail = run_checks()["reachability", "failed"]
    assert "cannot reach master m3" in detail
    assert "'m2' answered instead" in detail


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_the_async_client_fails_after_a_fork(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Inherited and new clients explain the problem in the child, and the parent is unaffected."""
    monkeypatch.delenv("GRPC_ENABLE_FORK_SUPPORT")
    lines = subprocess.check_output([sys.executable, "-c", FORKING_PROGRAM], text=True, timeout=WAIT_S).splitlines()
    assert [line.partition(" from")[0] for line in lines] == ["worked"] * 3 + ["this process was forked"] * 6 + [
        "worked"
    ] * 3


@pytest.mark.full
def test_grpcurl(cluster: Cluster) -> None:
    """The commands in the guide work, with certificate verification and reflection."""
    program = require_program(GRPCURL)

    def grpcurl(arguments: str) -> str:
        tls = "-cacert authority.crt -cert operator-admin.crt -key operator-admin.key"
        return subprocess.check_output([program, *tls.split(), *arguments.split()], cwd="certificates", text=True)

    master, worker = cluster.ports["m1", "GRPC"].address, cluster.ports["w1", "GRPC"].target
    assert json.loads(grpcurl(f"{master} coordinator.v1.ClusterService/GetStatus"))["shards"] == 2
    assert "rpc Write" in grpcurl(f"localhost:{worker} describe")
    assert "StateService" in grpcurl(f"-authority worker.cluster.coordinator 127.0.0.2:{worker} list")


@pytest.mark.full
async def test_keepalive_detects_a_frozen_worker(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stream without a deadline fails after the keepalive timeout, not after gRPC's default of a minute."""
    monkeypatch.setattr(channels, "KEEPALIVE_MS", 1_000)
    monkeypatch.setattr(channels, "KEEPALIVE_TIMEOUT_MS", 1_000)
    links = WorkerLinks(await asyncio.to_thread(load_credentials, "certificates"))
    try:
        link = await links.connect(cluster.ports["w1", "GRPC"].address, 10)
        stub: Any = health_pb2_grpc.HealthStub(link.channel)
        stream = stub.Watch(health_pb2.HealthCheckRequest())
        await stream.read()
        with frozen(cluster.daemons["w1"]), pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
            await asyncio.wait_for(stream.read(), WAIT_S)
    finally:
        await links.close()


@pytest.mark.full
def test_the_check_works_without_a_quorum(cluster: Cluster) -> None:
    """It names the daemons that do not answer, even if no master does."""
    with frozen(cluster.daemons["m2"]), frozen(cluster.daemons["m3"]):
        found = run_checks("--timeout", "3")
    assert "cannot reach master m2" in found["reachability", "failed"]
    found = run_checks("--timeout", "0.5", "--address", f"127.0.0.1:{free_ports(1)[0]}")
    assert "refused" in found["reachability", "failed"]
    assert not any(result == "ok" for _, result in found)
    wait_healthy()
