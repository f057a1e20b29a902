"""Helpers for tests with a real Consul: agents, health servers and polling."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from aiohttp import web

from coordinator.common.config.settings import ConsulSettings, MasterSettings
from coordinator.common.discovery.consul import ConsulDiscovery
from coordinator.common.discovery.consul_access import ConsulAccess
from coordinator.common.discovery.interface import Registration
from coordinator.local.consul_agent import ConsulAgent, consul_get, consul_put

MASTERS = (
    MasterSettings("m1", "127.0.0.1:7101", "127.0.0.1:7151", "127.0.0.1:7201"),
    MasterSettings("m2", "127.0.0.1:7102", "127.0.0.1:7152", "127.0.0.1:7202"),
    MasterSettings("m3", "127.0.0.1:7103", "127.0.0.1:7153", "127.0.0.1:7203"),
)
HEALTH_PROGRAM = """
import http.server, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.path == "/health" else 404)
        self.end_headers()
server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
print(server.server_port, flush=True)
server.serve_forever()
"""


class ClientAgent(ConsulAgent):
    """A second node in a server's datacenter, named after its directory. With a token, it enforces ACLs."""

    def __init__(self, directory: Path, server: ConsulAgent, token: str = "") -> None:
        super().__init__(directory, binary=Path(server.command[0]))
        self._token = token
        settings: dict[str, object] = {
            "node_name": directory.name,
            "retry_join": [f"127.0.0.1:{server._ports['serf_lan']}"],
        }
        if token:
            settings["acl"] = {"enabled": True, "default_policy": "deny", "tokens": {"agent": token}}
        directory.mkdir()
        (directory / "client.json").write_text(json.dumps(settings), encoding="utf-8")

    @property
    def command(self) -> list[str]:
        return [str(self._binary), "agent", f"-config-file={self.config}", f"-config-file={self.directory}/client.json"]

    def get(self, path: str) -> object:
        return consul_get(ConsulAccess(self.address, token=self._token), path)


@contextlib.asynccontextmanager
async def health_server() -> AsyncIterator[str]:
    """Run an in-process server that returns 200 at /health. Yield its host:port."""

    async def answer(request: web.Request) -> web.Response:
        return web.json_response({"status": "healthy"})

    application = web.Application()
    application.router.add_get("/health", answer)
    runner = web.AppRunner(application, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield f"127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


@contextlib.asynccontextmanager
async def health_process() -> AsyncIterator[tuple[asyncio.subprocess.Process, str]]:
    """Run a health server in a separate process that can be killed. Yield the process and its host:port."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        HEALTH_PROGRAM,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.DEVNULL,
    )
    try:
        assert process.stdout is not None
        port = int(await process.stdout.readline())
        yield process, f"127.0.0.1:{port}"
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


@contextlib.asynccontextmanager
async def discovery_at(agent: ConsulAgent, cluster_id: str = "c1") -> AsyncIterator[ConsulDiscovery]:
    """Run a discovery backend that uses this agent, for a cluster named "test"."""
    settings = ConsulSettings(address=agent.address, check_interval_s=1.0)
    discovery = ConsulDiscovery(settings, MASTERS, "test")
    discovery.set_cluster_id(cluster_id)
    await discovery.start()
    try:
        yield discovery
    finally:
        await discovery.stop()


def worker(http_address: str, worker_id: str = "w1") -> Registration:
    """Build a worker's registration."""
    return Registration(
        service="worker-agent",
        id=worker_id,
        grpc_address="127.0.0.1:7301",
        http_address=http_address,
        tags=("zone-a",),
        meta=(("version", "1.2.3"), ("weight", "2.0"), ("zone", "a")),
    )


def master(master_id: str, http_address: str, role: str) -> Registration:
    """Build a master's registration, with ports that differ from the configured ones."""
    return Registration("coordinator", master_id, f"127.0.0.1:81{master_id[1:]:0>2}", http_address, tags=(role,))


async def asked(agent: ConsulAgent, path: str) -> Any:
    """Query the agent's API without blocking the event loop."""
    return await asyncio.to_thread(agent.get, path)


def set_maintenance(agent: ConsulAgent, *, is_on: bool, service_id: str = "") -> None:
    """Switch the maintenance mode of a service, or else of the agent's node."""
    subject = f"service/maintenance/{service_id}" if service_id else "maintenance"
    consul_put(ConsulAccess(agent.address), f"/v1/agent/{subject}?enable={is_on}")
