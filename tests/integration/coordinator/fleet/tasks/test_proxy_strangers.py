"""HAProxy limits what an address sends without authenticating, and still serves the honest users at that address."""

import asyncio
import socket
import stat
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path

import aiohttp
import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from coordinator.common.runtime.open_files import raise_open_file_limit
from coordinator.fleet.tasks.edge.model import ANONYMOUS_HEADER, INSTANCE_HEADER, USER_HEADER, Backend
from coordinator.fleet.tasks.edge.render.common import USER_REQUESTS_MAX
from coordinator.fleet.tasks.edge.render.haproxy import (
    QUEUED_PER_S,
    STRANGERS_MAX,
    STRANGERS_PERIOD_S,
    WAITING_CONNECTIONS_MAX,
)
from coordinator.local.ports import free_ports
from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S, eventually
from tools.dev.debian_package import HAPROXY
from tools.dev.proxies import Proxy

pytestmark = [pytest.mark.full, pytest.mark.cpu_bound, pytest.mark.timeout(10 * WAIT_S)]

CONNECTIONS_MAX = WAITING_CONNECTIONS_MAX + 500
OFFICE = "127.0.0.2"
ELSEWHERE = "127.0.0.3"
FLOOD_REQUESTS = 8 * STRANGERS_MAX
STALLS = {
    "silent": b"",
    "in the head": b"POST /v1/tasks/chat HTTP/1.1\r\nHost: a\r\n",
    "in the body": b"POST /v1/tasks/chat HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n{",
    "with HTTP/2": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
}


class Site:
    """HAProxy before a stand-in gateway, which marks its responses as a real one does."""

    def __init__(self, directory: Path, host: str) -> None:
        (self.port,) = free_ports(1)
        self.proxy = Proxy(
            require_program(HAPROXY),
            directory / "cluster.toml",
            address=f"{host}:{self.port}",
            connections_max=CONNECTIONS_MAX,
        )
        self.arrivals: Counter[str] = Counter()
        """By token."""
        self.expired: set[str] = set()
        self.may_answer = asyncio.Event()

    async def handle(self, request: web.BaseRequest) -> web.Response:
        token = request.headers.get("Authorization", "")
        self.arrivals[token] += 1
        anonymous = {INSTANCE_HEADER: "w1", ANONYMOUS_HEADER: "true"}
        if request.path == "/health":
            return web.Response(headers=anonymous)
        if request.path == "/malformed":
            return web.Response(status=400)
        if not token.startswith("valid") or token in self.expired:
            return web.Response(status=401, headers=anonymous)
        if request.path == "/slow":
            await self.may_answer.wait()
        user = {USER_HEADER: token.split()[2]} if token.startswith("valid user ") else {}
        return web.Response(headers={INSTANCE_HEADER: "w1", **user}, body=await request.read())

    async def ask(self, source: str, token: str, *, path: str = "/v1/tasks/chat", forwarded_for: str = "") -> int:
        """Send a request on a new connection, and return its status."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, local_addr=(source, 0))
        forwarded = f"X-Forwarded-For: {forwarded_for}\r\n" if forwarded_for else ""
        head = f"POST {path} HTTP/1.1\r\nHost: a\r\nAuthorization: {token}\r\n{forwarded}Content-Length: 2\r\n\r\n"
        try:
            writer.write(head.encode() + b"{}")
            return int((await reader.readuntil(b"\r\n\r\n")).split()[1])
        finally:
            writer.transport.abort()

    def stall(self, source: str, data: bytes, stack: ExitStack) -> None:
        """Open more connections than HAProxy takes, and send only the beginning of a request on each."""
        for _ in range(CONNECTIONS_MAX + 100):
            connection = stack.enter_context(socket.socket())
            connection.bind((source, 0))
            with suppress(ConnectionError):
                connection.connect(("127.0.0.1", self.port))
                connection.sendall(data)

    async def is_serving(self) -> bool:
        with suppress(aiohttp.ClientConnectionError):
            async with aiohttp.request("GET", f"http://127.0.0.1:{self.port}/health") as response:
                return response.ok
        return False


@asynccontextmanager
async def running_site(
    directory: Path, *, host: str = "127.0.0.1", trusted: tuple[str, ...] = ()
) -> AsyncIterator[Site]:
    raise_open_file_limit()
    site = Site(directory, host)
    async with RawTestServer(site.handle) as gateway:
        with site.proxy.running_for([Backend("w1", f"127.0.0.1:{gateway.port}", weight=1)], trusted_proxies=trusted):
            await eventually("HAProxy serves", site.is_serving)
            yield site


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    async with running_site(tmp_path) as running:
        yield running


def allowed_strangers(started_s: float) -> float:
    """Return how many requests of one address may have reached the gateway. HAProxy's rates have a period of slack."""
    elapsed_s = time.monotonic() - started_s
    return STRANGERS_MAX * (1 + elapsed_s / STRANGERS_PERIOD_S) + QUEUED_PER_S * (1 + elapsed_s)


@pytest.mark.parametrize("stall", STALLS)
async def test_stalled_connections_lock_nobody_out(site: Site, stall: str) -> None:
    with ExitStack() as stack:
        await asyncio.to_thread(site.stall, OFFICE, STALLS[stall], stack)
        # HAProxy would also serve it after 30 s, when the stalled connections time out.
        assert await asyncio.wait_for(site.ask(ELSEWHERE, "valid"), 20) == 200


async def test_a_socket_for_both_versions_of_ip_tells_ipv4_addresses_apart(tmp_path: Path) -> None:
    async with running_site(tmp_path, host="[::]") as site:
        with ExitStack() as stack:
            await asyncio.to_thread(site.stall, OFFICE, b"", stack)
            assert await asyncio.wait_for(site.ask(ELSEWHERE, "valid"), 20) == 200


async def test_a_backend_may_have_more_open_requests_than_an_address_may_stall(site: Site) -> None:
    assert await site.ask(OFFICE, "valid") == 200
    requests: list[asyncio.Task[int]] = []
    while len(requests) <= WAITING_CONNECTIONS_MAX:
        requests.extend(asyncio.create_task(site.ask(OFFICE, "valid", path="/slow")) for _ in range(100))
        await eventually("all are open", lambda: site.arrivals["valid"] == 1 + len(requests))
    site.may_answer.set()
    assert set(await asyncio.gather(*requests)) == {200}


async def test_a_user_has_only_so_many_open_requests_with_all_their_tokens(site: Site) -> None:
    first, second, neighbour = "valid user 7 first", "valid user 7 second", "valid user 8"
    for token in (first, second, neighbour):
        assert await site.ask(OFFICE, token) == 200
    requests = [asyncio.create_task(site.ask(OFFICE, first, path="/slow")) for _ in range(USER_REQUESTS_MAX)]
    await eventually("all are open", lambda: site.arrivals[first] == 1 + len(requests))

    assert await site.ask(OFFICE, second) == 429
    assert site.arrivals[second] == 1
    assert await site.ask(OFFICE, neighbour) == 200

    site.may_answer.set()
    assert set(await asyncio.gather(*requests)) == {200}
    assert await site.ask(OFFICE, second) == 200


@pytest.mark.parametrize(
    ("token", "path", "status"),
    [
        ("junk", "/v1/tasks/chat", 401),
        ("junk", "/health", 200),
        ("junk", "/malformed", 400),
        ("valid once", "/v1/tasks/chat", 401),
        ("valid user 7", "/v1/tasks/chat", 401),
        ("junk\r\nAuthorization: valid ann", "/v1/tasks/chat", 401),
    ],
)
async def test_a_flood_is_slowed_and_its_neighbours_are_served(site: Site, token: str, path: str, status: int) -> None:
    """No response but an authenticated one makes a token known, and one that has expired is no longer known."""
    for each in ("valid ann", "valid once", "valid user 7"):
        assert await site.ask(OFFICE, each) == 200
    site.expired = {"valid once", "valid user 7"}
    assert await site.ask(OFFICE, token, path=path) == status

    started_s = time.monotonic()
    arrived = site.arrivals.total()
    flood = asyncio.gather(*(site.ask(OFFICE, token, path=path) for _ in range(FLOOD_REQUESTS)))
    await eventually("the flood is queued", lambda: site.arrivals.total() - arrived > STRANGERS_MAX + 10)
    newcomer = asyncio.create_task(site.ask(OFFICE, "valid bob"))
    assert await site.ask(OFFICE, "valid ann") == 200
    assert await site.ask(ELSEWHERE, "valid carol") == 200
    assert not flood.done()

    assert set(await flood) == {status}
    assert FLOOD_REQUESTS <= allowed_strangers(started_s)
    assert await newcomer == 200


async def test_tokens_that_authenticate_use_up_no_allowance(site: Site) -> None:
    """A backend may make a new user token for each request. A flood from elsewhere keeps the queue long meanwhile."""
    flood = asyncio.gather(*(site.ask(ELSEWHERE, "junk") for _ in range(3 * FLOOD_REQUESTS)))
    await eventually("the flood is queued", lambda: site.arrivals["junk"] > STRANGERS_MAX + 10)
    for batch in range(20):
        statuses = await asyncio.gather(
            *(site.ask(OFFICE, f"valid {batch} {each}") for each in range(STRANGERS_MAX // 2))
        )
        assert set(statuses) == {200}
    assert not flood.done()
    flood.cancel()
    await asyncio.gather(flood, return_exceptions=True)


async def test_five_hundred_browsers_at_one_address_are_refused_nothing(site: Site) -> None:
    """Each loads a page on six connections and keeps them. One of the users has an expired token, and keeps trying."""
    url = f"http://127.0.0.1:{site.port}"

    async def fetch(browser: aiohttp.ClientSession, path: str, headers: dict[str, str]) -> int:
        async with browser.get(url + path, headers=headers) as response:
            return response.status

    async def visit(browser: aiohttp.ClientSession, user: int) -> list[int]:
        page = await asyncio.gather(*(fetch(browser, "/health", {}) for _ in range(6)))
        return [*page, await fetch(browser, "/v1/threads/main", {"Authorization": f"valid {user}"})]

    async def insist() -> None:
        while True:
            assert await site.ask("127.0.0.1", "expired") == 401

    insisting = asyncio.create_task(insist())
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=WAIT_S)) as browser:
        visits = await asyncio.gather(*(visit(browser, user) for user in range(500)))
    assert {status for statuses in visits for status in statuses} == {200}
    assert insisting.cancel()


@pytest.mark.parametrize(
    ("source", "forwarded_for"),
    [(OFFICE, "10.0.0.{}, 192.0.2.1"), (OFFICE, "2001:db8:1:{}::1"), (ELSEWHERE, "192.0.2.{}")],
    ids=["forged", "one IPv6 site", "not from the load balancer"],
)
async def test_a_flood_through_a_load_balancer_counts_against_its_sender(
    tmp_path: Path, source: str, forwarded_for: str
) -> None:
    async with running_site(tmp_path, trusted=(f"{OFFICE}/32",)) as site:
        started_s = time.monotonic()
        senders = [forwarded_for.format(number % 250) for number in range(FLOOD_REQUESTS)]
        flood = asyncio.gather(*(site.ask(source, "junk", forwarded_for=each) for each in senders))
        await eventually("the flood is queued", lambda: site.arrivals["junk"] > STRANGERS_MAX + 10)
        for other in ("192.0.2.251", "2001:db8:2::1", ""):
            assert await site.ask(OFFICE, f"valid {other}", forwarded_for=other) == 200
        assert not flood.done()
        await flood
        assert FLOOD_REQUESTS <= allowed_strangers(started_s)


async def test_no_other_account_can_use_or_take_a_socket(site: Site) -> None:
    """An abstract socket has no permissions."""
    master = psutil.Process(int(site.proxy.file.with_name("pid").read_text()))
    (worker,) = master.children()
    names = {each.laddr for each in worker.net_connections("unix") if each.laddr}
    assert names
    assert not [name for name in names if str(name).startswith("@")]
    files = [each for each in site.proxy.file.parent.iterdir() if each.is_socket()]
    assert len(files) == len(names)
    assert {stat.S_IMODE(each.stat().st_mode) for each in files} == {0o600}
