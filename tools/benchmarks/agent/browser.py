"""Measure ctx.browser against plain Playwright, and each of its optimizations against its absence.

The site is synthetic: every response takes 50 ms, and a page has 6 scripts, 12 images and 2 trackers. The gains of
caching, blocking and parallel tabs depend on these numbers. Comparing with headed mode needs a display (`xvfb-run`).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import statistics
import sys
import time
from collections.abc import AsyncIterator, Collection
from pathlib import Path
from typing import Any

import psutil
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from playwright.async_api import async_playwright

from coordinator.common.config.sdk import BrowserSettings
from coordinator.common.config.settings import ClusterConfig
from tools.benchmarks.result import OURS, Emit
from tools.dev import chromium
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.runtime.browser.pool import BrowserPool

RESPONSE_DELAY_S = 0.05
PAUSE_S = 1.0
"""Idle time before a timed page, in which the pool prepares the next one."""
BLOCKED = BrowserSettings().blocked_types


def run(emit: Emit, quick: bool) -> None:
    """Run all browser measurements."""
    asyncio.run(measure_opening(emit, 2 if quick else 7))
    asyncio.run(measure_optimizations(emit, 2 if quick else 5))
    asyncio.run(measure_memory(emit, 20 if quick else 1_000))


async def measure_opening(emit: Emit, count: int) -> None:
    """Time how long a new user waits for a page that runs JavaScript. The peer's driver is already running."""
    cold_ms = []
    async with async_playwright() as playwright:
        executable = chromium.install()
        for _ in range(count):
            started_s = time.perf_counter()
            async with await playwright.chromium.launch(executable_path=executable) as browser:
                await (await browser.new_page()).evaluate("1")
                cold_ms.append(1000 * (time.perf_counter() - started_s))
    async with _pool() as pool:
        for arrivals, pause_s in (("spaced", PAUSE_S), ("back to back", 0)):
            pooled_ms = []
            for number in range(count):
                await asyncio.sleep(pause_s)
                started_s = time.perf_counter()
                async with pool.page(f"{arrivals}{number}", BLOCKED) as page:
                    await page.evaluate("1")
                    pooled_ms.append(1000 * (time.perf_counter() - started_s))
            params = {"arrivals": arrivals, "claim": "5-10 s saved"}
            for system, samples in ((OURS, pooled_ms), ("cold browser", cold_ms)):
                emit(system, "page_open_ms", statistics.median(samples), "ms", params, samples)


async def measure_optimizations(emit: Emit, count: int) -> None:
    """Compare the resource cache, blocking, parallel tabs and headless mode with the pool without them."""

    def compare(optimization: str, claim: str, metric: str, unit: str, ours: float, without: float) -> None:
        for system, value in ((OURS, ours), ("without", without)):
            emit(system, metric, value, unit, {"optimization": optimization, "claim": claim})

    async def load_ms(pool: BrowserPool, user: str, block: Collection[str] = ()) -> float:
        await asyncio.sleep(PAUSE_S / 2)
        return await _visit(pool, user, url, block)

    users = [str(number) for number in range(count)]
    async with RawTestServer(_serve) as server:
        url = str(server.make_url("/"))
        async with _pool() as pool, _pool(blocked_hosts=("ads.localhost",)) as blocking:
            # Interleaved, so that a change in the machine's load affects all three alike.
            rounds = [
                (await load_ms(pool, user), await load_ms(pool, user), await load_ms(blocking, user, BLOCKED))
                for user in users
            ]
        plain_ms, cached_ms, blocked_ms = map(statistics.median, zip(*rounds, strict=True))
        compare("cache", "30-50% less", "page_load_ms", "ms", cached_ms, plain_ms)
        compare("blocking", "40-60% less", "page_load_ms", "ms", blocked_ms, plain_ms)
        rates = []
        for tabs in (8, 1):
            async with _pool(tabs_max=tabs) as pool:
                await _visit(pool, "ann", url)
                started_s = time.perf_counter()
                await asyncio.gather(*(_visit(pool, "ann", f"{url}{number}/") for number in range(3 * count)))
                rates.append(3 * count / (time.perf_counter() - started_s))
        compare("8 tabs", "2-3x", "pages_per_s", "1/s", *rates)
        if os.environ.get("DISPLAY"):
            sizes_mib = []
            for headless in (True, False):
                async with _pool(headless) as pool, pool.page("ann") as page:
                    await page.goto(url)
                    sizes_mib.append(_memory_mib())
            compare("headless", "20-30% less", "browser_memory_mib", "MiB", *sizes_mib)
        else:
            print("headless mode was not compared: there is no display; use xvfb-run", file=sys.stderr)


async def measure_memory(emit: Emit, pages: int) -> None:
    """Sample the memory of this process, the driver and Chromium. Each user opens four pages at once."""
    async with RawTestServer(_serve) as server, _pool() as pool:
        for done in range(4, pages + 1, 4):
            await asyncio.gather(*(_visit(pool, str(done), str(server.make_url("/small")), BLOCKED) for _ in range(4)))
            if done % 100 == 96 or done == pages < 96:  # Just before any recycling, when memory is highest.
                await asyncio.sleep(PAUSE_S)
                emit(OURS, "browser_memory_mib", _memory_mib(), "MiB", {"pages": done})


@contextlib.asynccontextmanager
async def _pool(headless: bool = True, **options: Any) -> AsyncIterator[BrowserPool]:
    executable = str(chromium.install(headless=headless))
    settings = BrowserSettings(
        executable=executable, headless=headless, sandbox=False, allowed_hosts=("127.0.0.1",), **options
    )
    pool = BrowserPool(SdkSettings.from_config(ClusterConfig(browser=settings), Path()))
    try:
        await pool.start()
        yield pool
    finally:
        await pool.close()


async def _visit(pool: BrowserPool, user: str, url: str, block: Collection[str] = ()) -> float:
    """Load a page, and return the navigation time in milliseconds."""
    async with pool.page(user, block) as page:
        started_s = time.perf_counter()
        await page.goto(url)
        return 1000 * (time.perf_counter() - started_s)


async def _serve(request: web.BaseRequest) -> web.Response:
    await asyncio.sleep(RESPONSE_DELAY_S)
    if request.path.endswith("/"):
        trackers = [f"//{name}.ads.localhost:{request.url.port}/track" for name in "ab"]
        tags = [f"<script src='{source}.js'></script>" for source in (*range(6), *trackers)]
        tags += [f"<img src={number}.svg>" for number in range(12)]
        return web.Response(text="".join(tags), content_type="text/html")
    headers = {"Cache-Control": "no-store" if "track" in request.path else "max-age=600"}
    if request.path.endswith(".svg"):
        image = "<svg xmlns='http://www.w3.org/2000/svg'><circle r='99'/></svg>"
        return web.Response(text=image, content_type="image/svg+xml", headers=headers)
    return web.Response(text="var loaded = 1;\n" * 100, headers=headers)


def _memory_mib() -> float:
    """Return the proportional set size of this process and its descendants."""
    total_bytes = 0
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with contextlib.suppress(psutil.Error):
            total_bytes += process.memory_full_info().pss
    return total_bytes / (1 << 20)
