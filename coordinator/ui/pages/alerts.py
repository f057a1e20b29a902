"""Alerts, silences and rules."""

from __future__ import annotations

from coordinator.ui.cache import SLOW_REFRESH_S
from coordinator.ui.routing import Action, Context, Done, PageRoute, View, gather


async def _alerts(view: View) -> Context:
    alerts = view.cluster.alerts
    context = await gather(alerts=view.read(alerts.list), rules=view.read(alerts.rules, interval_s=SLOW_REFRESH_S))
    active = context["alerts"].alerts if context["alerts"] else ()
    ranked = sorted(active, key=lambda each: (each.state != "firing", each.severity == "info", each.severity))
    return context | {"ranked": ranked}


async def _silence(view: View) -> Done:
    await view.cluster.alerts.silence(
        view.text("rule"),
        subject=view.text("subject"),
        duration_s=view.number("duration_s", float),
        comment=f"set in the dashboard by {view.user.token.name}",
    )
    return Done(f"Silenced {view.text('rule')}.")


async def _unsilence(view: View) -> Done:
    await view.cluster.alerts.unsilence(view.text("id"))
    return Done("Silence ended.")


PAGES = [PageRoute("/alerts", "AlertService/ListAlerts", "alerts.html", _alerts)]
ACTIONS = [
    Action("silence", "AlertService/CreateSilence", _silence),
    Action("unsilence", "AlertService/DeleteSilence", _unsilence),
]
