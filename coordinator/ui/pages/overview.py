"""The overview: health, the masters, capacity, service levels, recent decisions and the current release."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import chain

from coordinator.api.records import Event
from coordinator.fleet.monitoring.capacity import ALTERNATIVES, INDICATORS
from coordinator.ui.cache import SLOW_REFRESH_S
from coordinator.ui.charts import indicator_figure, read_history
from coordinator.ui.pages.events import EVENTS_READ, latest_events
from coordinator.ui.pages.latency import read_latency
from coordinator.ui.pages.releases import LIST_RELEASES
from coordinator.ui.period import read_period
from coordinator.ui.routing import Context, PageRoute, View, gather
from coordinator.ui.security import STATUS

DECISIONS_BY_KIND = {"scale": 3, "remediation": 2, "alert": 2, "node": 2, "move": 1, "master": 1, "settings": 1}
"""How many events of each kind to show, so that a busy kind does not hide the others."""
CHARTED = (*INDICATORS, *(metric for metric, _ in ALTERNATIVES.values()))
NO_SIGN_OF_STRAIN = ("task_latency", "gpt_latency", "loop_utilization")
"""The capacity indicators that the overview does not report as overload, even at a critical level.

One task or model call may rightly take long, and an event loop may be saturated for a second. Alerts report the
problems that last.
"""
OLDER_REFRESH_S = 60.0
"""The refresh interval, in seconds, of the search for a kind of event that is not among the latest events.

It is long because finding a rare kind makes a master scan its whole event log.
"""


async def _decisions(view: View, events: Sequence[Event]) -> list[Event]:
    """Return the latest events of each kind in `DECISIONS_BY_KIND`, newest first.

    They are taken from `events`. For a kind that is missing there, older events are queried.
    """

    async def latest(kind: str, count: int) -> list[Event]:
        found = [event for event in events if event.kind == kind][:count]
        if found or len(events) < EVENTS_READ:
            return found
        return await view.read(latest_events, view.cluster, kind, count, interval_s=OLDER_REFRESH_S) or []

    chosen = await asyncio.gather(*(latest(kind, count) for kind, count in DECISIONS_BY_KIND.items()))
    return sorted(chain(*chosen), key=lambda event: -event.sequence)


async def critical_problems(view: View) -> Sequence[str]:
    """Return the critical problems for the notice on every page, or none if the status is unavailable."""
    own = replace(view, failures=[])  # A page that does not need the masters still works without them.
    status = await own.read(view.cluster.status)
    return status.problems[: status.critical_problems] if status and not own.failures else ()


async def _overview(view: View) -> Context:
    cluster, period, now_ms = view.cluster, read_period(view), view.now_ms - view.now_ms % 10_000 + 10_000
    context = await gather(
        status=view.read(cluster.status),
        pools=view.read(cluster.pools.list),
        apps=view.read_as(LIST_RELEASES, cluster.deployments.list),
        bottlenecks=view.read(cluster.bottlenecks.list),
        capacity=view.read(cluster.metrics.capacity),
        by_class=view.read(read_latency, cluster, period, ("class",), interval_s=SLOW_REFRESH_S),
        availability=view.read(cluster.metrics.availability, interval_s=SLOW_REFRESH_S),
        events=view.read(latest_events, cluster, ""),
        history=gather(**{metric: read_history(view, metric) for metric in CHARTED}),
    )
    status, capacity = context["status"], context["capacity"]
    if any(each.value is status for each in view.failures):
        # Without a quorum, a surviving master can still say what is wrong.
        status = await view.read(cluster.status, stale=True) or status
    return context | {
        "status": status,
        "problems": status.problems if status else (),
        "strained": [
            each
            for each in (capacity.indicators if capacity else ())
            if each.level in ("critical", "emergency") and each.metric not in NO_SIGN_OF_STRAIN
        ],
        "full_pools": [pool for pool in context["pools"] or () if pool.waiting and 0 < pool.slots <= pool.running],
        "decisions": await _decisions(view, context["events"] or ()),
        "figure": partial(indicator_figure, end_ms=period.bounds(now_ms)[1], is_live=not period.until_ms),
    }


PAGES = [PageRoute("/", STATUS, "overview.html", _overview)]
