"""A real Consul with ACLs and mutual TLS, which the daemons find through its standard variables alone."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import tempfile
import urllib.request
import uuid
from collections.abc import Iterator
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from coordinator.cli.main import cli
from coordinator.common.config.settings import ConsulSettings, DiscoverySettings, PlacementSettings
from coordinator.common.discovery.consul_access import load_access
from coordinator.common.discovery.consul_client import ConsulClient
from coordinator.local.consul_agent import ConsulAgent, consul_get
from coordinator.local.errors import LocalError
from coordinator.local.ports import free_ports
from tests.support.cluster import Cluster
from tests.support.servers.consul import ClientAgent, asked, discovery_at, health_process, health_server, worker
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.full

ROOT_TOKEN = str(uuid.uuid4())
POLICY = """
service "coordinator" { policy = "write" }
service "worker-agent" { policy = "write" }
service_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
"""


class SecureConsul(ConsulAgent):
    """Serves mutual TLS and a Unix socket, and denies anonymous requests."""

    def __init__(self, directory: Path, binary: Path) -> None:
        super().__init__(directory, binary=binary)
        (port,) = free_ports(1)
        self.socket_url = f"unix://{directory}/http.sock"
        self.variables = {
            "CONSUL_HTTP_ADDR": f"https://127.0.0.2:{port}",  # Not in the certificate, so the server name matters.
            "CONSUL_TLS_SERVER_NAME": "server.dc1.consul",
            "CONSUL_CACERT": f"{directory}/consul-agent-ca.pem",
            "CONSUL_CLIENT_CERT": f"{directory}/dc1-client-consul-0.pem",
            "CONSUL_CLIENT_KEY": f"{directory}/dc1-client-consul-0-key.pem",
        }
        for command in ("ca create", "cert create -server", "cert create -client"):
            self.run("tls", *command.split())
        settings = {
            "addresses": {"https": "127.0.0.2", "http": self.socket_url},
            "ports": {"https": port},
            "ca_file": self.variables["CONSUL_CACERT"],
            "cert_file": f"{directory}/dc1-server-consul-0.pem",
            "key_file": f"{directory}/dc1-server-consul-0-key.pem",
            "verify_incoming_https": True,
            "acl": {"enabled": True, "default_policy": "deny", "tokens": {"master": ROOT_TOKEN, "agent": ROOT_TOKEN}},
        }
        (directory / "secure.json").write_text(json.dumps(settings), encoding="utf-8")

    @property
    def command(self) -> list[str]:
        return [*super().command, f"-config-file={self.directory}/secure.json"]

    def get(self, path: str) -> object:
        return consul_get(load_access(ConsulSettings(token=ROOT_TOKEN), self.variables), path)

    def run(self, *arguments: str) -> bytes:
        """Run Consul's own command line with the same variables."""
        variables = self.variables | {"CONSUL_HTTP_TOKEN": ROOT_TOKEN, "PATH": os.environ["PATH"]}
        return subprocess.check_output([self.command[0], *arguments], cwd=self.directory, env=variables)

    def create_token(self, path: Path) -> str:
        """Write a new token to `path` and return its accessor id."""
        token = json.loads(self.run("acl", "token", "create", "-policy-name=fleet", "-format=json"))
        path.write_text(token["SecretID"] + "\n", encoding="utf-8")
        return str(token["AccessorID"])


@pytest.fixture(scope="module")
def consul(consul_binary: Path) -> Iterator[SecureConsul]:
    # pytest's own directories can be too long for a socket path.
    with tempfile.TemporaryDirectory() as directory, (agent := SecureConsul(Path(directory), consul_binary)):
        agent.run("acl", "policy", "create", "-name=fleet", f"-rules={POLICY}")
        yield agent


@pytest.fixture
def token_file(consul: SecureConsul, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Set the Consul variables, and return the path that CONSUL_HTTP_TOKEN_FILE names."""
    for name, value in (consul.variables | {"CONSUL_HTTP_TOKEN_FILE": str(tmp_path / "token")}).items():
        monkeypatch.setenv(name, value)
    return tmp_path / "token"


def fetch(address: str, path: str) -> str:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}{path}") as response:
        return str(response.read().decode())


def test_a_token_is_revoked_and_rotated(consul: SecureConsul, tmp_path: Path, token_file: Path) -> None:
    """Both daemons register with the documented policy, report a revoked token, and recover without a restart."""
    accessor = consul.create_token(token_file)
    with Cluster(
        tmp_path,
        masters=1,
        workers=1,
        discovery=DiscoverySettings("consul"),
        change=lambda config: replace(config, placement=PlacementSettings(shards=1, replicas=1)),
    ) as cluster:
        cluster.start()
        cluster.wait_ready()
        addresses = [cluster.config.masters[0].http_address, cluster.client().nodes.list().nodes[0].node.http_address]

        def expect(metric: str, status: str, state: str) -> None:
            wait_until(lambda: all(f"\n{metric} 1.0" in fetch(each, "/metrics") for each in addresses), metric)
            for address in addresses:
                health = json.loads(fetch(address, "/health"))
                assert (health["status"], health["services"]["consul"]) == (status, state)

        expect("coordinator_consul_up", "healthy", "connected")
        consul.run("acl", "token", "delete", f"-id={accessor}")
        expect("coordinator_consul_token_rejected", "degraded", "token rejected")
        assert (
            "token rejected: m1"
            in CliRunner().invoke(cli, ["--config", str(cluster.config_path), "status", "check"]).output
        )
        consul.create_token(token_file)
        expect("coordinator_consul_up", "healthy", "connected")


def test_a_worker_that_returns_on_another_agent_is_listed_once(
    consul: SecureConsul, tmp_path: Path, token_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It crashes and keeps its address. First its earlier agent stays, and then one dies with it."""
    (port,) = free_ports(1)
    monkeypatch.setenv("CLUSTER__WORKERS__W1__HTTP_ADDRESS", f"127.0.0.1:{port}")
    consul.create_token(token_file)
    with (
        ClientAgent(tmp_path / "first", consul, ROOT_TOKEN) as first,
        ClientAgent(tmp_path / "second", consul, ROOT_TOKEN) as second,
        Cluster(
            tmp_path / "cluster",
            masters=1,
            workers=1,
            discovery=DiscoverySettings("consul"),
            change=lambda config: replace(config, placement=PlacementSettings(shards=1, replicas=1)),
        ) as cluster,
    ):
        cluster.start(["m1"])
        cluster.wait_leader()
        service_id = f"w1-{cluster.client().status().cluster_id}"

        def listed(query: str = "") -> list[str]:
            entries: Any = consul.get(f"/v1/health/service/worker-agent{query}")
            return [entry["Node"]["Node"] for entry in entries if entry["Service"]["ID"] == service_id]

        def start_worker(address: str, node: str) -> None:
            monkeypatch.setenv("CONSUL_HTTP_ADDR", address)
            cluster.start(["w1"])
            wait_until(lambda: listed() == listed(query="?passing") == [node], f"w1 is listed only on {node}")

        start_worker(first.address, "first")
        cluster.kill("w1")
        start_worker(second.address, "second")

        def is_expiring() -> bool:
            checks: Any = first.get("/v1/agent/checks")
            return "earlier process" in checks[f"service:{service_id}"]["Output"]

        wait_until(is_expiring, "the first agent's check fails")
        second.kill()
        cluster.kill("w1")
        start_worker(consul.socket_url, consul.id)


async def test_a_planned_rotation_causes_no_error(
    consul: SecureConsul, token_file: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A blocking query outlives the token that it was sent with. Its rejection says nothing about the new token."""
    monkeypatch.setenv("CONSUL_HTTP_ADDR", consul.socket_url)  # TLS connections would close after the event loop.
    old_accessor = consul.create_token(token_file)
    async with health_server() as http_address, discovery_at(consul) as watcher:
        await eventually("the watch has started", lambda: watcher.healthy("worker-agent").known)
        await asyncio.to_thread(consul.create_token, token_file)
        await asyncio.to_thread(consul.run, "acl", "token", "delete", f"-id={old_accessor}")
        async with discovery_at(consul) as registrant:
            await registrant.register(worker(http_address))
            await eventually("the worker is seen", lambda: "w1" in watcher.healthy("worker-agent").ids)
    assert "rejected" not in caplog.text


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_daemon_that_dies_after_a_rotation_becomes_critical(
    consul: SecureConsul, token_file: Path, monkeypatch: pytest.MonkeyPatch, restarts: bool
) -> None:
    """The agent gets the new token, whether the daemon rereads its file or crashes and starts with another."""
    monkeypatch.setenv("CONSUL_HTTP_ADDR", consul.socket_url)  # TLS connections would close after the event loop.
    old_accessor = consul.create_token(token_file)

    async def catalog_shows(status: str) -> bool:
        checks = await asked(consul, "/v1/health/checks/worker-agent")
        return [check["Status"] for check in checks if check["ServiceID"] == "rotated-c1"] == [status]

    async with AsyncExitStack() as stack:
        process, http_address = await stack.enter_async_context(health_process())
        registration = worker(http_address, "rotated")
        discovery = await stack.enter_async_context(discovery_at(consul))
        await discovery.register(registration)
        await eventually("it passes", lambda: catalog_shows("passing"))
        await asyncio.to_thread(consul.run, "acl", "token", "delete", f"-id={old_accessor}")
        await eventually("the token is rejected", lambda: discovery.consul_state == "token rejected")
        if restarts:
            token_file = token_file.with_name("new-token")
            monkeypatch.setenv("CONSUL_HTTP_TOKEN_FILE", str(token_file))
        await asyncio.to_thread(consul.create_token, token_file)
        if restarts:
            discovery = await stack.enter_async_context(discovery_at(consul))
            await discovery.register(registration)
        await eventually("the new token is accepted", lambda: discovery.consul_state == "connected")
        process.kill()
        await eventually("it is critical", lambda: catalog_shows("critical"))


def test_tls_is_verified(consul: SecureConsul, tmp_path: Path) -> None:
    """Each TLS variable is needed, unless its alternative is set."""

    def leader(**changes: str) -> object:
        return consul_get(load_access(ConsulSettings(), consul.variables | changes), "/v1/status/leader")

    for unset in (["CONSUL_CACERT"], ["CONSUL_TLS_SERVER_NAME"], ["CONSUL_CLIENT_CERT", "CONSUL_CLIENT_KEY"]):
        with pytest.raises(LocalError):
            leader(**dict.fromkeys(unset, ""))
    (tmp_path / "ca.pem").symlink_to(consul.variables["CONSUL_CACERT"])
    assert leader(CONSUL_CACERT="", CONSUL_CAPATH=str(tmp_path))
    assert leader(CONSUL_CACERT="", CONSUL_HTTP_SSL_VERIFY="false")
    assert leader(CONSUL_HTTP_ADDR=consul.socket_url)


async def test_a_unix_socket(consul: SecureConsul) -> None:
    """The daemons' client connects to a unix:// address."""
    client = ConsulClient(load_access(ConsulSettings(), {"CONSUL_HTTP_ADDR": consul.socket_url}))
    try:
        assert await client.status.leader()
    finally:
        await client.close()
