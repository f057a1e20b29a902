"""The overview: health, capacity, service levels and recent decisions."""

from __future__ import annotations

from collections.abc import Sequence

from coordinator.api.v1.types_pb2 import Event
from coordinator.client import STALE
from coordinator.monitoring.capacity import INDICATORS
from coordinator.tasks.cli.formatting import pool_problems
from coordinator.ui.charts import indicator_figure, read_history
from coordinator.ui.pages.events import latest_events
from coordinator.ui.routing import Context, Page, View, gather
from coordinator.ui.security import STATUS

DECISIONS_BY_KIND = {"scale": 3, "remediation": 2, "alert": 2, "node": 2, "move": 1, "master": 1, "settings": 1}
"""How many events of each kind to show, so that a busy kind does not hide the others."""


def _decisions(events: Sequence[Event]) -> list[Event]:
    chosen = []
    for kind, count in DECISIONS_BY_KIND.items():
        chosen += [event for event in events if event.kind == kind][:count]
    return sorted(chosen, key=lambda event: -event.sequence)


async def _overview(view: View) -> Context:
    cluster = view.cluster
    context = await gather(
        status=view.read(cluster.status),
        pools=view.read(cluster.pools.list),
        alerts=view.read(cluster.alerts.list),
        bottlenecks=view.read(cluster.bottlenecks.list),
        capacity=view.read(cluster.metrics.capacity),
        by_class=view.read(cluster.metrics.current, "class"),
        events=view.read(latest_events, cluster, ""),
        history=gather(**{metric: read_history(view, metric) for metric in INDICATORS}),
    )
    status, alerts = context["status"], context["alerts"]
    if any(each.value is status for each in view.failures):
        # Without a quorum, a surviving master can still say what is wrong.
        status = await view.read(cluster.status, consistency=STALE) or status
    return context | {
        "status": status,
        "problems": [*(status.problems if status else ()), *pool_problems(context["pools"] or ())],
        "firing": [each for each in alerts.alerts if each.state == "firing"] if alerts else [],
        "full_pools": [pool for pool in context["pools"] or () if pool.waiting and 0 < pool.slots <= pool.running],
        "decisions": _decisions(context["events"] or ()),
        "figure": indicator_figure,
    }


PAGES = [Page("/", STATUS, "overview.html", _overview)]
