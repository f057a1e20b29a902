"""Measure the daily and monthly budgets that are not one user's, for the alerts that name them. No I/O.

A user's own budget is left out: it stops nobody else, and notes must not name users.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from coordinator.common.metrics.samples import Sample
from coordinator.fleet.quotas.model import (
    BUDGETS,
    OTHER_USD_PER_DAY,
    UNCACHED_PER_DAY,
    UNPRICED_PER_DAY,
    USD_PER_DAY,
    format_amount,
)
from coordinator.fleet.quotas.policy import CLUSTER, DEFAULT_UNPRICED_PER_DAY, DEFAULT_USD_PER_DAY, NO_USER, Subject
from worker_agent.tasks.quotas.account import Account, Shortage, rounded

REFUSAL_MS = 300_000
"""Milliseconds for which a refusal can keep a shared budget reported as spent.

Blocked tasks ask again every 10 s, but refused clients may take longer.
"""
IDLE_MS = 3_600_000
"""An instance that has used nothing for this long may be gone, so its budget is no longer reported."""
NEARLY_SPENT_SHARE = 0.8
UNPRICED_TOKEN_USD = DEFAULT_USD_PER_DAY / DEFAULT_UNPRICED_PER_DAY
"""The price in USD that `usd_today` assumes for a token of an unpriced model, so that its alert includes them."""
_REPLACED_BY = {UNPRICED_PER_DAY: "tokens_per_day", OTHER_USD_PER_DAY: USD_PER_DAY}
"""For each part of the built-in budget that a rule cannot set, the limit that replaces it."""


class _Refusal(NamedTuple):
    time_ms: int
    amount: float


class SharedBudgets:
    """Computes the metrics of the budgets that no one user owns, from their accounts and recent refusals.

    Refusals are kept only in memory. After a failover, a budget that has a remainder counts as spent again from its
    next refusal.
    """

    def __init__(self) -> None:
        self._refused: dict[tuple[Subject, str], _Refusal] = {}
        """The latest refusal of each shared budget, by subject and limit name."""

    @property
    def subjects(self) -> set[Subject]:
        """The accounts that `measure` needs even if they have no row."""
        return {CLUSTER, NO_USER, *(subject for subject, _ in self._refused)}

    def on_refusal(self, shortages: Iterable[Shortage], now_ms: int) -> None:
        """Record all limits that a reservation would have exceeded."""
        for each in shortages:
            if each.subject.scope != "user" and each.limit_name in BUDGETS:
                self._refused[each.subject, each.limit_name] = _Refusal(now_ms, each.amount)

    def measure(self, accounts: Iterable[Account], now_ms: int) -> Sample:
        """Return the metrics of the budgets and the cluster's totals, given the stored shared accounts."""
        self._refused = {key: each for key, each in self._refused.items() if now_ms - each.time_ms < REFUSAL_MS}
        sample = Sample({"budget_percent": 0, "budgets_spent": 0})
        needed = self.subjects
        for account in sorted(accounts, key=lambda each: each.subject):  # The cluster is first.
            if account.subject not in needed and now_ms - account.time_ms >= IDLE_MS:
                continue
            account.advance(now_ms)
            if account.subject == CLUSTER:
                unpriced_usd = UNPRICED_TOKEN_USD * account.charged.get(UNPRICED_PER_DAY, 0)
                sample.values["usd_today"] = account.charged.get(USD_PER_DAY, 0) + unpriced_usd
                sample.values["uncached_tokens_today"] = account.charged.get(UNCACHED_PER_DAY, 0)
            for name in BUDGETS:
                if name in account.limits:
                    self._add_budget(sample, account, name)
        return sample

    def _add_budget(self, sample: Sample, account: Account, name: str) -> None:
        limit = account.limits[name]
        percent = 100 * account.charged.get(name, 0) / limit if limit else 0
        if percent > sample.values["budget_percent"]:
            sample.values["budget_percent"] = percent
            sample.notes["budget_percent"] = _describe(account, name, "is at")
        if percent >= 100 or self._is_blocking(account, name):
            sample.add("budgets_spent", 1)
            sample.notes.setdefault("budgets_spent", _describe(account, name, "is spent, at"))

    def _is_blocking(self, account: Account, name: str) -> bool:
        """Return whether a budget would refuse the same amount again, even with no reservation open."""
        refusal = self._refused.get((account.subject, name))
        if refusal is None:
            return False
        used = account.charged.get(name, 0)
        limit = account.limits[name]
        if refusal.amount > limit:  # A request for more than the whole budget is its caller's mistake.
            return used >= NEARLY_SPENT_SHARE * limit
        resource = name.partition("_")[0]
        return rounded(resource, used + refusal.amount - limit) > 0


def _describe(account: Account, name: str, state: str) -> str:
    if account.subject == CLUSTER:
        target = "cluster"
        budget = f"the cluster's {name}"
    elif account.subject == NO_USER:
        target = NO_USER.scope
        budget = f"the {name} of the tasks without a user"
    else:
        target = f"instance {account.subject.name}"
        budget = f"{target}'s {name}"
    amounts = f"{format_amount(account.charged.get(name, 0))} of {format_amount(account.limits[name])}"
    setting = _REPLACED_BY.get(name, name)
    return f"{budget} {state} {amounts}, and `clusterctl quota set {target} {setting}=AMOUNT` raises it"
