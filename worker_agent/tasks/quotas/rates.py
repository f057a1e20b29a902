"""Add up what each user's sandboxes, browser pages and blobs use of this worker's disk, network and CPU.

The ledger keeps only the totals. A user's use is reported once it reaches a whole unit, so an ordinary turn needs no
message.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Protocol

from cachetools import LRUCache

from coordinator.api.v1.quota_pb2 import ReserveQuota
from coordinator.common.model import Clock
from coordinator.common.model.errors import CoordinatorError, QuotaExceeded
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.fleet.quotas.client import AsyncQuotasClient
from coordinator.fleet.quotas.model import MEASURED
from worker_agent.tasks.quotas.buckets import Buckets

USERS_MAX = 10_000
BEHIND_S_MAX = 5.0
"""No task starts on this instance for a user whose bucket needs more seconds than this to repay its debt.

Running tasks are throttled as they use resources, so a debt rarely gets that large.
"""


@dataclass
class _User:
    buckets: Buckets = field(default_factory=Buckets)
    unreported: Counter[str] = field(default_factory=Counter)
    is_reporting: bool = False


class Rates(Protocol):
    """The part of `UserRates` that an attempt uses."""

    def buckets(self, user: str) -> Buckets: ...

    def add(self, user: str, amounts: Mapping[str, float], grant: bytes) -> None: ...


class UserRates:
    """The rate limits of one instance's recent users."""

    def __init__(self, client: AsyncQuotasClient, instance_id: str, clock: Clock) -> None:
        self._client = client
        self._id = instance_id
        self._clock = clock
        self._users: LRUCache[str, _User] = LRUCache(USERS_MAX)
        self._reports = BackgroundTasks()

    def buckets(self, user: str) -> Buckets:
        """Return a user's buckets, with the current rates."""
        buckets = self._users.setdefault(user, _User()).buckets
        buckets.set_rates(self._client.policy_cache.latest().rates_per_s(user), self._clock.monotonic())
        return buckets

    def admit(self, user: str) -> None:
        """Raise QuotaExceeded if a user's next task must wait for what earlier ones have used."""
        if user not in self._users:
            return
        for resource in MEASURED:
            if self.buckets(user).by_resource[resource].delay_s(self._clock.monotonic()) > BEHIND_S_MAX:
                raise QuotaExceeded(f"user {user!r} is over the limit {MEASURED[resource].limit}", BEHIND_S_MAX)

    def add(self, user: str, amounts: Mapping[str, float], grant: bytes) -> None:
        """Add used amounts to a user's buckets, and report them to the ledger once one reaches a whole unit.

        `grant` is the attempt's signed grant, which authorizes the report.
        """
        self.buckets(user).add(amounts, self._clock.monotonic())
        known = self._users[user]
        known.unreported.update(amounts)
        if max(known.unreported.values(), default=0) >= 1 and not known.is_reporting:
            known.is_reporting = True
            self._reports.spawn(self._report(user, known, grant))

    async def _report(self, user: str, known: _User, grant: bytes) -> None:
        """Report the use by settling an empty reservation, because a settlement is idempotent."""
        with suppress(CoordinatorError):  # The next report includes this one.
            decision = await self._client.router.reserve(ReserveQuota(user=user, instance=self._id, grant=grant))
            self._client.router.settle_soon(decision.reservation_id, dict(known.unreported))
            known.unreported.clear()
        known.is_reporting = False
