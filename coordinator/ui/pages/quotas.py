"""Quota limits and usage."""

from __future__ import annotations

from coordinator.features.quotas.cli.commands import TOP_COUNTERS, rule_settings, scope_label
from coordinator.features.quotas.model import RANKED, SHOWN, check_choice, has_counter
from coordinator.ui.routing import Context, PageRoute, View, gather


async def _quotas(view: View) -> Context:
    quotas, by = view.cluster.quotas, view.text("by") or "tokens"
    check_choice("resource", by, RANKED)
    context = await gather(
        usage=view.read(quotas.usage, view.text("user")),
        top=view.read(quotas.top, by=by),
        policy=view.read(quotas.policy),
    )
    return context | {
        "counters": TOP_COUNTERS,
        "by": by,
        "limits": SHOWN,
        "has_counter": has_counter,
        "settings": rule_settings,
        "label": scope_label,
    }


PAGES = [PageRoute("/quotas", "QuotaService/GetQuotaUsage", "quotas.html", _quotas)]
