"""Quota limits and usage: a part of the Users page."""

from __future__ import annotations

from coordinator.fleet.quotas.cli.commands import rule_settings, scope_label
from coordinator.fleet.quotas.model import SHOWN, has_counter
from coordinator.ui.routing import Context, View, gather


async def read_quotas(view: View, user: str) -> Context:
    """Return the limits of one user or, with "", the shared limits and the rules."""
    quotas = view.cluster.quotas
    reads: Context = {"usage": view.read(quotas.usage, user)}
    if not user:
        reads["policy"] = view.read(quotas.policy)
    context = await gather(**reads)
    return context | {"limits": SHOWN, "has_counter": has_counter, "settings": rule_settings, "label": scope_label}
