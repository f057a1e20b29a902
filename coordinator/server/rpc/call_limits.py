"""Admission control and load shedding for a master's API: drop expired calls, and reject the least important ones.

The load has two measures. One is the number of calls in progress. The other is the time that calls wait inside gRPC
before Python sees them. gRPC does not expose that queue, so a busy master sends a probe through its own port. While the
probe is overdue, the calls ahead of it have waited even longer, and rejecting them empties the queue quickly.

Streams are exempt, which includes worker sessions. Raft has its own port.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
from grpc import aio

from coordinator.common.model.errors import Expired, Overloaded
from coordinator.common.runtime.grpc.handlers import Context, Continuation, RpcFunction, method_name, wrap_handler
from coordinator.common.runtime.rates import RecentRate
from coordinator.server.rpc.context import RESPONSE_RESERVE_S

CALLS_MAX = 1_024
QUEUE_DELAY_S_MAX = 0.5
CALLS_PER_PROBE = 32
PROBE_INTERVAL_S = 0.1
RETRY_AFTER_S = 0.5
HEADROOM = {
    # The data path needs these to route requests.
    **dict.fromkeys(("ListShards", "ListNodes", "GetCatalog", "RegisterApp", "GetQuotaPolicy", "SyncTokens"), 2),
    # An operator needs these to diagnose and end the overload.
    **dict.fromkeys(("GetStatus", "ListMasters", "TransferLeadership", "ReplaceMaster"), 4),
    **dict.fromkeys(("AddMaster", "RemoveMaster"), 4),
    # A flood must not hide a live master, or delay the revocation of its sender. A batch is admitted call by call.
    **dict.fromkeys(("GetMaster", "Check", "GetAccessPolicy", "RevokeCertificates", "CallBatch"), 16),
}
"""The multiple of both limits at which a method is rejected; 1 for all others."""


class AdmissionControl(aio.ServerInterceptor):
    """Guards unary calls. Install it inside ErrorInterceptor, which caches the handlers and converts the errors."""

    def __init__(self, master_id: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._master_id = master_id
        self._clock = clock
        self._in_progress = 0
        self._calls_since_probe = 0
        self._probe_wanted = asyncio.Event()
        self._probe_sent_s: float | None = None
        self._rejected = RecentRate()

    @property
    def rejected_per_s(self) -> float:
        """The recent rate of calls that were rejected or expired in the queue."""
        return self._rejected.per_s(self._clock())

    async def measure_queue(self, probe: Callable[[], Awaitable[object]]) -> None:
        """Call this master's own port with `probe` while it is busy. Runs until cancelled."""
        while True:
            await self._probe_wanted.wait()
            self._probe_wanted.clear()
            self._calls_since_probe, self._probe_sent_s = 0, self._clock()
            with contextlib.suppress(aio.AioRpcError):
                await probe()
            self._probe_sent_s = None
            await asyncio.sleep(PROBE_INTERVAL_S)

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        handler = await continuation(handler_call_details)
        if handler is None or handler.request_streaming or handler.response_streaming:
            return handler
        method = method_name(handler_call_details).rpartition("/")[2]
        return wrap_handler(handler, lambda function: self.guard(method, function), lambda function: function)

    def guard(self, method: str, function: RpcFunction) -> RpcFunction:
        """Wrap a unary handler so that it raises Expired or Overloaded instead of starting."""
        headroom = HEADROOM.get(method, 1)

        async def call(request: Any, context: Context) -> Any:
            self._admit(headroom, context.time_remaining())
            self._in_progress += 1
            try:
                return await function(request, context)
            finally:
                self._in_progress -= 1

        return call

    def _admit(self, headroom: int, remaining_s: float | None) -> None:
        now_s = self._clock()
        self._calls_since_probe += 1
        is_busy = self._calls_since_probe >= CALLS_PER_PROBE
        if is_busy:
            self._probe_wanted.set()
        # A late probe with few calls ahead of it means that the process was paused, not that it has a queue.
        delay_s = now_s - self._probe_sent_s if is_busy and self._probe_sent_s is not None else 0.0
        if remaining_s is not None and remaining_s <= min(delay_s, 2 * RESPONSE_RESERVE_S):
            if delay_s:
                self._rejected.add(now_s)
            raise Expired(f"master {self._master_id} could not start the call before its deadline; try again")
        if self._in_progress >= headroom * CALLS_MAX or delay_s >= headroom * QUEUE_DELAY_S_MAX:
            self._rejected.add(now_s)
            raise Overloaded(
                f"master {self._master_id} is overloaded ({self._in_progress} calls in progress, queue delay "
                f"{delay_s:.1f} s); try again later",
                RETRY_AFTER_S,
            )
