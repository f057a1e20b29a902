"""Quota limits and usage."""

from __future__ import annotations

from coordinator.features.quotas.cli.commands import TOP_COUNTERS, rule_settings, scope_label
from coordinator.features.quotas.model import LIMITS
from coordinator.ui.routing import Context, Page, View, gather


async def _quotas(view: View) -> Context:
    quotas = view.cluster.quotas
    context = await gather(
        usage=view.read(quotas.usage, view.text("user")), top=view.read(quotas.top), policy=view.read(quotas.policy)
    )
    return context | {"counters": TOP_COUNTERS, "limits": LIMITS, "settings": rule_settings, "label": scope_label}


PAGES = [Page("/quotas", "QuotaService/GetQuotaUsage", "quotas.html", _quotas)]
