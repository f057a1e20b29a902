"""QuotaService: run the ledger on the primary of its system key.

Each tick applies the waiting requests, commits once, and only then answers. The ledger is loaded on first use and has
no timers, so a cluster that uses no quotas pays only for one read per sample of the metrics.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import copy
from datetime import date
from itertools import dropwhile
from typing import Any, NamedTuple

from coordinator.api.v1.quota_pb2 import (
    ApplyQuotaRequest,
    ApplyQuotaResponse,
    EraseUsageHistoryRequest,
    EraseUsageHistoryResponse,
    GetQuotaUsageRequest,
    GetQuotaUsageResponse,
    GetUsageHistoryRequest,
    GetUsageHistoryResponse,
    QuotaDecision,
    QuotaOperation,
)
from coordinator.api.v1.quota_pb2_grpc import QuotaServiceServicer
from coordinator.common.model import Clock, key_hash
from coordinator.common.model.errors import CoordinatorError, Forbidden, InvalidRequest, OutcomeUnknown, Overloaded
from coordinator.common.runtime.grpc.errors import encode_error, log_internal_error
from coordinator.common.runtime.grpc.handlers import Context
from coordinator.common.tls import audit
from coordinator.common.tls.interceptor import instance_of
from coordinator.features.auth.keys.grants import Grants
from coordinator.features.monitoring.samples import Sample
from coordinator.features.quotas.client import AsyncQuotasClient
from coordinator.features.quotas.model import LEDGER_KEY, OPERATIONS_MAX, RANKED, check_choice
from worker_agent.data.state.embedded import EmbeddedStore, locate_primary
from worker_agent.data.state.interface import ShardHost
from worker_agent.data.state.writes import check_user
from worker_agent.quotas import history
from worker_agent.quotas.budgets import SharedBudgets
from worker_agent.quotas.ledger import ACCOUNTS, STATE, Ledger, account_key, read_account

CALLS_MAX = 2_000
PAGE_ROWS = 200
SWEEP_INTERVAL_S = 5.0
"""One page per interval visits a million accounts in seven hours."""
REFRESH_TIMEOUT_S = 1.0
MEASURE_TIMEOUT_S = 2.0
QUERY_ROWS = 2_000
"""A query of the history returns after reading about this many rows."""

_Request = QuotaOperation | GetQuotaUsageRequest | EraseUsageHistoryRequest


class _Call(NamedTuple):
    requests: Sequence[_Request]
    reply: asyncio.Future[list[Any] | CoordinatorError]


class QuotaService(QuotaServiceServicer):
    """Implements the workers' part of quota.proto."""

    def __init__(self, shards: ShardHost, client: AsyncQuotasClient, clock: Clock, grants: Grants) -> None:
        self._grants = grants
        self._shards = shards
        self._client = client
        self._clock = clock
        self._store = EmbeddedStore(shards, LEDGER_KEY)
        self._ledger: Ledger | None = None
        self._querying = asyncio.Lock()
        self._calls: deque[_Call] = deque()
        self._ticks: asyncio.Task[None] | None = None
        self._swept_at_s, self._swept_key = clock.monotonic(), ""

    async def close(self) -> None:
        """Stop the ledger. Call this after the server has stopped."""
        if self._ticks is not None:
            self._ticks.cancel()
            await asyncio.wait([self._ticks])

    async def measure_budgets(self) -> Sample:
        """Return the metrics of the shared budgets. They are empty unless this worker hosts the ledger."""
        with suppress(CoordinatorError, TimeoutError):
            locate_primary(self._shards, key_hash(LEDGER_KEY))
            async with asyncio.timeout(MEASURE_TIMEOUT_S):
                policy = await self._client.policy_cache.get()
                budgets = self._ledger.budgets if self._ledger else SharedBudgets()
                keys = list(map(account_key, budgets.subjects))
                rows = dict(zip(keys, await self._store.read(keys), strict=True))
                for scope in ("instance", "unreserved") if policy.has_instance_budgets else ():
                    after = ""
                    while page := await self._store.scan(f"{ACCOUNTS}{scope}/", after, PAGE_ROWS):
                        rows.update(page)
                        after = page[-1][0]
                        await asyncio.sleep(0)
            return budgets.measure((read_account(policy, *each) for each in rows.items()), self._clock.wall_ms())
        return Sample()

    async def ApplyQuota(self, request: ApplyQuotaRequest, context: Context) -> ApplyQuotaResponse:
        if (count := len(request.operations)) > OPERATIONS_MAX:
            raise InvalidRequest(f"the request has {count} operations; send at most {OPERATIONS_MAX} per call")
        if not (instance_id := instance_of(context)):
            return await self._apply(request)
        # A batch mixes the operations of many attempts, so one refusal must not fail the others.
        refusals = [self._refusal(each, instance_id, context) for each in request.operations]
        allowed = [each for each, refusal in zip(request.operations, refusals, strict=True) if refusal is None]
        response = await self._apply(ApplyQuotaRequest(operations=allowed, is_routed=request.is_routed))
        decisions = iter(response.decisions)
        return ApplyQuotaResponse(decisions=[refusal or next(decisions) for refusal in refusals])

    def _refusal(self, operation: QuotaOperation, instance_id: str, context: Context) -> QuotaDecision | None:
        """Refuse an instance's operation unless it is on its own reservation, for a user whose task it holds."""
        try:
            if not operation.reservation_id.startswith(f"{instance_id}/"):
                raise Forbidden(f"instance {instance_id} may only use its own reservations, and needs a grant for them")
            if operation.HasField("reserve"):
                grant, reserve = self._grants.verify(operation.reserve.grant, instance_id), operation.reserve
                named = (
                    reserve.user,
                    reserve.instance,
                    reserve.task or grant.task_name,
                    reserve.task_id or grant.task_id,
                )
                if named != (grant.user, instance_id, grant.task_name, grant.task_id):
                    raise Forbidden(f"the grant for task {grant.task_id} covers only its own task, user and instance")
        except Forbidden as error:
            audit.refused(f"instance/{instance_id}", "QuotaService/ApplyQuota", str(error), context.peer())
            return QuotaDecision(error=encode_error(error))
        return None

    async def _apply(self, request: ApplyQuotaRequest) -> ApplyQuotaResponse:
        if request.is_routed:
            return ApplyQuotaResponse(decisions=await self._request(list(request.operations)))
        response: ApplyQuotaResponse = await self._client.router.call("ApplyQuota", request)
        return response

    async def GetQuotaUsage(self, request: GetQuotaUsageRequest, context: Context) -> GetQuotaUsageResponse:
        check_choice("resource", request.top_by or "tokens", RANKED)
        response: GetQuotaUsageResponse
        if request.is_routed:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._client.policy_cache.refresh(), REFRESH_TIMEOUT_S)
            (response,) = await self._request([request])
        else:
            response = await self._client.router.call("GetQuotaUsage", request)
        return response

    async def GetUsageHistory(self, request: GetUsageHistoryRequest, context: Context) -> GetUsageHistoryResponse:
        if not request.is_routed:
            response: GetUsageHistoryResponse = await self._client.router.call("GetUsageHistory", request)
            return response
        if not request.page_token:
            await self._request([GetQuotaUsageRequest()])  # A tick charges the calls of workers that have died.
        sums = history.Sums(request.by)
        async with self._querying:  # One at a time, because this loop also serves shards.
            token = await self._read_history(request, QUERY_ROWS, sums.add)
        return GetUsageHistoryResponse(groups=sums.groups(), next_page_token=token)

    async def EraseUsageHistory(self, request: EraseUsageHistoryRequest, context: Context) -> EraseUsageHistoryResponse:
        check_user(request.user)
        response: EraseUsageHistoryResponse
        if request.is_routed:
            (response,) = await self._request([request])
        else:
            response = await self._client.router.call("EraseUsageHistory", request)
        return response

    @property
    def _today(self) -> date:
        return history.day_of(self._clock.wall_ms())

    async def _read_history(
        self, query: GetUsageHistoryRequest, rows_max: int, on_page: Callable[[list[tuple[str, bytes]]], None]
    ) -> str:
        """Read about `rows_max` of a query's rows. Return the token to continue from, or "" at the end."""
        prefixes, after = history.plan(query, self._today), query.page_token
        if after and not (prefixes := list(dropwhile(lambda prefix: not after.startswith(prefix), prefixes))):
            raise InvalidRequest("the page token does not belong to this query; start again without it")
        for number, prefix in enumerate(prefixes):
            while page := await self._store.scan(prefix, after, PAGE_ROWS):
                on_page(page)
                after, rows_max = page[-1][0], rows_max - len(page)
                if rows_max <= 0:
                    return after
                await asyncio.sleep(0)
            after = ""
            if number % 20 == 19:
                await asyncio.sleep(0)
        return ""

    async def _request(self, requests: Sequence[_Request]) -> list[Any]:
        locate_primary(self._shards, key_hash(LEDGER_KEY))
        if len(self._calls) >= CALLS_MAX:
            raise Overloaded(f"the quota ledger has {CALLS_MAX} calls waiting; try again later")
        self._calls.append(call := _Call(requests, asyncio.get_running_loop().create_future()))
        if self._ticks is None or self._ticks.done():
            self._ticks = asyncio.create_task(self._run_ticks())
        if isinstance(outcome := await call.reply, CoordinatorError):
            raise copy(outcome)
        return outcome

    async def _run_ticks(self) -> None:
        while calls := self._take_calls():
            outcomes: Sequence[list[Any] | CoordinatorError]
            try:
                outcomes = await self._tick(calls)
            except Exception as error:
                self._ledger = None  # Memory may differ from storage now.
                failure = (
                    error if isinstance(error, CoordinatorError) else log_internal_error(error, "the quota ledger")
                )
                outcomes = [failure] * len(calls)
            for call, outcome in zip(calls, outcomes, strict=True):
                if not call.reply.done():
                    call.reply.set_result(outcome)
            await asyncio.sleep(0)  # A tick without a commit never suspends, and heartbeats share this loop.

    def _take_calls(self) -> list[_Call]:
        calls, count = [], 0
        while self._calls and count + len(self._calls[0].requests) <= OPERATIONS_MAX:
            if not (call := self._calls.popleft()).reply.cancelled():
                calls.append(call)
                count += len(call.requests)
        return calls

    async def _tick(self, calls: list[_Call]) -> list[list[Any]]:
        policy = await self._client.policy_cache.get()
        ledger = self._ledger = self._ledger or await self._load()
        requests = [each for call in calls for each in call.requests]
        others = (each for each in requests if not isinstance(each, EraseUsageHistoryRequest))
        keys = ledger.begin(policy, self._clock.wall_ms(), others)
        erased = {each.user for each in requests if isinstance(each, EraseUsageHistoryRequest)}
        erasures = {user: await self._erase(ledger, user) for user in erased}
        expired: list[str] = []
        ledger.supply(await self._store.read(keys))
        if self._clock.monotonic() - self._swept_at_s >= SWEEP_INTERVAL_S:
            ledger.sweep(page := await self._store.scan(ACCOUNTS, self._swept_key, PAGE_ROWS))
            self._swept_at_s, self._swept_key = self._clock.monotonic(), page[-1][0] if page else ""
            for family in history.FAMILIES:
                expired += history.expired_keys(dict(await self._store.scan(family, "", PAGE_ROWS)), self._today)
        outcomes: list[list[Any]] = [
            [
                ledger.apply(each)
                if isinstance(each, QuotaOperation)
                else ledger.describe(each)
                if isinstance(each, GetQuotaUsageRequest)
                else erasures[each.user]
                for each in call.requests
            ]
            for call in calls
        ]
        rows = ledger.take_rows() | dict.fromkeys(expired)
        if added := list(ledger.history.added):
            rows |= ledger.history.rows(await self._store.read(added))
        if not rows:
            await self._store.confirm()  # Another worker may have hosted the ledger since the last tick.
            return outcomes
        try:
            await self._store.commit(rows)
        except CoordinatorError as error:
            raise OutcomeUnknown(f"the quota ledger could not confirm a commit: {error}") from None
        return outcomes

    async def _erase(self, ledger: Ledger, user: str) -> EraseUsageHistoryResponse:
        ledger.anonymize(user)
        token = await self._read_history(GetUsageHistoryRequest(user=user), PAGE_ROWS, ledger.history.anonymize)
        return EraseUsageHistoryResponse(is_done=not token)

    async def _load(self) -> Ledger:
        await self._store.open(max(await self._store.stored_fence() + 1, self._clock.wall_ms()))
        ledger, after = Ledger(), ""
        while page := await self._store.scan(STATE, after, PAGE_ROWS):
            for key, row in page:
                ledger.recover(key, row)
            after = page[-1][0]
            await asyncio.sleep(0)
        return ledger
