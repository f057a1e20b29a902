"""The overview: health, the masters, capacity, service levels, recent decisions and the current release."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

from coordinator.api.records import Event, GetStatusResponse, StatusProblem
from coordinator.cli.verdict import Verdict, evaluate_health
from coordinator.fleet.monitoring.capacity import ALTERNATIVES, INDICATORS
from coordinator.ui.cache import SLOW_REFRESH_S, CachedRead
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


class _Status(NamedTuple):
    """What the masters have answered when asked for the status."""

    answer: GetStatusResponse | None
    """The leader's answer, otherwise one master's view, otherwise None."""
    error: str
    """Why the leader has not answered."""
    last_known: GetStatusResponse | None
    """The answer, or without one, an earlier one."""


async def _read_with_error(view: View, fetch: Callable[..., Awaitable[Any]], **options: Any) -> CachedRead:
    own = replace(view, failures=[])
    value = await own.read(fetch, **options)
    view.failures.extend(own.failures)
    return own.failures[0] if own.failures else CachedRead(value)


async def _read_status(view: View) -> _Status:
    current = await _read_with_error(view, view.cluster.status)
    if not current.error:
        return _Status(answer=current.value, error="", last_known=current.value)
    # Without a quorum, a surviving master can still say what is wrong.
    stale = await _read_with_error(view, view.cluster.status, stale=True)
    if not stale.error:
        return _Status(answer=stale.value, error=str(current.error), last_known=stale.value)
    newest = max(current, stale, key=lambda reading: reading.at_ms)
    return _Status(answer=None, error=str(stale.error), last_known=newest.value)


async def critical_problems(view: View) -> Sequence[StatusProblem]:
    """Return the critical problems for the notice on every page. The pools are not read, as they add only warnings."""
    own = replace(view, failures=[])  # A page that does not need the masters still works without them.
    status = await _read_status(own)
    return evaluate_health(status.answer, error=status.error).critical


def _verdict(status: _Status, pools: CachedRead) -> Verdict:
    if pools.error:
        return evaluate_health(status.answer, error=status.error, pools_error=str(pools.error))
    silent_shards = pools.value[0].silent_shards if pools.value else ()
    return evaluate_health(status.answer, error=status.error, silent_shards=silent_shards)


async def _overview(view: View) -> Context:
    cluster, period, now_ms = view.cluster, read_period(view), view.now_ms - view.now_ms % 10_000 + 10_000
    context = await gather(
        status=_read_status(view),
        pools=_read_with_error(view, cluster.pools.list),
        apps=view.read_as(LIST_RELEASES, cluster.deployments.list),
        bottlenecks=view.read(cluster.bottlenecks.list),
        capacity=view.read(cluster.metrics.capacity),
        by_class=view.read(read_latency, cluster, period, ("class",), interval_s=SLOW_REFRESH_S),
        availability=view.read(cluster.metrics.availability, interval_s=SLOW_REFRESH_S),
        events=view.read(latest_events, cluster, ""),
        history=gather(**{metric: read_history(view, metric) for metric in CHARTED}),
    )
    pools = context["pools"].value
    return context | {
        "verdict": _verdict(context["status"], context["pools"]),
        "status": context["status"].last_known,
        "pools": pools,
        "full_pools": [pool for pool in pools or () if pool.waiting and 0 < pool.slots <= pool.running],
        "decisions": await _decisions(view, context["events"] or ()),
        "figure": partial(indicator_figure, end_ms=period.bounds(now_ms)[1], is_live=not period.until_ms),
    }


PAGES = [PageRoute("/", STATUS, "overview.html", _overview)]
