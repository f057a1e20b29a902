"""QuotaService: check each request, and pass it to the ledger, on this worker or on another."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import cast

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
    ResetQuotaBalanceRequest,
    ResetQuotaBalanceResponse,
)
from coordinator.api.v1.quota_pb2_grpc import QuotaServiceServicer
from coordinator.common.metrics.samples import Sample
from coordinator.common.model import Clock
from coordinator.common.model.errors import CoordinatorError, Forbidden, InvalidRequest
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.common.runtime.grpc.handlers import Context
from coordinator.common.tls import audit
from coordinator.common.tls.interceptor import instance_of, peer_of
from coordinator.features.auth.keys.grants import Grants
from coordinator.fleet.quotas.client import AsyncQuotasClient
from coordinator.fleet.quotas.model import OPERATIONS_MAX, RANKED, check_choice
from worker_agent.cluster.state.interface import ShardHost
from worker_agent.cluster.state.writes import check_user
from worker_agent.tasks.quotas import history
from worker_agent.tasks.quotas.corrections import check_reset
from worker_agent.tasks.quotas.host import LedgerHost

REFRESH_TIMEOUT_S = 1.0
MEASURE_TIMEOUT_S = 2.0
QUERY_ROWS = 2_000
"""A query of the history returns after reading about this many rows."""


class QuotaService(QuotaServiceServicer):
    """Implements the workers' part of quota.proto."""

    def __init__(
        self,
        shards: ShardHost,
        client: AsyncQuotasClient,
        clock: Clock,
        grants: Grants,
        cluster_version: Callable[[], int],
    ) -> None:
        self._grants = grants
        self._client = client
        self._host = LedgerHost(shards, client.policy_cache, clock, cluster_version)
        self._querying = asyncio.Lock()

    async def close(self) -> None:
        """Stop the ledger. Call this after the server has stopped."""
        await self._host.close()

    async def measure_budgets(self) -> Sample:
        """Return the metrics of the shared budgets. They are empty unless this worker hosts the ledger."""
        with suppress(CoordinatorError, TimeoutError):
            async with asyncio.timeout(MEASURE_TIMEOUT_S):
                return await self._host.measure_budgets()
        return Sample()

    async def ApplyQuota(self, request: ApplyQuotaRequest, context: Context) -> ApplyQuotaResponse:
        count = len(request.operations)
        if count > OPERATIONS_MAX:
            raise InvalidRequest(f"the request has {count} operations; send at most {OPERATIONS_MAX} per call")
        instance_id = instance_of(context)
        if not instance_id:  # Only a stateless instance is restricted.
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
                reserve = operation.reserve
                grant = self._grants.verify(reserve.grant, instance_id)
                is_own_task = reserve.task in ("", grant.task_name) and reserve.task_id in ("", grant.task_id)
                if not is_own_task or reserve.user != grant.user or reserve.instance != instance_id:
                    raise Forbidden(f"the grant for task {grant.task_id} covers only its own task, user and instance")
        except Forbidden as error:
            audit.refused(f"instance/{instance_id}", "QuotaService/ApplyQuota", str(error), context.peer())
            return QuotaDecision(error=encode_error(error))
        return None

    async def _apply(self, request: ApplyQuotaRequest) -> ApplyQuotaResponse:
        if request.is_routed:
            return ApplyQuotaResponse(decisions=await self._host.request(list(request.operations)))
        response: ApplyQuotaResponse = await self._client.router.call("ApplyQuota", request)
        return response

    async def GetQuotaUsage(self, request: GetQuotaUsageRequest, context: Context) -> GetQuotaUsageResponse:
        check_choice("resource", request.top_by or "tokens", RANKED)
        if request.is_routed:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._client.policy_cache.refresh(), REFRESH_TIMEOUT_S)
            (response,) = await self._host.request([request])
        else:
            response = await self._client.router.call("GetQuotaUsage", request)
        return cast(GetQuotaUsageResponse, response)

    async def GetUsageHistory(self, request: GetUsageHistoryRequest, context: Context) -> GetUsageHistoryResponse:
        if not request.is_routed:
            response: GetUsageHistoryResponse = await self._client.router.call("GetUsageHistory", request)
            return response
        if not request.page_token:
            await self._host.request([GetQuotaUsageRequest()])  # A tick charges the calls of workers that have died.
        sums = history.Sums(request.by)
        async with self._querying:  # One at a time, because this loop also serves shards.
            token = await self._host.read_history(request, QUERY_ROWS, sums.add)
        return GetUsageHistoryResponse(groups=sums.groups(), next_page_token=token)

    async def EraseUsageHistory(self, request: EraseUsageHistoryRequest, context: Context) -> EraseUsageHistoryResponse:
        check_user(request.user)
        if request.is_routed:
            (response,) = await self._host.request([request])
        else:
            response = await self._client.router.call("EraseUsageHistory", request)
        return cast(EraseUsageHistoryResponse, response)

    async def ResetQuotaBalance(self, request: ResetQuotaBalanceRequest, context: Context) -> ResetQuotaBalanceResponse:
        # A forwarded call would arrive under this worker's identity instead of the operator's.
        check_reset(request)
        (response,) = await self._host.request([request])
        peer = peer_of(context)
        for each in response.corrections:  # The record of the call itself has no amounts.
            details = f"{each.counter}={each.after:.15g} was={each.before:.15g} scope={each.scope} name={each.name}"
            audit.record(peer.name if peer else "anonymous", "QuotaCorrection", "ok", details, context.peer())
        return cast(ResetQuotaBalanceResponse, response)
