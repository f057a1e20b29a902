"""Budgets in money for `AppTester`, whose own ledger knows only tokens."""

import math
from collections import defaultdict

import pytest

from coordinator.api.v1.quota_pb2 import ReserveQuota
from coordinator.common.model.usage import Usage
from worker_agent.tasks.quotas.attempt import BudgetSpent
from worker_agent.testing.services import MemoryLedger


class Wallets:
    """What each user has spent since this was created, and may spend."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.spent_usd: dict[str, float] = defaultdict(float)
        self.budgets_usd: dict[str, float] = {}
        monkeypatch.setattr(MemoryLedger, "reserve", self._reserve)
        monkeypatch.setattr(MemoryLedger, "settle", self._settle)

    async def _reserve(self, request: ReserveQuota) -> str:
        left_usd = self.budgets_usd.get(request.user, math.inf) - self.spent_usd[request.user]
        if request.usage.cost_usd > left_usd and not request.is_sent:
            raise BudgetSpent("the budget is spent", 10, renews_unix_ms=1)
        return request.user

    def _settle(self, user: str, usage: Usage) -> None:
        self.spent_usd[user] = round(self.spent_usd[user] + (usage.cost_usd or 0), 6)
