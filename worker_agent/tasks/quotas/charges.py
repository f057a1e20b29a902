"""What a paid call adds to the counters of an account. Pure."""

from __future__ import annotations

from worker_agent.tasks.quotas.history import Counts

CACHED_TOKENS = "cached_tokens"
"""The resource name for cached input tokens: the part of "tokens" that the budgets of uncached tokens leave out."""
UNPRICED_TOKENS = "unpriced_tokens"
"""The resource name for the tokens of calls whose price is unknown."""
OTHER_USD = "other_usd"
"""The resource name for the cost of calls that have no tokens, such as an SMS."""
MARGINS = {"tokens": "tokens_margin", "usd": "usd_margin", UNPRICED_TOKENS: "unpriced_tokens_margin"}
"""By resource, the name under which its *margin* is held: a call's maximum use minus its reserved amount.

Only a user's own budgets count margins.
"""
CACHED_DISCOUNT = 0.9
"""The discount on cached tokens that is assumed for an unpriced model. Most providers bill them at a tenth."""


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
    """Return the UNPRICED_TOKENS or OTHER_USD that a call must reserve in addition to `hold`.

    The built-in budget limits these two resources, which no client requests by name.
    """
    if estimate.unpriced_calls:
        return {UNPRICED_TOKENS: hold.get("tokens", 0)}
    if "usd" in hold and not hold.get("tokens"):
        return {OTHER_USD: hold["usd"]}
    return {}


def margins(hold: dict[str, float], most: Counts) -> dict[str, float]:
    """Return by how much a call's maximum usage, `most`, exceeds `hold`, keyed by the names in MARGINS.

    The call reserves these amounts too, so that its user's budgets allow for the worst case.
    """
    amounts_max = charges_of(most)
    excess = {margin: amounts_max.get(resource, 0) - hold.get(resource, 0) for resource, margin in MARGINS.items()}
    return {margin: amount for margin, amount in excess.items() if amount > 0}
