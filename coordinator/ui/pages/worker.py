"""One worker: its health, load, tasks, shards and events."""

from __future__ import annotations

import re

from coordinator.api.records import Shard
from coordinator.cli.worker_health import CHECK_LABELS, LAYERS, health_report
from coordinator.client import AsyncClusterClient
from coordinator.common.console.session import now_unix_ms
from coordinator.ui.cache import SLOW_REFRESH_S
from coordinator.ui.charts import Points, lines_figure
from coordinator.ui.pages.events import EVENTS_READ, latest_events
from coordinator.ui.period import Period, read_period
from coordinator.ui.routing import Context, PageRoute, View, gather

TASKS_READ = 1_000
CHARTS = {
    "Load": ("%", {"Utilization": "utilization", "Own CPU": "cpu_percent", "Host CPU": "host_cpu_percent"}),
    "Memory and disk": (
        "%",
        {"Host memory": "host_memory_percent", "This worker": "memory_percent", "Disk": "disk_percent"},
    ),
    "Busy slots": ("", {"Running tasks": "busy_slots"}),
}
"""The charts of a worker's page, by title: (unit, metric name by legend label)."""


async def _history(cluster: AsyncClusterClient, worker: str, period: Period) -> dict[str, Points]:
    start_ms, end_ms = period.bounds(now_unix_ms())
    found = await gather(
        **{
            metric: cluster.metrics.query(metric, scope="node", name=worker, start_ms=start_ms, end_ms=end_ms)
            for _, lines in CHARTS.values()
            for metric in lines.values()
        }
    )
    return {metric: series.get(worker, ()) for metric, series in found.items()}


async def _shards(cluster: AsyncClusterClient, worker: str) -> list[Shard]:
    shards = (await cluster.shards.list()).shards
    return [each for each in shards if worker in (each.primary, *each.in_sync, *each.joining, *each.absent)]


async def _worker(view: View) -> Context:
    cluster, worker, period = view.cluster, view.text("id"), read_period(view)
    context = await gather(
        nodes=view.read(cluster.nodes.list),
        pools=view.read(cluster.pools.list),
        alerts=view.read(cluster.alerts.list),
        running=view.read(
            cluster.tasks.list, states=("running",), limit=TASKS_READ, allow_partial=True, interval_s=SLOW_REFRESH_S / 2
        ),
        shards=view.read(_shards, cluster, worker, interval_s=SLOW_REFRESH_S),
        history=view.read(_history, cluster, worker, period, interval_s=SLOW_REFRESH_S),
        events=view.read(latest_events, cluster, "", EVENTS_READ, period.since_ms, period.until_ms),
    )
    nodes, running, history = context["nodes"], context["running"], context["history"] or {}
    found = next((each for each in nodes.nodes if each.node.id == worker), None) if nodes else None
    bounds_ms = period.bounds(view.now_ms - view.now_ms % 10_000 + 10_000)
    figures = {
        title: lines_figure({name: history.get(metric, ()) for name, metric in lines.items()}, unit, bounds_ms)
        for title, (unit, lines) in CHARTS.items()
        if any(history.get(metric) for metric in lines.values())
    }
    named = re.compile(rf"(?<![\w.-]){re.escape(worker)}(?![\w-])")
    tasks = running.tasks if running else ()
    return context | {
        "id": worker,
        "worker": found,
        "report": found and health_report(found),
        "layers": LAYERS,
        "check_labels": CHECK_LABELS,
        "figures": figures,
        "own_events": [each for each in context["events"] or () if named.search(f"{each.subject} {each.message}")],
        "tasks": [each for each in tasks if each.attempts and each.attempts[-1].instance_id == worker],
        "slots": [(pool, each) for pool in context["pools"] or () for each in pool.instances if each.id == worker],
    }


PAGES = [PageRoute("/workers/{id}", "ClusterService/ListNodes", "worker.html", _worker)]
