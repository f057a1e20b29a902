"""Read a stream from the masters, and continue on another master when it fails or falls silent.

A master sends something at least every second. One that is frozen or behind a broken link sends nothing, and its
connection stays open, so only the silence shows it. Each search for a master follows the retry rules of a call.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

import grpc
from grpc import aio

from coordinator.api.v1 import cluster_pb2
from coordinator.common.model.errors import CoordinatorError, Expired
from coordinator.common.rpc.errors import translate_rpc_errors
from coordinator.common.rpc.masters import CallAttempts, MasterLink, Masters
from coordinator.common.rpc.outcomes import CallOutcome
from coordinator.common.rpc.retry import may_retry

SILENCE_S = 5.0
"""How long a stream may be silent before the client leaves its master: five missed heartbeats."""
RETRY_PAUSE_S = 0.5
"""The pause between two searches for a master during a long outage."""

type StreamMethod[Request, Response] = Callable[[MasterLink], aio.UnaryStreamMultiCallable[Request, Response]]
"""Selects a read-only RPC, for example `lambda link: link.cluster.WatchShards`."""

_log = logging.getLogger(__name__)


async def follow_stream[Request, Response](
    masters: Masters, method: StreamMethod[Request, Response], request: Request, *, is_endless: bool
) -> AsyncGenerator[Response]:
    """Yield a stream's responses, from one master after another.

    Args:
        masters: The connections.
        method: The RPC.
        request: Sent to each master. Update it after each response, so that the next master resumes from there.
        is_endless: Whether even a clean end of the stream is a failure.

    Raises:
        CoordinatorError: A non-retryable error, or no master served the stream within the client's timeout.
    """
    loop = asyncio.get_running_loop()
    attempts = CallAttempts(masters, loop.time(), masters.timeout_s, CallOutcome(request))
    too_old: set[str] = set()
    while True:
        address = attempts.next_address()
        call: aio.UnaryStreamCall[Request, Response] | None = None
        has_responded = False
        try:
            link = await masters.connect(address, attempts.time_left_s(loop.time()))
            attempt_s = attempts.attempt_s(loop.time())
            # A deadline lets the master say in time why it cannot answer, but an endless stream cannot have one.
            call = method(link)(request, timeout=None if is_endless else attempt_s)
            silence_s = min(SILENCE_S, attempt_s) if is_endless else SILENCE_S
            while (response := await _read(call, address, silence_s)) is not None:
                if not has_responded:
                    has_responded = True
                    silence_s = SILENCE_S
                    masters.prefer(address)
                yield response
            if not is_endless:
                return
            raise Expired(f"{address} ended the stream")
        except CoordinatorError as error:
            failure = error
        finally:
            if call is not None:
                call.cancel()

        if has_responded:
            # A master drops all its clients at once. The jitter spreads their return.
            await asyncio.sleep(masters.backoff().next_s())
            too_old.clear()
            attempts = CallAttempts(masters, loop.time(), masters.timeout_s, CallOutcome(request))
            attempts.try_last(address)
        elif call is not None and await call.code() is grpc.StatusCode.UNIMPLEMENTED:
            too_old.add(address)
            if not too_old.issuperset(masters.addresses):
                # During a rolling upgrade, another master may already have the method.
                failure = Expired(str(failure))
        await attempts.failed(address, failure)


async def _read[Request, Response](
    call: aio.UnaryStreamCall[Request, Response], address: str, silence_s: float
) -> Response | None:
    """Return the next response, or None at the end of the stream."""
    try:
        async with asyncio.timeout(silence_s):
            with translate_rpc_errors(address):
                return await anext(aiter(call), None)
    except TimeoutError:
        raise Expired(f"{address} sent nothing for {silence_s:.1f} s") from None


async def watch_shard_map(masters: Masters) -> AsyncGenerator[cluster_pb2.WatchShardsResponse]:
    """Yield the shard map and then each newer one. After the first, only a non-retryable error ends it."""
    loop = asyncio.get_running_loop()
    request = cluster_pb2.WatchShardsRequest()
    current: cluster_pb2.WatchShardsResponse | None = None
    heard_at_s = loop.time()
    has_warned = False
    while True:
        responses = follow_stream(masters, lambda link: link.cluster.WatchShards, request, is_endless=True)
        try:
            async with aclosing(responses):
                async for response in responses:
                    if _is_newer_map(response, current):
                        current = response
                        if response.masters:
                            masters.learn(response.masters)
                        yield response
                    heard_at_s = loop.time()
                    has_warned = False
        except CoordinatorError as error:
            if current is None or not may_retry(error):
                raise
            if not has_warned and loop.time() - heard_at_s > masters.timeout_s:
                has_warned = True
                _log.warning("the shard map may be out of date: %s; still trying", error)
        await asyncio.sleep(RETRY_PAUSE_S)


def _is_newer_map(response: cluster_pb2.WatchShardsResponse, current: cluster_pb2.WatchShardsResponse | None) -> bool:
    if not response.shards:  # A heartbeat.
        return False
    # A restored cluster has a new id, and its generations may be lower.
    return current is None or response.cluster_id != current.cluster_id or response.generation > current.generation
