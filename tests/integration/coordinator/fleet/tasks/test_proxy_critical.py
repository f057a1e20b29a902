"""Real proxies send critical requests to the entrances, and to the ordinary gateways if those fail."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import NamedTuple

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from yarl import URL

from coordinator.common.config.addresses import split_address
from coordinator.fleet.tasks.edge.model import CRITICAL_HEADER, Backend
from coordinator.fleet.tasks.edge.render.common import USER_REQUESTS_MAX
from coordinator.fleet.tasks.edge.render.haproxy import STRANGERS_MAX
from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S, eventually
from tools.dev.debian_package import HAPROXY, NGINX
from tools.dev.proxies import TRAEFIK, Proxy

pytestmark = [pytest.mark.full, pytest.mark.timeout(10 * WAIT_S)]  # The first run downloads the proxies.

PACKAGES = {"haproxy": HAPROXY, "nginx": NGINX, "traefik": TRAEFIK}
CRITICAL = {CRITICAL_HEADER: "true"}
TURN = "/v1/tasks/chat?priority=P0&user=a%2Fb"
BODY = b"x" * 100_000
"""nginx keeps it in a file, and HAProxy can still repeat it."""


@pytest.fixture(params=PACKAGES)
def proxy(request: pytest.FixtureRequest, tmp_path: Path) -> Proxy:
    return Proxy(require_program(PACKAGES[request.param]), tmp_path / "cluster.toml", connections_max=2_000)


def only(*names: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("proxy", names, indirect=True)


class Received(NamedTuple):
    method: str
    url: str
    key: str
    body: bytes


class Port:
    """A stand-in for a gateway or an entrance, which answers with its name."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.received: list[Received] = []
        self.is_healthy = True
        self.failed_checks = 0
        self.crashes = False
        self.may_answer = asyncio.Event()
        self.may_answer.set()

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        assert request.transport is not None
        if request.path == "/health":
            self.failed_checks += not self.is_healthy
            return web.Response(status=200 if self.is_healthy else 503)
        if "Upgrade" in request.headers:
            websocket = web.WebSocketResponse()
            await websocket.prepare(request)
            await websocket.send_str(self.name)
            await websocket.receive()
            return websocket
        key = request.headers.get("Idempotency-Key", "")
        self.received.append(Received(request.method, request.raw_path, key, await request.read()))
        if self.crashes:
            request.transport.abort()
        await self.may_answer.wait()
        return web.Response(text=self.name)


class Site:
    """A proxy's caller, which never retries."""

    def __init__(self, proxy: Proxy, http: aiohttp.ClientSession) -> None:
        self._url = f"http://{proxy.address}"
        self._http = http

    async def post(self, path: str = TURN, headers: dict[str, str] = CRITICAL, body: bytes = BODY) -> str:
        """Return the name of the port that has answered, or else the status."""
        async with self._http.post(URL(self._url + path, encoded=True), data=body, headers=headers) as response:
            return await response.text() if response.ok else str(response.status)

    async def post_many(self, count: int) -> set[str]:
        return set(await asyncio.gather(*(self.post(body=b"{}") for _ in range(count))))

    async def call(self) -> str:
        async with self._http.ws_connect(f"{self._url}/channels/phone/relay") as websocket:
            return await websocket.receive_str()


@asynccontextmanager
async def serving(
    proxy: Proxy, gateway: Port, *entrances: Port, blocked: Iterable[Backend] = ()
) -> AsyncIterator[Site]:
    """Yield as soon as the proxy listens, so that the first requests precede its health checks."""

    async def is_listening() -> bool:
        try:
            _, writer = await asyncio.open_connection(*split_address(proxy.address))
        except ConnectionError:
            return False
        writer.close()
        return True

    async with AsyncExitStack() as stack:
        backends = []
        for port in (gateway, *entrances):
            server = await stack.enter_async_context(RawTestServer(port.handle))
            stack.callback(port.may_answer.set)
            backends.append(Backend(port.name, f"127.0.0.1:{server.port}", weight=5))
        stack.enter_context(proxy.running_for(backends[:1], entrances=[*backends[1:], *blocked]))
        http = await stack.enter_async_context(aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)))
        site = Site(proxy, http)

        async def has_routes() -> bool:
            return await site.post("/health", {}, b"") != "404"  # Traefik listens before it has read its file.

        await eventually(f"{proxy.name} listens", is_listening)
        await eventually(f"{proxy.name} has its routes", has_routes)
        yield site


@contextmanager
def blocked_entrances(*, drops_packets: bool) -> Iterator[list[Backend]]:
    """Yield more entrances than a proxy has retries. The kernel refuses their connections, or ignores them."""
    with ExitStack() as stack:
        entrances = []
        for number in range(4):
            port = stack.enter_context(socket.socket())
            port.bind(("127.0.0.1", 0))
            if drops_packets:
                port.listen(0)
                stack.enter_context(socket.create_connection(port.getsockname()))  # This fills the backlog.
            entrances.append(Backend(f"w{number}", f"127.0.0.1:{port.getsockname()[1]}", weight=5))
        yield entrances


async def test_only_critical_requests_reach_an_entrance(proxy: Proxy) -> None:
    """They are those with the header, and phone calls. They arrive unchanged."""
    entrance = Port("entrance")
    async with serving(proxy, Port("gateway"), entrance) as site:
        assert await site.post() == "entrance"
        assert entrance.received[0]._replace(key="") == Received("POST", TURN, "", BODY)
        assert await site.post("/orders", {CRITICAL_HEADER.lower(): "True"}) == "entrance"
        assert await site.post("/channels/phone?turn=1", {}) == "entrance"
        assert await site.call() == "entrance"

        assert await site.post(TURN, {}) == "gateway"
        assert await site.post(TURN, {CRITICAL_HEADER: "false"}) == "gateway"
        for path in ("/channels/sms", "/channels/phones", "/channels/phone/other", "/old/channels/phone"):
            assert await site.post(path, {}) == "gateway"


async def test_without_an_entrance_the_gateways_take_them(proxy: Proxy) -> None:
    async with serving(proxy, Port("gateway")) as site:
        assert await site.post() == "gateway"
        assert await site.call() == "gateway"


@pytest.mark.parametrize("drops_packets", [False, True], ids=["rejects", "drops"])
async def test_a_firewall_before_the_entrances_fails_no_request(proxy: Proxy, drops_packets: bool) -> None:
    """That holds before the proxy has noticed, and afterwards."""
    gateway = Port("gateway")
    with blocked_entrances(drops_packets=drops_packets) as blocked:
        async with serving(proxy, gateway, blocked=blocked) as site:
            for _ in range(2):
                answers = await asyncio.gather(site.post(), site.post("/channels/phone", {}), site.call())
                assert set(answers) == {"gateway"}
    assert [each.body for each in gateway.received] == 4 * [BODY]


@only("haproxy", "traefik")
async def test_the_healthy_entrances_share_the_requests(proxy: Proxy) -> None:
    """They do so even while every gateway fails its checks, as it may under overload."""
    gateway = Port("gateway")
    entrances = [Port(name) for name in ("first", "second", "third")]
    async with serving(proxy, gateway, *entrances) as site:
        assert await site.post_many(60) == {"first", "second", "third"}
        gateway.is_healthy = False
        entrances[2].is_healthy = False
        await eventually("both fail their checks", lambda: min(gateway.failed_checks, entrances[2].failed_checks) >= 3)
        assert await site.post_many(40) == {"first", "second"}


@only("haproxy", "nginx")
@pytest.mark.parametrize("path", [TURN, "/channels/phone"])
async def test_a_request_is_repeated_with_its_key_after_a_crash(proxy: Proxy, path: str) -> None:
    gateway = Port("gateway")
    entrance = Port("entrance")
    entrance.crashes = True
    async with serving(proxy, gateway, entrance) as site:
        assert await site.post(path) == "gateway"
    assert gateway.received == entrance.received
    assert gateway.received[0].key


@only("haproxy")
async def test_a_turn_is_repeated_if_its_entrance_is_silent(proxy: Proxy) -> None:
    """The entrance still passes its checks, as it does if only one of a machine's workers is frozen."""
    gateway = Port("gateway")
    entrance = Port("entrance")
    entrance.may_answer.clear()
    async with serving(proxy, gateway, entrance) as site:
        assert await site.post() == "gateway"
    assert gateway.received == entrance.received


@only("haproxy")
async def test_a_critical_request_that_has_queued_as_a_stranger_s_reaches_an_entrance(proxy: Proxy) -> None:
    async with serving(proxy, Port("gateway"), Port("entrance")) as site:
        assert await site.post_many(2 * STRANGERS_MAX) == {"entrance"}


@only("nginx")
async def test_critical_requests_count_towards_a_user_s_limit(proxy: Proxy) -> None:
    """nginx applies that limit in each location, and these requests pass through another."""
    entrance = Port("entrance")
    entrance.may_answer.clear()
    headers = {**CRITICAL, "Authorization": f"Bearer ann.{43 * 's'}"}
    async with serving(proxy, Port("gateway"), entrance) as site, asyncio.TaskGroup() as group:
        for _ in range(USER_REQUESTS_MAX):
            group.create_task(site.post(TURN, headers, b"{}"))
        await eventually("all are open", lambda: len(entrance.received) == USER_REQUESTS_MAX)
        assert await site.post(TURN, headers, b"{}") == "429"
        entrance.may_answer.set()
