"""The client namespace for quotas."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from datetime import UTC, date, datetime

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import quota_pb2
from coordinator.api.v1.quota_pb2 import GetQuotaUsageRequest, GetQuotaUsageResponse, QuotaOperation
from coordinator.api.v1.quota_pb2_grpc import QuotaPolicyServiceStub
from coordinator.api.v1.quota_types_pb2 import QuotaRule, SetQuota
from coordinator.common.model import SystemClock
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Connection, Namespace
from coordinator.common.rpc.masters import LINEARIZABLE, new_request_id
from coordinator.fleet.quotas import router
from coordinator.fleet.quotas.leases import ALLOWED, Leases
from coordinator.fleet.quotas.model import CONSUMABLES, DEFAULT_TTL_S, TOP_USERS_MAX, check_amount, check_choice
from coordinator.fleet.quotas.policy_cache import PolicyCache
from coordinator.fleet.quotas.usage import DIMENSIONS, ERASED_USER, UsageTotal, add_model_call, usage_of_total

REFRESH_TIMEOUT_S = 2.0
_ALLOWED = from_proto(records.QuotaDecision, ALLOWED)
"""Converted once, because that takes longer than a check from a leased slice."""


class AsyncQuotasClient(Namespace):
    """`cluster.quotas`: limits, usage and reservations."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        masters = connection.masters
        self.router = router.LedgerRouter(connection.state_calls, masters.timeout_s)
        self.policy_cache = PolicyCache(lambda request: self._get_policy(request, REFRESH_TIMEOUT_S), masters.digests)
        self._leases = Leases(self.router, SystemClock())
        self.cleanup = AsyncExitStack()
        """Returns the leased slices and stops the background work when the cluster client closes."""
        connection.on_close(self.cleanup.aclose)
        self.cleanup.push_async_callback(self.policy_cache.close)
        self.cleanup.push_async_callback(self.router.close)
        self.cleanup.callback(self._leases.close)

    async def set(
        self,
        scope: str,
        name: str = "",
        *,
        limits: Mapping[str, float | None] | None = None,
        tier: str = "",
        profile: str = "",
        reset: bool = False,
        request_id: str = "",
    ) -> None:
        """Change the rule of a scope, or of one user or instance.

        Args:
            scope: "user", "no-user", "instance", "reserve", "cluster" or "task".
            name: One user or instance. By default, each of them.
            limits: Values by limit name, such as "tokens_per_day". None means unlimited.
            tier: For users: "free", "basic", "premium" or "enterprise".
            profile: For the cluster: "default", "dev", "reference" or "unlimited".
            reset: Remove the settings that are not given. Otherwise they stay as they are.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            DefiniteError: A name or a value is invalid.

        Examples:
            ```python
            await cluster.quotas.set("user", "ann", limits={"tokens_per_day": 2_000_000})
            ```
        """
        rule = QuotaRule(scope=scope, name=name, tier=tier, profile=profile)
        for limit, value in (limits or {}).items():
            if value is None:
                rule.unlimited.append(limit)
            else:
                check_amount(limit, value)
                rule.limits[limit] = value
        change = SetQuota(rule=rule, reset=reset)
        request = quota_pb2.SetQuotaRequest(change=change, request_id=request_id or new_request_id())
        await self._masters.call(lambda link: link.stub(QuotaPolicyServiceStub).SetQuota, request)
        with suppress(CoordinatorError):  # This makes the ledger load the rules now instead of at its next poll.
            await self.router.call("GetQuotaUsage", GetQuotaUsageRequest(), REFRESH_TIMEOUT_S)

    async def reset_balance(
        self, scope: str, name: str = "", *, amounts: Mapping[str, float] | None = None
    ) -> records.ResetQuotaBalanceResponse:
        """Correct wrong charges: set what a user, an instance or the cluster has used. Only for operators.

        The cluster's balance changes by as much as a user's. The usage history stays as it is. Safe to repeat.

        Args:
            scope: "user", "no-user", "instance" or "cluster".
            name: The user or instance.
            amounts: What was really used, by budget, such as "usd_per_month". All other counters become zero.

        Raises:
            InvalidRequest: A name or an amount is invalid.
        """
        request = quota_pb2.ResetQuotaBalanceRequest(scope=scope, name=name, amounts=amounts)
        total = quota_pb2.ResetQuotaBalanceResponse()
        while not total.is_done:
            response = await self.router.call_directly("ResetQuotaBalance", request)
            total.corrections.extend(response.corrections)
            total.released_reservations += response.released_reservations
            total.is_done = response.is_done
        return from_proto(records.ResetQuotaBalanceResponse, total)

    async def policy(self) -> records.GetQuotaPolicyResponse:
        """Return the rules that operators have set."""
        request = quota_pb2.GetQuotaPolicyRequest(consistency=LINEARIZABLE)
        return from_proto(records.GetQuotaPolicyResponse, await self._get_policy(request, self._masters.timeout_s))

    async def usage(self, user: str = "", instance: str = "") -> records.GetQuotaUsageResponse:
        """Return the limits and usage of a user, the cluster and an instance. A usage of zero is omitted.

        Args:
            user: The user's id; empty for the defaults, and for the account of the tasks without a user.
            instance: The instance's id; empty for the defaults.
        """
        return from_proto(
            records.GetQuotaUsageResponse, await self._get_usage(GetQuotaUsageRequest(user=user, instance=instance))
        )

    async def top(self, limit: int = 20, *, by: str = "tokens") -> records.GetQuotaUsageResponse:
        """Return the accounts of the users who have used the most today (UTC).

        Args:
            limit: The most users to return.
            by: The resource: "tokens", "usd", "disk_mb", "network_mb" or "program_cpu_s".

        Raises:
            InvalidRequest: The limit is not from 1 to 100, or the resource is unknown.
        """
        if not 1 <= limit <= TOP_USERS_MAX:
            raise InvalidRequest(f"limit is {limit}; use 1 to {TOP_USERS_MAX}")
        request = GetQuotaUsageRequest(top=limit, top_by=by)
        return from_proto(records.GetQuotaUsageResponse, await self._get_usage(request))

    async def history(
        self, by: str | Sequence[str] = (), *, since: date | str = "", until: date | str = "", user: str = ""
    ) -> list[UsageTotal]:
        """Return the tokens and money that model calls have used, by day and then the most expensive first.

        Args:
            by: Any of "day", "user", "task" and "model". Without them, there is at most one total.
            since: The first UTC day, as a date or YYYY-MM-DD. By default the oldest, which is over a year ago.
            until: The last day; by default today.
            user: Only this user.
        """
        request = quota_pb2.GetUsageHistoryRequest(
            by=[by] if isinstance(by, str) else by, since=_day_text(since), until=_day_text(until), user=user
        )
        groups = defaultdict(list)
        while True:
            page = await self.router.call("GetUsageHistory", request)
            for group in page.groups:
                group.user = "(erased)" if group.user == ERASED_USER else group.user
                groups[tuple(getattr(group, name) for name in DIMENSIONS)].append(group.usage)
            if not page.next_page_token:
                return sorted((UsageTotal.of(parts, *labels) for labels, parts in groups.items()), key=_rank)
            request.page_token = page.next_page_token

    async def erase_history(self, user: str) -> None:
        """Count a user's past calls under "(erased)". `users.erase` calls this.

        Args:
            user: The user's id.
        """
        request = quota_pb2.EraseUsageHistoryRequest(user=user)
        while not (await self.router.call("EraseUsageHistory", request)).is_done:
            pass

    async def reserve(
        self,
        user: str,
        tokens: float = 0,
        *,
        cost_usd: float | None = None,
        model: str = "",
        instance: str = "",
        ttl_s: float = DEFAULT_TTL_S,
    ) -> records.QuotaDecision:
        """Reserve an estimate of tokens and money, one request and one concurrent call.

        Args:
            user: The user's id.
            tokens: The estimated tokens.
            cost_usd: The cost in US dollars, if it is known.
            model: Labels the call in the usage history.
            instance: The id of an instance whose limits also apply.
            ttl_s: The estimate is charged unless it is settled or renewed within this many seconds.

        Returns:
            A decision. If it is `allowed`, pass its `reservation_id` to `settle`.

        Raises:
            QuotaTooSmall: The estimate exceeds what a limit can ever allow, or a limit in money needs `cost_usd`.
        """
        usage = usage_of_total(tokens, cost_usd, is_estimate=True).to_proto()
        request = quota_pb2.ReserveQuota(user=user, instance=instance, ttl_s=ttl_s, usage=usage, model=model)
        add_model_call(request, tokens, cost_usd)
        return from_proto(records.QuotaDecision, await self.router.reserve(request))

    async def settle(self, reservation_id: str, tokens: float, *, cost_usd: float | None = None) -> None:
        """Close a reservation and charge what was used.

        Args:
            reservation_id: From the decision that `reserve` returned.
            tokens: The tokens that were used.
            cost_usd: The cost in US dollars, if it is known.

        Raises:
            Refused: The reservation is settled or has expired.
        """
        settle = quota_pb2.SettleQuota(usage=usage_of_total(tokens, cost_usd).to_proto())
        await self.router.apply(QuotaOperation(reservation_id=reservation_id, settle=settle))

    async def renew(self, reservation_id: str) -> None:
        """Restart a reservation's time to live.

        Args:
            reservation_id: From the decision that `reserve` returned.

        Raises:
            Refused: The reservation is settled or has expired.
        """
        await self.router.apply(QuotaOperation(reservation_id=reservation_id, renew=quota_pb2.RenewQuota()))

    async def check(
        self, user: str, resource: str = "requests", amount: float = 1, *, instance: str = ""
    ) -> records.QuotaDecision:
        """Charge a known amount of tokens, usd, requests or submissions if the limits allow it.

        Frequent checks are answered from a leased slice, without I/O.

        Args:
            user: The user's id.
            resource: "tokens", "usd", "requests" or "submissions".
            amount: How much of it to charge.
            instance: The id of an instance whose limits also apply.

        Raises:
            QuotaTooSmall: The amount exceeds what a limit can ever allow.
        """
        check_choice("resource", resource, CONSUMABLES)
        check_amount(resource, amount)
        decision = await self._leases.take((resource, user, instance), amount) if amount else ALLOWED
        return _ALLOWED if decision is ALLOWED else from_proto(records.QuotaDecision, decision)

    async def _get_usage(self, request: GetQuotaUsageRequest) -> GetQuotaUsageResponse:
        response: GetQuotaUsageResponse = await self.router.call("GetQuotaUsage", request)
        return response

    async def _get_policy(
        self, request: quota_pb2.GetQuotaPolicyRequest, timeout_s: float
    ) -> quota_pb2.GetQuotaPolicyResponse:
        return await self._masters.call(
            lambda link: link.stub(QuotaPolicyServiceStub).GetQuotaPolicy, request, timeout_s
        )


def _day_text(day: date | str) -> str:
    if isinstance(day, datetime):
        return day.astimezone(UTC).date().isoformat()
    return str(day)


def _rank(total: UsageTotal) -> tuple[object, ...]:
    return (
        total.day,
        -(total.cost_usd or 0),
        -total.input_tokens - total.output_tokens,
        total.user,
        total.task,
        total.model,
    )


class QuotasClient(BlockingNamespace[AsyncQuotasClient]):
    """The blocking form of `AsyncQuotasClient`."""

    _ASYNC = AsyncQuotasClient

    set = blocking(AsyncQuotasClient.set)
    reset_balance = blocking(AsyncQuotasClient.reset_balance)
    policy = blocking(AsyncQuotasClient.policy)
    usage = blocking(AsyncQuotasClient.usage)
    top = blocking(AsyncQuotasClient.top)
    history = blocking(AsyncQuotasClient.history)
    erase_history = blocking(AsyncQuotasClient.erase_history)
    reserve = blocking(AsyncQuotasClient.reserve)
    settle = blocking(AsyncQuotasClient.settle)
    renew = blocking(AsyncQuotasClient.renew)
    check = blocking(AsyncQuotasClient.check)
