"""Measure the daily and monthly budgets that users share, for the alerts that name them. Pure.

A user's own budget is left out: it stops nobody else, and notes must not name users.
"""

from __future__ import annotations

from collections.abc import Iterable

from coordinator.features.monitoring.samples import Sample
from coordinator.features.quotas.model import BUDGETS, UNCACHED_PER_DAY, format_amount
from coordinator.features.quotas.policy import CLUSTER, Subject
from worker_agent.quotas.account import Account, Shortage, rounded

REFUSAL_MS = 300_000
"""How long a refusal counts. Blocked tasks ask again every 10 s, but refused clients may take longer."""
IDLE_MS = 3_600_000
"""An instance that has used nothing for this long may be gone, so its budget is no longer reported."""
NEARLY_SPENT_SHARE = 0.8


class SharedBudgets:
    """Remembers what the shared budgets have refused. After a failover, the next refusal restores that."""

    def __init__(self) -> None:
        self._refused: dict[tuple[Subject, str], tuple[int, float]] = {}
        """The latest time and amount, by subject and limit."""

    @property
    def subjects(self) -> set[Subject]:
        """The accounts that `measure` needs even if they have no row."""
        return {CLUSTER, *(subject for subject, _ in self._refused)}

    def on_refusal(self, shortages: Iterable[Shortage], now_ms: int) -> None:
        """Record all limits that a reservation would have exceeded."""
        for each in shortages:
            if each.subject.scope != "user" and each.limit_name in BUDGETS:
                self._refused[each.subject, each.limit_name] = now_ms, each.amount

    def measure(self, accounts: Iterable[Account], now_ms: int) -> Sample:
        """Return `budget_percent`, `budgets_spent` and `uncached_tokens_today`, given the stored shared accounts."""
        self._refused = {key: each for key, each in self._refused.items() if now_ms - each[0] < REFUSAL_MS}
        sample, needed = Sample({"budget_percent": 0, "budgets_spent": 0}), self.subjects
        for account in sorted(accounts, key=lambda each: each.subject):  # The cluster is first.
            if account.subject not in needed and now_ms - account.time_ms >= IDLE_MS:
                continue
            account.advance(now_ms)
            if account.subject == CLUSTER:
                sample.values["uncached_tokens_today"] = account.charged.get(UNCACHED_PER_DAY, 0)
            for name in (name for name in BUDGETS if name in account.limits):
                used, limit = account.charged.get(name, 0), account.limits[name]
                if limit and (percent := 100 * used / limit) > sample.values["budget_percent"]:
                    sample.values["budget_percent"] = percent
                    sample.notes["budget_percent"] = _describe(account, name, "is at")
                if self._is_blocking(account, name):
                    sample.add("budgets_spent", 1)
                    sample.notes.setdefault("budgets_spent", _describe(account, name, "is spent, at"))
        return sample

    def _is_blocking(self, account: Account, name: str) -> bool:
        """Return whether a budget would refuse the same amount again, even with no reservation open."""
        if (refused := self._refused.get((account.subject, name))) is None:
            return False
        used, limit, amount = account.charged.get(name, 0), account.limits[name], refused[1]
        if amount > limit:  # A request for more than the whole budget is its caller's mistake.
            return used >= NEARLY_SPENT_SHARE * limit
        return rounded(name.partition("_")[0], used + amount - limit) > 0


def _describe(account: Account, name: str, state: str) -> str:
    owner, target = "the cluster", "cluster"
    if account.subject != CLUSTER:
        owner = target = f"instance {account.subject.name}"
    amounts = f"{format_amount(account.charged.get(name, 0))} of {format_amount(account.limits[name])}"
    return f"{owner}'s {name} {state} {amounts}, and `clusterctl quota set {target} {name}=AMOUNT` raises it"
