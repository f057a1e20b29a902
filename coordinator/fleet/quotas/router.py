"""Send operations to the ledger, in order and in batches.

One batch is in flight, and whatever arrives meanwhile forms the next. A reservation whose caller never learned of it is
released, and a settlement is retried through an outage, so only a crash leaves a reservation to expire.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import deque
from typing import Any, NamedTuple

from coordinator.api.v1.quota_pb2 import ApplyQuotaRequest, QuotaDecision, QuotaOperation, ReserveQuota, SettleQuota
from coordinator.common.model import key_hash
from coordinator.common.model.errors import CoordinatorError, IndefiniteError
from coordinator.common.rpc.errors import client_closed, error_of_detail
from coordinator.common.rpc.retry import may_retry
from coordinator.common.rpc.state.calls import StateCalls
from coordinator.common.rpc.workers import WorkerLink
from coordinator.common.runtime.background import start_eagerly
from coordinator.fleet.quotas.model import BATCH_OPERATIONS, DEFAULT_TTL_S, LEDGER_KEY, TTL_S_MAX
from coordinator.fleet.quotas.policy import Amounts

RETRY_S = 0.2
FLUSH_TIMEOUT_S = 1.0


class _Queued(NamedTuple):
    operation: QuotaOperation
    queued_at_s: float
    reply: asyncio.Future[QuotaDecision | CoordinatorError] | None

    def resolve(self, outcome: QuotaDecision | CoordinatorError) -> None:
        if self.reply is not None and not self.reply.done():
            self.reply.set_result(outcome)


class LedgerRouter:
    """One client's connection to the ledger. Bound to one event loop."""

    def __init__(self, calls: StateCalls, timeout_s: float) -> None:
        self._calls = calls
        self._timeout_s = timeout_s
        self._queue: deque[_Queued] = deque()
        self._sending: list[_Queued] = []
        self._sender: asyncio.Task[None] | None = None
        self._is_closed = False

    async def close(self) -> None:
        """Give queued operations a moment to finish, then fail them."""
        self._is_closed = True
        if self._sender is not None:
            await asyncio.wait([self._sender], timeout=FLUSH_TIMEOUT_S)
            self._sender.cancel()
            await asyncio.wait([self._sender])
        for queued in (*self._sending, *self._queue):
            queued.resolve(client_closed())

    async def call(self, method: str, request: Any, timeout_s: float = 0) -> Any:
        """Call a QuotaService method on the ledger's worker."""
        request.is_routed = True
        return await self.call_directly(method, request, timeout_s)

    async def call_directly(self, method: str, request: Any, timeout_s: float = 0) -> Any:
        """Call a method that no worker forwards, and whose request therefore has no `is_routed`."""
        return await self._calls.call_primary(
            key_hash(LEDGER_KEY),
            lambda link, attempt_s: getattr(link.quotas, method)(request, timeout=attempt_s),
            timeout_s or self._timeout_s,
            request=request,
        )

    async def reserve(self, request: ReserveQuota) -> QuotaDecision:
        """Open a reservation under a new id, or learn why it is throttled. Raises CoordinatorError."""
        reservation_id = (f"{request.instance}/" if request.grant else "") + secrets.token_hex(12)
        try:
            return await self.apply(QuotaOperation(reservation_id=reservation_id, reserve=request))
        except asyncio.CancelledError, CoordinatorError:
            self.settle_soon(reservation_id, {})
            raise

    async def apply(self, operation: QuotaOperation) -> QuotaDecision:
        """Apply an operation and wait until it is durable. Raises CoordinatorError."""
        reply: asyncio.Future[QuotaDecision | CoordinatorError] = asyncio.get_running_loop().create_future()
        self._enqueue(_Queued(operation, time.monotonic(), reply))
        if isinstance(outcome := await reply, CoordinatorError):
            raise outcome
        return outcome

    def apply_soon(self, operation: QuotaOperation) -> None:
        """Queue an operation without waiting for it."""
        self._enqueue(_Queued(operation, time.monotonic(), None))

    def settle_soon(self, reservation_id: str, used: Amounts) -> None:
        """Queue a settlement without waiting for it."""
        self.apply_soon(QuotaOperation(reservation_id=reservation_id, settle=SettleQuota(used=used)))

    def _enqueue(self, queued: _Queued) -> None:
        if self._is_closed:
            queued.resolve(client_closed())
            return
        self._queue.append(queued)
        if self._sender is None or self._sender.done():
            # What nobody waits for may be queued in the middle of other work, and is sent together afterwards.
            start = asyncio.create_task if queued.reply is None else start_eagerly
            self._sender = start(self._send_all())

    async def _send_all(self) -> None:
        while self._queue:
            self._sending = [self._queue.popleft() for _ in range(min(len(self._queue), BATCH_OPERATIONS))]
            try:
                await self._send(self._sending)
            except CoordinatorError as error:
                self._fail_all(error)
                await asyncio.sleep(RETRY_S)

    def _fail_all(self, error: CoordinatorError) -> None:
        """Fail every waiting caller, so that none waits for a second timeout. Keep the recent settlements."""
        failed, self._queue = (*self._sending, *self._queue), deque()
        for queued in failed:
            oldest_s = time.monotonic() - (TTL_S_MAX if queued.operation.settle.HasField("usage") else DEFAULT_TTL_S)
            if queued.operation.HasField("settle") and may_retry(error) and queued.queued_at_s > oldest_s:
                self._queue.append(queued)
                queued.resolve(IndefiniteError(f"the settlement is being retried in the background: {error}"))
            else:
                queued.resolve(error)

    async def _send(self, batch: list[_Queued]) -> None:
        request = ApplyQuotaRequest(operations=[queued.operation for queued in batch], is_routed=True)
        attempts = 0

        async def attempt(link: WorkerLink, timeout_s: float) -> Any:
            nonlocal attempts
            attempts += 1
            return await link.quotas.ApplyQuota(request, timeout=timeout_s)

        response = await self._calls.call_primary(key_hash(LEDGER_KEY), attempt, self._timeout_s, request=request)
        for queued, decision in zip(batch, response.decisions, strict=True):
            if not decision.HasField("error"):
                queued.resolve(decision)
            elif attempts > 1 and queued.operation.HasField("settle") and decision.error.status == "NOT_FOUND":
                queued.resolve(QuotaDecision(allowed=True))  # An earlier attempt may have closed it.
            else:
                queued.resolve(error_of_detail(decision.error))
