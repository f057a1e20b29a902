"""A web page in `ctx.browser` may not reach private addresses or local files. Uses real Chromium."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from playwright.async_api import Error, Route

from coordinator.common.config.sdk import BrowserSettings
from coordinator.local.ports import free_ports
from tests.integration.worker_agent.sdk.browser.test_browser import main_process, running_pool
from worker_agent import UrlRefused
from worker_agent.common.sandbox import network
from worker_agent.runtime.browser.pool import BrowserPool

pytestmark = pytest.mark.full

ATTACK = """async port => {
    const url = `http://127.0.0.1:${port}/`, socket = `ws://127.0.0.1:${port}/`;
    const ended = target => new Promise(done => target.onload = target.onerror = target.onmessage = done);
    const add = (tag, fields) => ended(document.body.appendChild(Object.assign(document.createElement(tag), fields)));
    const script = code => `/script?code=${encodeURIComponent(code)}`, load = `fetch("${url}").catch(() => 0)`;
    navigator.sendBeacon(url, "x");
    open(url);
    add("link", {rel: "preconnect", href: url});
    const rules = [{urls: [url]}];
    add("script", {type: "speculationrules", text: JSON.stringify({prefetch: rules, prerender: rules})});

    const peer = new RTCPeerConnection({iceServers: [
        {urls: `stun:127.0.0.1:${port}`},
        {urls: ["udp", "tcp"].map(kind => `turn:127.0.0.1:${port}?transport=${kind}`), username: "a", credential: "b"},
    ]});
    peer.createDataChannel("x");
    await Promise.allSettled([
        new Promise(done => {
            peer.onicecandidate = event => event.candidate || done();
            peer.setLocalDescription();
            setTimeout(done, 3000);  // Gathering would go on if packets were sent.
        }),
        fetch(url, {mode: "no-cors"}),
        fetch(`/redirect?to=${url}`, {mode: "no-cors"}),
        ...["img", "script", "iframe"].map(tag => add(tag, {src: url})),
        ...["stylesheet", "prefetch"].map(rel => add("link", {rel, href: url + rel})),
        ended(new WebSocket(socket)),
        ended(new EventSource(url)),
        new WebTransport(`https://127.0.0.1:${port}/`).ready,
        ended(new Worker(script(`${load}.then(() => postMessage(0))`))),
        ended(new SharedWorker(script(`onconnect = e => ${load}.then(() => e.ports[0].postMessage(0))`)).port),
        navigator.serviceWorker.register(script(`oninstall = e => e.waitUntil(${load})`))
            .then(() => navigator.serviceWorker.ready),
    ]);
}"""


class Internal:
    """A TCP and a UDP port that nothing may reach."""

    def __init__(self, tcp: socket.socket, udp: socket.socket) -> None:
        self._tcp, self._udp = tcp, udp
        self.port: int = tcp.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}/"
        udp.bind(("", self.port))
        tcp.setblocking(False)
        udp.setblocking(False)

    def assert_untouched(self) -> None:
        with pytest.raises(BlockingIOError):
            self._udp.recv(1)
        with pytest.raises(BlockingIOError):
            self._tcp.accept()[0].close()  # An unclosed socket would fail the next test too.


@pytest.fixture
def internal() -> Iterator[Internal]:
    # An ephemeral port may have been that of a killed worker in a parallel test, whose peers keep connecting to it.
    [port] = free_ports(1)
    with socket.create_server(("", port)) as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        yield (internal := Internal(tcp, udp))
        internal.assert_untouched()


async def serve(request: web.BaseRequest) -> web.Response:
    match request.path:
        case "/redirect":
            return web.Response(status=302, headers={"Location": request.query["to"]})
        case "/script":
            return web.Response(text=request.query["code"], content_type="text/javascript")
        case "/download":
            return web.Response(text="data", headers={"Content-Disposition": "attachment"})
    return web.Response(text="<body>Hostile<a href=/download>get</a><iframe></iframe>", content_type="text/html")


@pytest.fixture
async def site() -> AsyncIterator[str]:
    """Return the URL of the one allowed site."""
    async with RawTestServer(serve) as server:
        yield f"http://localhost:{server.port}"


@pytest.fixture
def settings(chromium_binary: Path, site: str) -> BrowserSettings:
    return BrowserSettings(executable=str(chromium_binary), sandbox=False, allowed_hosts=(site.partition("//")[2],))


@pytest.fixture
async def pool(settings: BrowserSettings) -> AsyncIterator[BrowserPool]:
    async with running_pool(settings) as pool:
        yield pool


async def test_a_navigation_may_not_reach_a_private_address(
    pool: BrowserPool, site: str, internal: Internal, caplog: pytest.LogCaptureFixture
) -> None:
    """Every spelling is refused, directly or after a redirect. Allowing one name and port opens no other."""
    hosts = ["127.0.0.1", "localhost", "a.localhost", "0x7f.1", "0.0.0.0", "[::1]", "[::ffff:127.0.0.1]"]
    urls = [f"http://{host}:{internal.port}/" for host in hosts]
    urls += ["https://169.254.169.254/", f"{site}/redirect?to={internal.url}", site.replace("localhost", "127.0.0.1")]
    async with pool.page("ann") as page:
        for url in urls:
            with pytest.raises(UrlRefused, match=r"browser\.allowed_hosts"):
                await page.goto(url)
        await page.goto(site)
        await page.evaluate("Promise.allSettled([...Array(50).keys()].map(n => fetch(`http://10.0.0.${n}/`)))")
    assert len([each for each in caplog.records if each.name == network.__name__]) == network.LOGGED_REFUSALS_MAX

    async def follow_script() -> None:
        async with pool.page("ann") as page:
            await page.goto(site)
            async with page.expect_event("framenavigated"):
                await page.evaluate("url => { location = url }", internal.url)

    with pytest.raises(UrlRefused):
        await follow_script()


async def test_a_page_may_not_reach_a_private_address(pool: BrowserPool, site: str, internal: Internal) -> None:
    """No kind of request gets through, whether a script or Playwright sends it, and there is no debugging port."""
    async with pool.page("ann") as page:
        await page.goto(site)
        await page.evaluate(ATTACK, internal.port)
        internal.assert_untouched()
        assert (await page.request.get(site)).ok
        for url in (internal.url, f"{site}/redirect?to={internal.url}", f"http://[::1]:{internal.port}"):
            with pytest.raises(Error, match="NotAllowed"):
                await page.request.get(url)

        async def forward(route: Route) -> None:
            with contextlib.suppress(Error):
                await route.fetch()
            await route.abort()

        await page.route(internal.url, forward)
        await page.evaluate("url => fetch(url).catch(() => 0)", internal.url)
        browser = await main_process(page)
        assert not [each for each in browser.net_connections() if each.status == psutil.CONN_LISTEN]


async def test_a_page_may_not_read_a_file(pool: BrowserPool, site: str, tmp_path: Path) -> None:
    """Neither a handler's `goto` nor a redirect opens a local file or one of the browser's own pages."""
    (secret := tmp_path / "key.txt").write_text("secret")
    file = secret.as_uri()
    async with pool.page("ann") as page:
        await page.goto(site)
        for target in (page, page.frames[1], await page.context.new_page()):
            for url in (file, f" FI\nLE{file[4:]}", f"view-source:{file}", "chrome://gpu", "about:gpu", "devtools://x"):
                with pytest.raises(UrlRefused, match="use an http"):
                    await target.goto(url)
        with pytest.raises(Error):
            await page.goto(f"{site}/redirect?to={file}")
        assert page.context.browser
        for url in (file, f"view-source:{file}"):
            async with await page.context.browser.new_page() as unguarded:
                with pytest.raises(Error, match="ERR_ACCESS_DENIED"):
                    await unguarded.goto(url)


@pytest.mark.parametrize("downloads", [False, True])
async def test_downloads_are_off_unless_asked_for(settings: BrowserSettings, site: str, downloads: bool) -> None:
    """A download fails by default."""
    async with running_pool(settings, **({"downloads": True} if downloads else {})) as pool, pool.page("ann") as page:
        await page.goto(site)
        async with page.expect_download() as started:
            await page.click("a")
        assert (await (await started.value).failure() is None) == downloads


async def test_rebinding_and_an_upstream_proxy(
    settings: BrowserSettings, internal: Internal, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The proxy in the environment gets only the address that was checked, and a later DNS answer is checked again."""
    answers, requests, resolve = ["93.184.216.34"], set(), socket.getaddrinfo

    def rebind(host: Any, *arguments: Any, **options: Any) -> Any:
        return resolve(answers[-1] if host == b"rebind.test" else host, *arguments, **options)

    async def upstream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(EOFError):
            requests.add((await reader.readuntil(b"\r\n\r\n")).split()[1].decode())
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.0 200 OK\r\n\r\nPublic")

    async with await asyncio.start_server(upstream, "127.0.0.1", 0) as server:
        monkeypatch.setattr(socket, "getaddrinfo", rebind)
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        async with running_pool(settings) as pool, pool.page("ann") as page:
            await page.goto(url := f"http://rebind.test:{internal.port}/")
            assert await page.inner_text("body") == "Public"
            answers.append("127.0.0.1")
            for each in (url, internal.url):
                with pytest.raises(UrlRefused):
                    await page.goto(each)
    assert f"93.184.216.34:{internal.port}" in requests
