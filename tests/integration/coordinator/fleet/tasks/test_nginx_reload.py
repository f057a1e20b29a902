"""nginx keeps its clients' connections. What a reload does to them depends on its version."""

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from coordinator.common.config.addresses import split_address
from coordinator.fleet.tasks.edge.model import Backend
from coordinator.fleet.tasks.edge.render.nginx import NGINX_RELOAD_SETTING
from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S, eventually
from tools.dev.debian_package import NGINX
from tools.dev.environment import ROOT
from tools.dev.proxies import RECENT_NGINX, Proxy

pytestmark = [
    pytest.mark.behaviour,
    pytest.mark.full,
    pytest.mark.timeout(10 * WAIT_S),  # The first run downloads nginx.
]


class Client:
    """One connection. Unlike a library, it never opens another."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self._writer = writer

    async def post(self, path: str = "/v1/tasks/chat") -> bytes:
        self._writer.write(f"POST {path} HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n".encode())
        return await self.reader.readuntil(b"done.")


class Site(AsyncExitStack):
    """nginx in front of a stand-in for a gateway."""

    def __init__(self, proxy: Proxy) -> None:
        super().__init__()
        self.proxy = proxy
        self.has_slow_request = asyncio.Event()
        self.may_answer = asyncio.Event()

    async def handle(self, request: web.BaseRequest) -> web.Response:
        if request.path == "/slow":
            self.has_slow_request.set()
            await self.may_answer.wait()
        return web.Response(text="done.")

    async def connect(self) -> Client:
        reader, writer = await asyncio.open_connection(*split_address(self.proxy.address))
        self.callback(writer.close)
        return Client(reader, writer)

    async def is_serving(self) -> bool:
        with suppress(ConnectionError):
            return b" 200 " in await (await self.connect()).post()
        return False

    async def reload(self) -> None:
        """Return once the old worker has begun to shut down. A connection must keep it from exiting."""
        master = psutil.Process(int(self.proxy.file.with_name("pid").read_text()))
        (worker,) = master.children()
        master.send_signal(signal.SIGHUP)
        await eventually("the old worker shuts down", lambda: "shutting down" in " ".join(worker.cmdline()))


@asynccontextmanager
async def serving(proxy: Proxy) -> AsyncIterator[Site]:
    async with Site(proxy) as site, RawTestServer(site.handle) as gateway:
        with proxy.running_for([Backend("w1", f"127.0.0.1:{gateway.port}", weight=5)]):
            await eventually("nginx is ready", site.is_serving)
            yield site


async def test_a_reload_of_debians_nginx_closes_only_idle_connections(tmp_path: Path) -> None:
    async with serving(Proxy(require_program(NGINX), tmp_path / "cluster.toml")) as site:
        idle = await site.connect()
        for _ in range(3):
            assert b"Connection: keep-alive" in await idle.post()
        busy = await site.connect()
        slow = asyncio.create_task(busy.post("/slow"))
        await site.has_slow_request.wait()

        await site.reload()
        assert await idle.reader.read() == b""
        site.may_answer.set()
        assert b" 200 " in await slow
        assert await site.is_serving()


async def test_a_recent_nginx_answers_one_more_request_after_a_reload(tmp_path: Path) -> None:
    """The response tells the client to connect again. The setting is the one that Compose and the guide have."""
    assert NGINX_RELOAD_SETTING in (ROOT / "tools/deploy/compose/nginx.conf").read_text()
    assert NGINX_RELOAD_SETTING in (ROOT / "tools/docs/deploy/proxy.md").read_text()
    proxy = Proxy(require_program(RECENT_NGINX), tmp_path / "cluster.toml", nginx_settings=NGINX_RELOAD_SETTING)
    async with serving(proxy) as site:
        clients = [await site.connect() for _ in range(10)]
        for client in clients:
            assert b"Connection: keep-alive" in await client.post()

        await site.reload()
        for client in clients:
            response = await client.post()
            assert b" 200 " in response
            assert b"Connection: close" in response
        assert await site.is_serving()
