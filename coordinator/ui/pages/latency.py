"""Percentiles of waiting, first output, completion and model calls."""

from __future__ import annotations

from coordinator.api.records import LatencyRow
from coordinator.client import AsyncClusterClient
from coordinator.common.console.session import now_unix_ms
from coordinator.common.metrics.registry import LATENCIES
from coordinator.fleet.monitoring.histograms.store import RETENTION_MS
from coordinator.ui.cache import SLOW_REFRESH_S
from coordinator.ui.charts import percentile_figure
from coordinator.ui.period import Period, read_period
from coordinator.ui.routing import Context, PageRoute, View, gather

POINTS_MAX = 150


async def read_latency(
    cluster: AsyncClusterClient, period: Period, by: tuple[str, ...], pool: str = "", task_class: str = ""
) -> list[LatencyRow]:
    """Return latency percentiles: a row per group of `by` or, if `by` is empty, a row per time step of a chart."""
    start_ms, end_ms = period.bounds(now_unix_ms())
    # A step that the masters store is the cheapest to read.
    wanted_ms = max(1, (end_ms - start_ms) // POINTS_MAX)
    unit_ms = max((each for each in RETENTION_MS if each <= 3 * wanted_ms), default=min(RETENTION_MS))
    step_s = 0 if by else (wanted_ms + -wanted_ms % unit_ms) / 1_000
    return await cluster.metrics.latency(
        by=by, pool=pool, task_class=task_class, start_ms=start_ms, end_ms=end_ms, step_s=step_s
    )


async def _latency(view: View) -> Context:
    period, filters = read_period(view), (view.text("pool"), view.text("class"))
    context = await gather(
        catalog=view.read(view.cluster.tasks.catalog),
        rows=view.read(read_latency, view.cluster, period, ("pool", "class"), *filters, interval_s=SLOW_REFRESH_S),
        steps=view.read(read_latency, view.cluster, period, (), *filters, interval_s=SLOW_REFRESH_S),
    )
    figures = {}
    for name in LATENCIES:
        if points := [
            (row.time_unix_ms, row.latencies[name]) for row in context["steps"] or () if name in row.latencies
        ]:
            figures[name] = percentile_figure(points, period.bounds(view.now_ms - view.now_ms % 10_000 + 10_000))
    return context | {"titles": LATENCIES, "figures": figures}


PAGES = [PageRoute("/latency", "MetricsService/GetLatency", "latency.html", _latency)]
