"""ctx.browser with real Chromium."""

import asyncio
import contextlib
import sys
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from playwright.async_api import Page

from coordinator.common.config.sdk import BrowserSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import ConfigError, TaskError
from tests.support.app_cluster import app_cluster
from tests.support.faults.freezing import freeze
from tests.support.raft.cluster import until
from tests.support.waiting import WAIT_S
from worker_agent import App, BlockingContext, Context
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.runtime.browser.pool import BrowserPool
from worker_agent.testing import AppTester

pytestmark = pytest.mark.full


class Site:
    """A page with a cacheable script, an image and a tracker."""

    def __init__(self) -> None:
        self.url = ""
        self.requests: Counter[str] = Counter()

    async def serve(self, request: web.BaseRequest) -> web.Response:
        self.requests[request.path] += 1
        if request.path == "/redirect":
            return web.Response(status=302, headers={"Location": "http://169.254.169.254/"})
        if request.path != "/":
            return web.Response(text="document.write('Rendered')", headers={"Cache-Control": "max-age=600"})
        tracker = f"<script src='http://a.ads.localhost:{request.url.port}/tracker'></script>"
        html = f"<title>Home</title><body><script src=/script></script><img src=/image>{tracker}"
        return web.Response(text=html, content_type="text/html")


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    site = Site()
    async with RawTestServer(site.serve) as server:
        site.url = str(server.make_url("/"))
        yield site


@pytest.fixture
def settings(chromium_binary: Path) -> BrowserSettings:
    return BrowserSettings(
        executable=str(chromium_binary), sandbox=False, blocked_hosts=("ads.localhost",), allowed_hosts=("127.0.0.1",)
    )


@contextlib.asynccontextmanager
async def running_pool(settings: BrowserSettings, **options: Any) -> AsyncIterator[BrowserPool]:
    before = set(psutil.Process().children())
    pool = BrowserPool(SdkSettings.from_config(ClusterConfig(browser=replace(settings, **options)), Path()))
    try:
        await pool.start()
        yield pool
    finally:
        await pool.close()
    assert set(psutil.Process().children()) <= before


async def main_process(page: Page) -> psutil.Process:
    assert page.context.browser
    info = await (await page.context.browser.new_browser_cdp_session()).send("SystemInfo.getProcessInfo")
    return psutil.Process(next(each["id"] for each in info["processInfo"] if each["type"] == "browser"))


def is_dead(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE  # Reaping an orphan is up to init.
    return True


async def use(pool: BrowserPool, user: str = "ann") -> None:
    async with pool.page(user) as page:
        assert await page.evaluate("1 + 1") == 2


async def test_a_full_browser_does_not_replace_a_missing_headless_shell(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would connect to hosts that the user has not allowed."""
    program = tmp_path / "chromium"
    program.write_text('#!/bin/sh\n: > "$0.started"\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("PLAYWRIGHT_BROWSERS_PATH", str(tmp_path))

    with pytest.raises(ConfigError, match="apt install chromium-headless-shell"):
        async with running_pool(BrowserSettings()):
            pass

    assert not program.with_suffix(".started").exists()


async def test_isolation_caching_and_blocking(settings: BrowserSettings, site: Site) -> None:
    """Cookies, storage and cached resources stay with one user, and blocked requests never reach the server."""
    app = App()

    @app.task
    def visit(ctx: BlockingContext) -> Any:
        async def read_and_mark(page: Page) -> Any:
            await page.goto(site.url)
            found = await page.evaluate("[document.cookie, localStorage.length]")
            await page.evaluate("document.cookie = 'seen=1'; localStorage.seen = 1")
            return found

        return ctx.browser.run(read_and_mark, block=None if ctx.user else ())

    async with AppTester(app, ClusterConfig(browser=settings)) as tester:
        found = [await tester.run("visit", user=user) for user in ("ann", "bob", "ann")]
        assert found == [["", 0], ["", 0], ["seen=1", 1]]
        assert [site.requests[path] for path in ("/script", "/image", "/tracker")] == [2, 0, 0]
        assert [await tester.run("visit") for _ in range(2)] == [["", 0], ["", 0]]
        assert site.requests["/image"] == 2
        await tester._runner.forget("ann")
        assert await tester.run("visit", user="ann") == ["", 0]


async def test_tasks_that_hold_every_page_can_open_another(settings: BrowserSettings) -> None:
    """A scraper keeps its list open while it visits the entries. Those visits are limited too."""
    app = App()
    all_pages_held = asyncio.Barrier(2)
    entries: set[Page] = set()

    @app.task
    async def scrape(ctx: Context) -> int:
        async def visit() -> int:
            async with ctx.browser.page() as entry:
                entries.add(entry)
                await entry.evaluate("1")
                entries_open = len(entries)
                entries.remove(entry)
                return entries_open

        async with ctx.browser.page():
            await all_pages_held.wait()
            return max(await asyncio.gather(visit(), visit(), visit()))

    async with AppTester(app, ClusterConfig(browser=replace(settings, tabs_max=2))) as tester:
        scrapes = asyncio.gather(tester.run(scrape, user="ann"), tester.run(scrape, user="bob"))
        assert max(await asyncio.wait_for(scrapes, WAIT_S)) <= 2


@pytest.mark.parametrize("victim", ["browser", "driver"])
async def test_kill_while_callers_wait(settings: BrowserSettings, victim: str) -> None:
    """The browser is replaced once, and all eight callers are served."""
    async with running_pool(settings, tabs_max=2) as pool:
        async with pool.page("ann") as page, pool.page("ann"):
            callers = asyncio.gather(*(use(pool) for _ in range(8)))
            process = await main_process(page)
            (process if victim == "browser" else process.parents()[0]).kill()
        await callers
        assert pool.launches == 2
    assert is_dead(process)


async def test_recycling_a_browser_that_does_not_close(
    settings: BrowserSettings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A frozen browser and its detached child are killed, and the pool serves in the meantime."""
    script = tmp_path / "chromium"
    script.write_text(f'#!/bin/sh\n(setsid sleep 600 & echo $! >>"$0.pids")\nexec "{settings.executable}" "$@"\n')
    script.chmod(0o755)
    monkeypatch.setattr("worker_agent.runtime.browser.pool.RECYCLE_AFTER_PAGES", 3)
    async with running_pool(settings, executable=str(script)) as pool:
        async with pool.page("ann") as page:
            for _ in range(3):
                await use(pool)
            assert pool.launches == 2
            old = await main_process(page)  # Recycling has not interrupted this page.
            strays = [psutil.Process(int(pid)) for pid in (tmp_path / "chromium.pids").read_text().split()]
            tree = [old, *old.children(recursive=True), strays[0]]
            for process in tree:
                with contextlib.suppress(psutil.NoSuchProcess):
                    freeze(process.pid)
        await use(pool)
        await until(lambda: all(map(is_dead, tree)) and not old.is_running())
    assert is_dead(strays[1])


async def test_careless_callers_leak_nothing(settings: BrowserSettings) -> None:
    """Cancellation, pop-ups, a closed context and many users leave the one tab usable and the contexts bounded."""
    async with running_pool(settings, tabs_max=1) as pool:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(use(pool), 0.001)
        async with pool.page("ann") as page:
            popup = await page.context.new_page()
        async with pool.page("ann") as page:
            assert popup.is_closed()
            await page.context.close()
        for user in ("ann", "bob", "eve"):
            await use(pool, user)
        async with pool.page("eve") as page:
            assert page.context.browser
            assert len(page.context.browser.contexts) <= 2
        assert pool.launches == 1


async def test_missing_browser_or_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    """An app that needs a browser fails at startup with advice."""
    config = ClusterConfig(browser=BrowserSettings(executable="/missing"))
    for advice in ("playwright install chromium", r"install 'fleet-coordinator\[browser\]'"):
        with pytest.raises(ConfigError, match=advice):
            await AppTester(App(browser=True), config).__aenter__()
        monkeypatch.setitem(sys.modules, "playwright.async_api", None)


async def test_a_driver_that_exits_at_startup(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error names the memory limit, under which Node.js aborts before it replies."""
    monkeypatch.setenv("PLAYWRIGHT_NODEJS_PATH", sys.executable)  # Python exits on the driver's JavaScript.
    with pytest.raises(ConfigError, match="memory_gb"):
        await AppTester(App(browser=True)).__aenter__()
    # Playwright raises when the driver's pipe closes, and reaps it in a task that must end before this test's loop.
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})


async def test_an_app_on_a_worker(settings: BrowserSettings, site: Site, tmp_path: Path) -> None:
    """The worker pre-launches Chromium, the app caches the page, and killing the worker ends the browser."""
    app = "tests.support.apps.browse:app"
    with app_cluster(tmp_path, app, workers=1, change=lambda config: replace(config, browser=settings)) as cluster:
        worker = cluster.process(cluster.worker_ids[0])
        tree = psutil.Process(worker.process_id).children(recursive=True)
        assert any("chrom" in process.name() for process in tree)
        for _ in range(2):
            task = cluster.client().tasks.submit("browse", {"urls": [site.url]}, user="ann")
            (page,) = await asyncio.to_thread(task.result, timeout_s=WAIT_S)
            assert (page["title"], page["text"]) == ("Home", "Rendered")
        assert site.requests["/"] == 1
        task = cluster.client().tasks.submit("browse", {"urls": [site.url + "redirect"]}, user="ann")
        with pytest.raises(TaskError, match=r"UrlRefused.*169\.254\.169\.254.*browser\.allowed_hosts"):
            await asyncio.to_thread(task.result, timeout_s=WAIT_S)
        worker.kill()
        await until(lambda: all(map(is_dead, tree)))
