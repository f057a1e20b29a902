"""Answer frequent quota checks locally, from *slices* of the budget that a client leases from the ledger.

A slice is an ordinary reservation, so leasing never exceeds a limit. It can cause an early refusal, because other
clients cannot use a slice until it is returned, after at most `LEASE_S`. A slice's size follows the recent demand, so a
user with occasional requests holds none. The ledger grants at most a quarter of the remaining budget.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

from coordinator.api.v1.quota_pb2 import QuotaDecision, ReserveQuota
from coordinator.common.model import Clock
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.runtime.shielding import shield
from coordinator.fleet.quotas.model import AMOUNT_MAX

if TYPE_CHECKING:
    from coordinator.fleet.quotas.router import LedgerRouter

LEASE_S = 1.0
LEASES_MAX = 10_000
GROWTH = 4
ALLOWED = QuotaDecision(allowed=True)

Key = tuple[str, str, str]
"""Resource, user and instance."""


@dataclass(slots=True)
class _Lease:
    decision: QuotaDecision
    """The ledger's answer. A refusal is kept too, so that a flood does not reach the ledger."""
    amount: float
    """The amount of the check that asked the ledger."""
    until_s: float
    timer: asyncio.TimerHandle
    size: float
    used: float = 0


class Leases:
    """The slices that one client holds. Bound to one event loop."""

    def __init__(self, router: LedgerRouter, clock: Clock) -> None:
        self._router = router
        self._clock = clock
        self._leases: dict[Key, _Lease] = {}
        self._fetches: dict[Key, asyncio.Future[CoordinatorError | None]] = {}

    def close(self) -> None:
        """Give the unused part of every slice back to the ledger."""
        for key in list(self._leases):
            self._return(key)

    async def take(self, key: Key, amount: float) -> QuotaDecision:
        """Charge an amount if the limits allow it. Raises CoordinatorError."""
        while True:
            lease = self._leases.get(key)
            if lease is not None and self._clock.monotonic() < lease.until_s:
                if lease.used + amount <= lease.size:
                    lease.used += amount
                    return ALLOWED
                if amount == lease.amount and not lease.decision.allowed:
                    return lease.decision
            if key not in self._fetches:
                return await self._fetch(key, amount, GROWTH * (lease.used + amount) if lease else 0)
            if error := await shield(self._fetches[key]):
                raise error

    async def _fetch(self, key: Key, amount: float, size: float) -> QuotaDecision:
        """Charge an amount at the ledger, and replace the lease with a slice of up to `size`."""
        (resource, user, instance), loop = key, asyncio.get_running_loop()
        hold = {resource: min(size, AMOUNT_MAX)}
        request = ReserveQuota(user=user, instance=instance, spend={resource: amount}, hold=hold, is_slice=True)
        self._return(key)
        self._fetches[key], failure = loop.create_future(), None
        # Count the lease from the request, so that it ends long before the reservation can expire.
        started_s = self._clock.monotonic()
        try:
            decision = await self._router.reserve(request)
        except CoordinatorError as error:
            failure = None if isinstance(error, InvalidRequest) else error  # Other waiters' amounts may be valid.
            raise
        finally:
            self._fetches.pop(key).set_result(failure)
        if len(self._leases) >= LEASES_MAX:
            self._return(next(iter(self._leases)))
        valid_s = LEASE_S if decision.allowed else min(LEASE_S, decision.throttle_delay_ms / 1000)
        timer = loop.call_later(valid_s, self._return, key)
        self._leases[key] = _Lease(decision, amount, started_s + valid_s, timer, decision.held.get(resource, 0))
        return ALLOWED if decision.allowed else decision

    def _return(self, key: Key) -> None:
        if lease := self._leases.pop(key, None):
            lease.timer.cancel()
            if lease.decision.allowed:
                self._router.settle_soon(lease.decision.reservation_id, {key[0]: lease.used})
