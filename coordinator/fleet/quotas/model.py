"""The names of resources and limits, and the validation of amounts."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.keys import SYSTEM_PREFIX

LEDGER_KEY = f"{SYSTEM_PREFIX}quotas"
"""The primary of this system key's shard hosts the ledger."""


class Rate(NamedTuple):
    """The limit of a measured resource."""

    limit: str
    amount_per_s: float
    """The amount per second that a limit of 1 allows."""


MEASURED = {
    "disk_mb": Rate("disk_mb_per_s", 1),
    "network_mb": Rate("network_mbps", 1 / 8),
    "program_cpu_s": Rate("program_cores", 1),
}
"""Resources that each worker measures, and throttles to a user's rate. The ledger keeps daily and monthly totals."""
USER_RATES = tuple(rate.limit for rate in MEASURED.values())
RANKED = ("tokens", "usd", *MEASURED)
"""The resources whose top users are known."""
CONSUMABLES = ("tokens", "usd", "requests", "submissions")
"""Resources that are used up. Each has a rate, a burst, and daily and monthly budgets."""
UNCACHED_PER_DAY = "uncached_tokens_per_day"
UNCACHED_BUDGETS = (UNCACHED_PER_DAY, "uncached_tokens_per_month")
"""Further budgets of the resource "tokens". They leave out the input that a provider has read from its cache."""
USD_PER_DAY = "usd_per_day"
UNPRICED_PER_DAY = "unpriced_tokens_per_day"
"""Part of the built-in budget, for the tokens of models without a price. A rule cannot set it."""
OTHER_USD_PER_DAY = "other_usd_per_day"
"""Part of the built-in budget, for what has no tokens, such as SMS and phone calls. A rule cannot set it."""
TASK_RESOURCES = ("tasks", "cpu_cores", "memory_gb", "disk_mb_per_s", "network_mbps")
"""What a task holds while it runs."""
GAUGES = ("concurrency", *TASK_RESOURCES)
"""Resources that are held and then returned. Each has one limit, of the same name."""
RESOURCES = (*CONSUMABLES, *GAUGES)
LIMITS = (
    *(f"{name}_{kind}" for name in CONSUMABLES for kind in ("per_min", "burst", "per_day", "per_month")),
    *UNCACHED_BUDGETS,
    *GAUGES,
    "program_cores",
)
_ALL_LIMITS = (*LIMITS, UNPRICED_PER_DAY, OTHER_USD_PER_DAY)
SHOWN = (*_ALL_LIMITS, *(f"{name}_per_{period}" for name in MEASURED for period in ("day", "month")))
"""The limits and counters of an account, in the order of display."""
BUDGETS = tuple(name for name in _ALL_LIMITS if name.endswith(("_per_day", "_per_month")))
BALANCE_SCOPES = ("user", "no-user", "instance", "cluster")
"""The scopes whose balance an operator can reset."""
SINGLE_SCOPES = ("no-user", "cluster")
"""Those of them that have one account, without a name."""

AMOUNT_MAX = 1e13
USD_DIGITS = 10
"""One token can cost a hundred-millionth of a dollar."""
OPERATIONS_MAX = 500
"""Operations per call."""
BATCH_OPERATIONS = 200
"""Operations that a client sends, and that the ledger applies, together. They hold its event loop for about 40 ms."""
DEFAULT_TTL_S = 60.0
TTL_S_MAX = 3_600.0
TOP_USERS_MAX = 100


def check_amount(name: str, amount: float) -> None:
    """Raise InvalidRequest unless an amount is a finite, non-negative number."""
    if not isinstance(amount, int | float) or not 0 <= amount <= AMOUNT_MAX:
        raise InvalidRequest(f"invalid amount {amount!r} for {name}; use a number from 0 to {AMOUNT_MAX:g}")


def check_choice(what: str, name: str, choices: Collection[str]) -> None:
    """Raise InvalidRequest unless a name is one of the choices."""
    if name not in choices:
        raise InvalidRequest(f"unknown {what} {name[:64]!r}; use one of {', '.join(choices)}")


def check_amounts(amounts: Mapping[str, float], names: Collection[str], what: str = "resource") -> None:
    """Raise InvalidRequest for the first unknown name or invalid amount, in sorted order."""
    for name in sorted(amounts):
        check_choice(what, name, names)
        check_amount(name, amounts[name])


def has_counter(scope: str, limit: str) -> bool:
    """Return whether the ledger knows the current use of a limit. It does not for a rate."""
    return not limit.endswith("_per_min") and not (scope == "user" and limit in USER_RATES)


def format_amount(amount: float) -> str:
    """Format an amount with thousands separators and at most two decimals, or six if it is below 1."""
    return f"{amount:,.{6 if amount < 1 else 2}f}".rstrip("0").rstrip(".")
