"""The event log."""

from __future__ import annotations

from coordinator.api.records import Event
from coordinator.cli.events import KINDS
from coordinator.client import AsyncClusterClient
from coordinator.ui.period import read_period
from coordinator.ui.routing import Context, PageRoute, View

EVENTS_READ = 500


async def latest_events(
    cluster: AsyncClusterClient, kind: str, count: int = EVENTS_READ, since_ms: int = 0, until_ms: int = 0
) -> list[Event]:
    """Return the latest events of one kind, or of all, newest first."""
    return [event async for event in cluster.events(latest=count, kind=kind, since_ms=since_ms, until_ms=until_ms)][
        ::-1
    ]


async def _events(view: View) -> Context:
    period = read_period(view)[:2]
    events, text = (
        await view.read(latest_events, view.cluster, view.text("kind"), EVENTS_READ, *period),
        view.text("q").lower(),
    )
    matching = events and [each for each in events if text in f"{each.subject} {each.message} {each.cause}".lower()]
    return {"events": matching, "kinds": KINDS, "searched": EVENTS_READ}


PAGES = [PageRoute("/events", "ClusterService/StreamEvents", "events.html", _events)]
