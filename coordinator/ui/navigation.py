"""The links at the top of every page."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from coordinator.client import AsyncClusterClient
from coordinator.ui.cache import SLOW_REFRESH_S
from coordinator.ui.pages.questions import LIST_QUESTIONS
from coordinator.ui.routing import View

GROUPS = {
    "Cluster": {
        "/": "Overview",
        "/workers": "Workers",
        "/releases": "Releases",
        "/alerts": "Alerts",
        "/events": "Events",
    },
    "Load": {"/tasks": "Tasks", "/latency": "Latency", "/scaling": "Scaling", "/cron": "Cron"},
    "Users": {"/users": "Users", "/questions": "Questions", "/residents": "Residents"},
}
"""The navigation links: by group heading, the title of each page by its URL path."""


async def unused_sections(view: View) -> set[str]:
    """Return the paths of the sections that are known to have nothing to show to this user."""
    own = replace(view, failures=[])  # A page that does not need the masters still works without them.
    unused = await own.read(_find_unused, view.cluster, interval_s=SLOW_REFRESH_S) or set()
    return unused if view.user.may(LIST_QUESTIONS) else unused | {"/questions"}


async def _find_unused(cluster: AsyncClusterClient) -> set[str]:
    catalog, cron = await asyncio.gather(cluster.tasks.catalog(), cluster.cron.list())
    is_used = {
        "/releases": bool(catalog.releases),
        "/cron": bool(cron.jobs),
        "/residents": any(each.resident_memory_mb for each in catalog.tasks.values()),
    }
    return {path for path in is_used if not is_used[path]}
