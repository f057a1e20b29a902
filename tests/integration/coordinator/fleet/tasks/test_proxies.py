"""Real nginx, HAProxy and Traefik in front of a real cluster."""

import asyncio
import ssl
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from itertools import product
from pathlib import Path
from uuid import uuid4

import aiohttp
import pytest

from coordinator.cli.drain import DrainMonitor
from coordinator.common.tls.certificates import Role, leaf_files
from coordinator.fleet.tasks.edge.render.nginx import NGINX_RELOAD_SETTING
from coordinator.local.local_cluster import LocalCluster
from tests.support.gateway import gateway_address, gateway_cluster
from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S, eventually, wait_until
from tools.dev.debian_package import HAPROXY
from tools.dev.proxies import RECENT_NGINX, TRAEFIK, Proxy

pytestmark = [
    pytest.mark.behaviour,
    pytest.mark.full,
    pytest.mark.timeout(10 * WAIT_S),  # The first run downloads the proxies.
]

CRITICAL = {"X-Critical": "true"}
PRIORITIES = ("P2", "P2", "P2", "P0")
"""The class of each of a proxy's users. Those of P0 ask for a critical entrance."""


@pytest.fixture(scope="module")
def executables() -> list[Path]:
    """With an older nginx, a reload can fail a request. See test_nginx_reload.py."""
    return [require_program(package) for package in (RECENT_NGINX, HAPROXY, TRAEFIK)]


class Traffic:
    """Users that chat through proxies, reuse connections and never retry. Each always has a request in flight."""

    def __init__(self, http: aiohttp.ClientSession, scheme: str) -> None:
        self._http = http
        self._scheme = scheme
        self.served: Counter[tuple[str, str]] = Counter()
        """Responses by proxy and gateway."""

    async def check_streaming(self, proxy: Proxy) -> None:
        """Wait for the proxy, and check that it passes on an event while the task is still running."""
        url = f"{self._scheme}://{proxy.address}"

        async def is_ready() -> bool:
            try:
                async with self._http.get(f"{url}/health") as response:
                    return response.ok
            except aiohttp.ClientConnectionError:
                return False

        await eventually(f"{proxy.name} is ready", is_ready)
        async with self._http.post(f"{url}/v1/tasks/sleep", json={"seconds": 600}) as response:
            url += response.headers["Location"]
        async with self._http.get(f"{url}/events") as events:
            assert b"output" in await events.content.readuntil(b'"sleeping"')
            async with self._http.post(f"{url}/cancel"):
                assert b'"state": "cancelled"' in await events.read()

    async def check_entrance(self, proxy: Proxy) -> None:
        """Wait until the header leads to an entrance. Only its refusal of another class tells it from a gateway."""

        async def is_refused() -> bool:
            url = f"{self._scheme}://{proxy.address}/v1/tasks/chat?priority=P2"
            async with self._http.post(url, json={"message": "hi"}, headers=CRITICAL) as response:
                return response.status == 400 and "critical entrance" in await response.text()

        await eventually(f"{proxy.name} reaches an entrance", is_refused)

    @asynccontextmanager
    async def through(self, proxies: list[Proxy]) -> AsyncIterator[None]:
        """Send requests during the block, and wait for the last responses after it."""
        stop = asyncio.Event()
        async with asyncio.TaskGroup() as users:
            for proxy, priority in product(proxies, PRIORITIES):
                users.create_task(self._chat(proxy, priority, stop))
            yield
            stop.set()

    async def reaches(self, proxies: list[Proxy], *worker_ids: str) -> None:
        """Wait until each proxy has sent several more requests to each of the workers."""
        wanted = self.served + Counter({(proxy.name, worker): 3 for proxy in proxies for worker in worker_ids})
        await eventually(f"traffic reaches {worker_ids}", lambda: self.served >= wanted)

    async def _chat(self, proxy: Proxy, priority: str, stop: asyncio.Event) -> None:
        url = f"{self._scheme}://{proxy.address}/v1/tasks/chat?wait_s=45&user={uuid4()}&priority={priority}"
        headers = CRITICAL if priority == "P0" else {}
        sent = 0
        while not stop.is_set():
            sent += 1
            async with self._http.post(url, json={"message": "slowly"}, headers=headers) as response:
                assert response.status == 200, (proxy.name, await response.text())
                assert (await response.json())["result"] == sent, (proxy.name, await response.text())
                self.served[proxy.name, response.headers["X-Instance-Id"]] += 1


async def wait_removed(cluster: LocalCluster, proxies: list[Proxy], address: str) -> None:
    await eventually(f"{address} is removed", lambda: all(address not in proxy.file.read_text() for proxy in proxies))
    cluster.raise_if_dead()


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_no_request_fails_while_instances_leave(tmp_path: Path, executables: list[Path], scheme: str) -> None:
    """Every request succeeds and applies once, through a drain, a restart without a drain, and a crash."""
    worker = {"gateway_tls": scheme == "https", "stop_grace_s": 30.0}
    with gateway_cluster(tmp_path, worker, worker, {**worker, "stateless": True}) as cluster, ExitStack() as stack:
        client = cluster.client()
        site, pem = leaf_files(cluster.certificates, Role.MASTER, "m1"), tmp_path / "site.pem"
        pem.write_bytes(site.certificate.read_bytes() + site.key.read_bytes())
        trust = ssl.create_default_context(cafile=site.ca)
        trust.check_hostname = False
        proxies = [Proxy(each, cluster.config_path, nginx_settings=NGINX_RELOAD_SETTING) for each in executables]
        for proxy in proxies:
            stack.enter_context(proxy.running(*(["--certificate", str(pem)] if scheme == "https" else [])))
        headers = {"Authorization": f"Bearer {client.tokens.create('web', allow_no_user=True)}"}
        # Not localhost, which the gateways' certificates name: HAProxy 3.3 would check them against this by default.
        headers["Host"] = "agents.example.com"
        async with aiohttp.ClientSession(headers=headers, connector=aiohttp.TCPConnector(ssl=trust)) as http:
            traffic = Traffic(http, scheme)
            await asyncio.gather(*map(traffic.check_streaming, proxies))
            await asyncio.gather(*map(traffic.check_entrance, proxies))

            async with traffic.through(proxies):
                await traffic.reaches(proxies, "w1", "w2", "w3")
                address = gateway_address(cluster, "w2")
                await asyncio.to_thread(client.nodes.drain, "w2")
                await wait_removed(cluster, proxies, address)
                drain = DrainMonitor(client, "w2")
                await asyncio.to_thread(wait_until, lambda: drain.left() is None, "w2 is drained")
                assert await asyncio.to_thread(cluster.stop, ["w2"]) == []
                await asyncio.to_thread(cluster.restart, "w3")
                await traffic.reaches(proxies, "w1", "w3")

            retrying = [proxy for proxy in proxies if proxy.name != "traefik"]
            async with traffic.through(retrying):
                await traffic.reaches(retrying, "w1", "w3")
                cluster.kill("w3")
                await traffic.reaches(retrying, "w1")
