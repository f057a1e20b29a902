"""Quota limits and usage: a part of the Users page."""

from __future__ import annotations

from coordinator.features.quotas.cli.commands import TOP_COUNTERS, rule_settings, scope_label
from coordinator.features.quotas.model import RANKED, SHOWN, check_choice, has_counter
from coordinator.ui.routing import Context, View, gather


async def read_quotas(view: View, user: str) -> Context:
    """Return the limits of one user or, with "", the shared limits, the rules and the top users."""
    quotas, by = view.cluster.quotas, view.text("by") or "tokens"
    check_choice("resource", by, RANKED)
    reads: Context = {"usage": view.read(quotas.usage, user)}
    if not user:
        reads |= {"top": view.read(quotas.top, by=by), "policy": view.read(quotas.policy)}
    context = await gather(**reads)
    return context | {
        "counters": TOP_COUNTERS,
        "by": by,
        "limits": SHOWN,
        "has_counter": has_counter,
        "settings": rule_settings,
        "label": scope_label,
    }
