"""Hold reservations for the attempts of one instance.

A task that some limit on task resources applies to holds an *allocation* while its handler runs. Other tasks reach the
ledger only through `ctx.quota`. The instance renews all of its reservations, so they expire only if it dies.

A renewal also reports what a model call has used so far, which is charged if the reservation expires. Until then the
call's hold protects the limits. Most calls end before their first renewal.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from cachetools import LRUCache

from coordinator.api.v1.quota_pb2 import QuotaDecision, QuotaOperation, RenewQuota, ReserveQuota, SettleQuota
from coordinator.common.model import Clock
from coordinator.common.model.errors import CoordinatorError, GrantExpired, QuotaExceeded, QuotaTooSmall
from coordinator.common.model.usage import Usage
from coordinator.common.runtime.ticks import next_tick
from coordinator.fleet.quotas.client import AsyncQuotasClient
from coordinator.fleet.quotas.model import BUDGETS, TASK_RESOURCES, TTL_S_MAX
from coordinator.fleet.quotas.policy import Amounts, Subject
from worker_agent.common.protocol.requests import ReserveTokens
from worker_agent.tasks.quotas.account import HELD_RETRY_MS
from worker_agent.tasks.quotas.attempt import BudgetSpent
from worker_agent.tasks.quotas.holds import STOPPED_CALLS_MAX, HeldBack, WaitingAttempts
from worker_agent.tasks.quotas.rates import USERS_MAX, UserRates

TTL_LEASES = 3
"""A reservation lives for this many task leases, and is renewed at least once per lease."""
TTL_S_MIN = 5.0
RECHECK_S_MAX = 10.0
"""A throttled task tries again after at most this long, so that it notices a raised limit."""
RENEWAL_S_MAX = 10.0
"""The longest interval, in seconds, between two renewals of a reservation.

Even with long leases, the death of an instance leaves only this much of a streamed reply's usage unreported.
"""
ROUNDS_PER_RENEWAL = 4
"""How many batches of renewals are sent per renewal interval. The renewals of a batch share a commit.

Each reservation is in every fourth batch, counted from when it was opened.
"""
CROWDED_S = 5.0
"""After being full, an instance takes one new task at a time for this long."""


class InstanceFull(QuotaExceeded):
    """This instance's quota has no room for another task's resources. Another instance's may have."""


@dataclass(slots=True)
class _OpenReservation:
    rounds: int = 0
    usage: Usage | None = None
    """The call's usage so far, if reported. Every renewal repeats it, as the router drops renewals in an outage."""


class InstanceQuotas:
    """An instance's access to the ledger. Calls `on_change` when `spare_slots` has changed."""

    def __init__(
        self, client: AsyncQuotasClient, instance_id: str, clock: Clock, lease_s: float, on_change: Callable[[], None]
    ) -> None:
        self.rates = UserRates(client, instance_id, clock)
        self.overdrawn: LRUCache[tuple[str, str], ReserveTokens] = LRUCache(USERS_MAX)
        """By user and task name, a call that was sent before its reservation and exceeded a limit."""
        self.waiting = WaitingAttempts()
        self._client = client
        self._id = instance_id
        self._clock = clock
        self._ttl_s = min(max(TTL_LEASES * lease_s, TTL_S_MIN), TTL_S_MAX)
        self._on_change = on_change
        self._open: dict[str, _OpenReservation] = {}
        self._stopped_users: dict[str, str] = {}
        """By reservation id, the user of each stopped model call whose response is still being read."""
        self._stopped_counts: Counter[str] = Counter()
        self._full_until_s = -math.inf

    @property
    def limits(self) -> Amounts:
        """The limits of the whole instance."""
        return self._client.policy_cache.latest().limits(Subject("instance", self._id))

    @property
    def spare_slots(self) -> int | None:
        """How many free slots the instance may report after its quota was full (0 or 1), or None for no restriction."""
        since_s = self._clock.monotonic() - self._full_until_s
        if since_s < 0:
            return 0
        return 1 if since_s < CROWDED_S else None

    async def keep_renewing(self) -> None:
        """Renew the open reservations until cancelled."""
        self._client.policy_cache.latest()  # Start loading it before the first task arrives.
        renewal_s = min(self._ttl_s / TTL_LEASES, RENEWAL_S_MAX)
        while True:
            await next_tick(renewal_s / ROUNDS_PER_RENEWAL)
            for reservation_id, reservation in self._open.items():
                reservation.rounds += 1
                if reservation.rounds % ROUNDS_PER_RENEWAL == 0:
                    self._renew(reservation_id)

    async def reserve(self, request: ReserveQuota) -> str:
        """Reserve one paid call and return the id. Raises QuotaExceeded, also while the ledger is unavailable."""
        stopped_count = self._stopped_counts[request.user]
        is_new_model_call = "tokens" in request.hold and not request.is_sent
        if request.user and is_new_model_call and stopped_count >= STOPPED_CALLS_MAX:
            reason = f"{stopped_count} stopped model calls of this user have not ended yet"
            raise HeldBack(reason, HELD_RETRY_MS / 1000, usage=stopped_count)
        request.instance = self._id
        request.ttl_s = self._ttl_s
        try:
            return self._accept(await self._client.router.reserve(request))
        except QuotaExceeded, QuotaTooSmall, GrantExpired:
            raise
        except CoordinatorError as error:
            raise QuotaExceeded(f"the quota ledger is unavailable: {error}") from None

    def report(self, reservation_id: str, usage: Usage) -> None:
        """Note what to charge for an open model call if this instance dies. The next renewal tells the ledger."""
        self._open[reservation_id].usage = usage

    def detach(self, reservation_id: str, user: str, usage: Usage) -> None:
        """Keep a stopped call's reservation beyond its attempt, until `settle`."""
        self._stopped_users[reservation_id] = user
        self._stopped_counts[user] += 1
        self.report(reservation_id, usage)
        self._renew(reservation_id)

    def settle(self, reservation_id: str, usage: Usage) -> None:
        """Close a model call in the background, ahead of any later reservation from this instance."""
        self._open.pop(reservation_id, None)
        if reservation_id in self._stopped_users:
            self._stopped_counts -= Counter([self._stopped_users.pop(reservation_id)])  # This also drops a zero.
        settle = SettleQuota(usage=usage.to_proto())
        self._client.router.apply_soon(QuotaOperation(reservation_id=reservation_id, settle=settle))

    async def allocate(self, request: ReserveQuota, priority: str) -> str:
        """Reserve the resources that a task holds while it runs. Return the reservation id, or "" if no limit applies.

        Raises:
            CoordinatorError: InstanceFull, QuotaExceeded or QuotaTooSmall, or the ledger is unavailable.
        """
        policy = await self._client.policy_cache.get()
        self.rates.admit(request.user)
        if not policy.is_limited(TASK_RESOURCES, request.user, self._id):
            return ""
        request.instance = self._id
        request.ttl_s = self._ttl_s
        request.hold.update(policy.task_hold(request.user, self._id, priority))
        decision = await self._client.router.reserve(request)
        if decision.scope in ("instance", "unreserved"):
            delay_s = decision.throttle_delay_ms / 1000
            self._full_until_s = self._clock.monotonic() + delay_s
            self._on_change()
            asyncio.get_running_loop().call_later(delay_s + 0.01, self._on_change)
            raise InstanceFull(decision.reason, delay_s)
        if self.spare_slots is not None:
            self._on_change()
        return self._accept(decision)

    def release(self, allocation_id: str) -> None:
        """Release the resources that `allocate` has reserved for a task."""
        self._open.pop(allocation_id, None)
        self._client.router.settle_soon(allocation_id, {})
        if self.spare_slots is not None:
            self._full_until_s = min(self._full_until_s, self._clock.monotonic())
            self._on_change()

    def _renew(self, reservation_id: str) -> None:
        usage = self._open[reservation_id].usage
        is_detached = reservation_id in self._stopped_users
        renew = RenewQuota(usage=usage.to_proto() if usage else None, is_detached=is_detached)
        self._client.router.apply_soon(QuotaOperation(reservation_id=reservation_id, renew=renew))

    def _accept(self, decision: QuotaDecision) -> str:
        if not decision.allowed:
            delay_s = decision.throttle_delay_ms / 1000
            # The delay is short if only open reservations are in the way, because they may cost less than they hold.
            if decision.limit_name in BUDGETS and delay_s > RECHECK_S_MAX:
                raise BudgetSpent(decision.reason, RECHECK_S_MAX, renews_unix_ms=round(1000 * decision.retry_after))
            if decision.limit_name in BUDGETS and decision.scope == "user":
                raise HeldBack(decision.reason, delay_s, usage=decision.current_usage)
            raise QuotaExceeded(decision.reason, min(delay_s, RECHECK_S_MAX))
        self._open[decision.reservation_id] = _OpenReservation()
        return decision.reservation_id
