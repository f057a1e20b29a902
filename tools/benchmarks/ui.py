"""Dashboard page loads in Chromium on a small and a large cluster, and the calls that open tabs send to the masters.

The masters, the dashboard and the tasks are real. Three workers hold the shards. The large cluster's other workers
are stateless, and have real sessions but no processes, because the pages ask every shard. A page load ends when
the script has received the page's content, before the charts are drawn.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path

from playwright.async_api import Page, async_playwright
from prometheus_client.parser import text_string_to_metric_families

from coordinator.apps.dev.dashboard import running_dashboard
from coordinator.apps.dev.quickstart import with_example_jobs
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import SystemClock
from coordinator.fleet.tasks.client import TaskRequest
from coordinator.local.app import EXAMPLE_APP
from coordinator.local.local_cluster import LocalCluster, wait_until
from coordinator.ui.cache import REFRESH_S
from tools.benchmarks.cron.fake_workers import FakeWorkers
from tools.benchmarks.result import OURS, Emit
from tools.dev import chromium

PATHS = ("/", "/workers", "/tasks", "/cron", "/scaling", "/users", "/alerts", "/events")
SHARD_WORKERS = 3
SIZES = ((3, ClusterConfig().placement.shards, 100), (100, 256, 100_000))
"""Workers, shards and waiting tasks."""
ROUNDS = 3
WINDOW_S = 10
DAEMON_POLLS = ("SyncTokens", "GetCatalog", "GetQuotaPolicy", "Frames", "Open")
"""Daemons call these methods whether or not a tab is open."""


def run(emit: Emit) -> None:
    """Measure both clusters, one after the other."""
    small, large = (asyncio.run(_measure(emit, *size)) for size in SIZES)
    for (path, cache), load_ms in large.items():
        emit(OURS, "large_over_small", load_ms / small[path, cache], "1", {"page": path, "cache": cache})


@asynccontextmanager
async def _cluster(workers: int, shards: int, tasks: int) -> AsyncIterator[LocalCluster]:
    def configure(config: ClusterConfig) -> ClusterConfig:
        members = (
            replace(each, app=EXAMPLE_APP) if index < SHARD_WORKERS else replace(each, stateless=True)
            for index, each in enumerate(config.workers)
        )
        placement = replace(config.placement, shards=shards)
        return with_example_jobs(replace(config, placement=placement, workers=tuple(members)))

    def fill() -> None:
        cluster.wait_ready(60)
        wait_until(lambda: client.tasks.catalog().tasks, 60, "the app is registered")
        task = TaskRequest(name="think", arguments={"seconds": 0}, delay_s=3_000)
        for start in range(0, tasks, 5_000):
            client.tasks.submit_many([task] * min(5_000, tasks - start))
        assert sum(pool.waiting for pool in client.pools.list()) >= tasks

    with (
        tempfile.TemporaryDirectory() as scratch,
        LocalCluster(Path(scratch), workers=workers, change=configure) as cluster,
    ):
        config, client = cluster.config, cluster.client(timeout_s=60)
        cluster.start(cluster.master_ids)
        cluster.wait_leader()
        cluster.start(cluster.worker_ids[:SHARD_WORKERS])
        others = config.workers[SHARD_WORKERS:]
        async with FakeWorkers(replace(config, workers=others), cluster.certificates):
            await asyncio.to_thread(fill)
            yield cluster


async def _measure(emit: Emit, workers: int, shards: int, tasks: int) -> dict[tuple[str, str], float]:
    medians, executable = {}, chromium.install()
    async with _cluster(workers, shards, tasks) as cluster, async_playwright() as playwright, AsyncExitStack() as stack:
        # This loop sends the simulated workers' heartbeats, so it must not block.
        url = f"http://{await asyncio.to_thread(stack.enter_context, running_dashboard(cluster))}"
        browser = await stack.enter_async_context(await playwright.chromium.launch(executable_path=executable))
        page = await browser.new_page(base_url=url)
        await page.goto(f"/login?next=/events#{cluster.client().tokens.create('bench', role='operator')}")
        await page.locator("#main").wait_for()
        headers = {"Origin": url, "X-Session": await page.evaluate("localStorage.session")}
        for path in PATHS:
            samples: dict[str, list[float]] = {"cold": [], "warm": []}
            for _ in range(ROUNDS):
                # Any action expires the dashboard's cache.
                form: dict[str, str | float | bool] = {"job": "loop_15", "paused": "1"}
                await page.request.post("/actions/pause-job", form=form, headers=headers, fail_on_status_code=True)
                for times_ms in samples.values():
                    times_ms.append(await _load_ms(page, path))
            for cache, times_ms in samples.items():
                medians[path, cache] = median = statistics.median(times_ms)
                emit(OURS, "page_load_ms", median, "ms", {"page": path, "cache": cache, "workers": workers}, times_ms)
        if workers == 3:
            for paths in (PATHS[:1], PATHS[:1] * 10, PATHS + PATHS[:2]):
                rate = await _calls_per_s(page, cluster, paths, headers)
                emit(OURS, "master_calls_per_s", rate, "1/s", {"tabs": len(paths), "pages": len(set(paths))})
    return medians


async def _load_ms(page: Page, path: str) -> float:
    await page.goto(path)
    await page.locator("#main").wait_for()
    load_ms = await page.evaluate("performance.getEntriesByName(location.href, 'resource')[0].responseEnd")
    assert await page.locator("#main:not(.stale)").count(), f"{path} is incomplete"
    await page.goto("/static/shared/logo.svg")  # Stops the page's polling.
    return float(load_ms)


async def _calls_per_s(page: Page, cluster: LocalCluster, paths: Sequence[str], headers: dict[str, str]) -> float:
    """Request each path once a second, as a visible tab does."""

    async def poll(path: str, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        await page.request.get(path, headers=headers, fail_on_status_code=True)

    async def count() -> float:
        responses = [await page.request.get(f"http://{each.http_address}/metrics") for each in cluster.config.masters]
        families = [family for each in responses for family in text_string_to_metric_families(await each.text())]
        return sum(
            sample.value
            for family in families
            for sample in family.samples
            if sample.name == "coordinator_grpc_calls_total" and not sample.labels["method"].endswith(DAEMON_POLLS)
        )

    async def settle() -> float:
        await asyncio.gather(*(poll(path, 0) for path in set(paths)))
        await asyncio.sleep(0.3)
        return await count()

    # Start and end early in a refresh interval, so that the window holds a whole number of them.
    await asyncio.sleep(-SystemClock().monotonic() % REFRESH_S + 0.05)
    polls = (
        poll(path, second + index / len(paths)) for second in range(1, WINDOW_S) for index, path in enumerate(paths)
    )
    before, _ = await asyncio.gather(settle(), asyncio.gather(asyncio.sleep(WINDOW_S), *polls))
    return (await settle() - before) / WINDOW_S
