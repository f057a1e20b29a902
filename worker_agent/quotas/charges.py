"""What a paid call adds to the counters of an account. Pure."""

from __future__ import annotations

from worker_agent.quotas.history import Counts

CACHED_TOKENS = "cached_tokens"
"""The part of "tokens" that the budgets of uncached tokens leave out."""
UNPRICED_TOKENS = "unpriced_tokens"
"""The tokens of calls whose price is unknown."""
OTHER_USD = "other_usd"
"""The cost of calls that have no tokens, such as an SMS."""
CACHED_DISCOUNT = 0.9
"""Assumed for a model without a price. Most providers bill cached input at a tenth."""


def charges_of(counts: Counts) -> dict[str, float]:
    """Return the amounts of one call, by resource."""
    tokens = counts.input_tokens + counts.output_tokens
    charges = {"tokens": tokens, CACHED_TOKENS: counts.cached_tokens, "usd": counts.cost_usd}
    if counts.unpriced_calls:
        charges[UNPRICED_TOKENS] = tokens - CACHED_DISCOUNT * counts.cached_tokens
    elif not tokens:
        charges[OTHER_USD] = counts.cost_usd
    return charges


def correction(*, charged: Counts, actual: Counts) -> dict[str, float]:
    """Return what to add for a call that has been charged an estimate already. Amounts may be negative."""
    difference = charges_of(actual)
    for resource, amount in charges_of(charged).items():
        difference[resource] = difference.get(resource, 0) - amount
    return difference


def built_in_hold(hold: dict[str, float], estimate: Counts) -> dict[str, float]:
    """Return what a call must also hold for the built-in budget, whose resources no client names."""
    if estimate.unpriced_calls:
        return {UNPRICED_TOKENS: hold.get("tokens", 0)}
    if "usd" in hold and not hold.get("tokens"):
        return {OTHER_USD: hold["usd"]}
    return {}
