"""The Consul backend against a fake Consul server."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from aiohttp import web

from coordinator.common.config.settings import ConsulSettings
from coordinator.common.discovery import HealthySet
from coordinator.common.discovery.consul import ConsulDiscovery
from coordinator.common.discovery.consul_access import load_access
from coordinator.common.discovery.consul_client import ConsulClient
from tests.support.waiting import WAIT_S

META = {"cluster": "test", "cluster_id": "c1", "id": "w1", "grpc_address": "w1.example:7301"}
ENTRY = {
    "Node": {"Node": "consul"},
    "Service": {"ID": "w1-c1", "Meta": META, "Tags": []},
    "Checks": [{"Status": "passing"}],
}


class FakeConsul:
    """Reports one healthy worker until the token is revoked."""

    def __init__(self) -> None:
        self.is_revoked = False
        self._answered: asyncio.Queue[int] = asyncio.Queue()

    async def answer(self, request: web.Request) -> web.Response:
        """Answer any request."""
        if request.path == "/v1/health/service/worker-agent":
            self._answered.put_nowait(403 if self.is_revoked else 200)
        if self.is_revoked:
            return web.Response(status=403, text="ACL not found")
        is_about_health = request.path.startswith("/v1/health")
        return web.json_response([ENTRY] if is_about_health else {}, headers={"X-Consul-Index": "7"})

    async def was_heard(self, status: int) -> None:
        """Wait until the client has processed a health response with this status, as shown by its next request."""
        for _ in range(2):
            while await self._answered.get() != status:
                pass


@asynccontextmanager
async def asked(consul: FakeConsul) -> AsyncIterator[ConsulDiscovery]:
    """Yield a discovery backend that has started polling."""
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", consul.answer)
    runner = web.AppRunner(application, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    discovery = ConsulDiscovery(ConsulSettings(address=f"127.0.0.1:{runner.addresses[0][1]}"), (), "test")
    discovery.set_cluster_id("c1")
    try:
        await discovery.start()
        discovery.healthy("worker-agent")
        async with asyncio.timeout(WAIT_S):
            await consul.was_heard(200)
            yield discovery
    finally:
        await discovery.stop()
        await runner.cleanup()


async def test_revoked_token_makes_health_unknown() -> None:
    """While Consul denies the health query, its last answer is discarded and the reason is reported."""
    consul = FakeConsul()
    async with asked(consul) as discovery:
        assert discovery.healthy("worker-agent") == HealthySet(known=True, ids=frozenset({"w1"}))
        consul.is_revoked = True
        await consul.was_heard(403)
        assert discovery.healthy("worker-agent") == HealthySet(known=False, refusal="ACL not found")


def test_an_empty_variable_is_no_token(monkeypatch: pytest.MonkeyPatch) -> None:
    """Containers often set CONSUL_HTTP_TOKEN to an empty string; the configured token then applies."""
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", "")

    async def token() -> str | None:
        client = ConsulClient(load_access(ConsulSettings(token="secret"), os.environ))
        await client.close()
        return client.token

    assert asyncio.run(token()) == "secret"
