"""Send requests to the masters, with failover, leader redirects and retries.

A call tries the master that last responded, then the others. A NotLeader error that names the leader redirects the next
attempt. The call backs off after each failed round. It is bounded by the caller's timeout and the retry budget. If no
master accepts a connection, it fails after `UNREACHABLE_AFTER_S`, so a mistyped address is reported quickly.

The client connects before it sends. A connection failure is therefore definite: nothing was sent.
"""

from __future__ import annotations

import asyncio
import random
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import grpc
from grpc import aio

from coordinator.api.v1 import cluster_pb2, cluster_pb2_grpc
from coordinator.common.model.errors import (
    CoordinatorError,
    Expired,
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    TimedOut,
    Unreachable,
)
from coordinator.common.rpc.call_batcher import CallBatcher
from coordinator.common.rpc.channel_pool import ChannelPool
from coordinator.common.rpc.digests import LeaderDigests
from coordinator.common.rpc.errors import client_closed, translate_rpc_errors
from coordinator.common.rpc.forks import check_not_forked
from coordinator.common.rpc.outcomes import CallOutcome
from coordinator.common.rpc.retry import WAIT_S_FIRST, WAIT_S_MAX, RetryBudget, can_wait, may_retry
from coordinator.common.runtime.backoff import Backoff
from coordinator.common.tls.credentials import Credentials

CONNECT_TIMEOUT_S = 1.5
UNREACHABLE_AFTER_S = 2.0
ATTEMPT_S_MIN = 1.0
"""Minimum timeout of one attempt, if that much time is left. With several masters, it gets half of the time left."""

Consistency: TypeAlias = cluster_pb2.Consistency.ValueType
STALE = cluster_pb2.CONSISTENCY_STALE
LINEARIZABLE = cluster_pb2.CONSISTENCY_LINEARIZABLE


def consistency(stale: bool) -> Consistency:
    """Return the consistency of a read that may or may not be stale."""
    return STALE if stale else LINEARIZABLE


def new_request_id() -> str:
    """Generate an ID that lets the cluster deduplicate retries of a request."""
    return uuid.uuid4().hex


@dataclass(frozen=True, slots=True)
class MasterLink:
    """The connection to one master."""

    address: str
    channel: aio.Channel
    cluster: cluster_pb2_grpc.ClusterServiceAsyncStub
    _stubs: dict[object, Any] = field(default_factory=dict)

    def stub[Stub](self, service: Callable[[aio.Channel], Stub]) -> Stub:
        """Return the cached stub of a feature's gRPC service, for example `link.stub(CronServiceStub)`."""
        if service not in self._stubs:
            self._stubs[service] = service(self.channel)
        stub: Stub = self._stubs[service]
        return stub


def _make_link(address: str, channel: aio.Channel) -> MasterLink:
    return MasterLink(address, channel, cluster_pb2_grpc.ClusterServiceStub(channel))


type Method[Request, Response] = Callable[[MasterLink], aio.UnaryUnaryMultiCallable[Request, Response]]
"""Selects an RPC, for example `lambda link: link.cluster.GetStatus`."""


class Masters:
    """The connections to a cluster's masters. Bound to one event loop."""

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        timeout_s: float,
        credentials: Credentials | None = None,
        rng: random.Random | None = None,
    ) -> None:
        """Store the masters' gRPC addresses (host:port). Raise InvalidRequest if there are none."""
        if not addresses:
            raise InvalidRequest("a client needs the address of at least one master, as host:port")
        self.addresses = self._given = tuple(dict.fromkeys(addresses))
        self.learned: tuple[str, ...] = ()
        """The masters' addresses as the cluster last reported them; empty if they have never changed."""
        self.timeout_s = timeout_s
        self.digests = LeaderDigests()
        """The leader's cache digests. A worker updates them from its session; other clients receive none."""
        self._rng = rng or random.Random()
        self._budget = RetryBudget()
        self._links = ChannelPool(credentials, _make_link, closes_unused=True)
        self._preferred = self.addresses[0]

    @property
    def is_connected(self) -> bool:
        """Whether a connection to any master is open."""
        return self._links.is_connected

    def learn(self, addresses: Sequence[str]) -> None:
        """Prefer these masters from now on. Keep the initial addresses too, which may be a proxy's or outside a NAT."""
        self.learned = tuple(addresses)
        self.addresses = tuple(dict.fromkeys((*addresses, *self._given)))

    async def close(self) -> None:
        """Close all connections."""
        await self._links.close()

    async def call[Request, Response](
        self, method: Method[Request, Response], request: Request, timeout_s: float | None = None
    ) -> Response:
        """Return the first successful response from any master.

        The request may be sent more than once, so it must be read-only, idempotent or carry a request ID.

        Raises:
            Unreachable: No master accepted a connection.
            CoordinatorError: A master's non-retryable error, or the most informative error once retries run out.
                It is indefinite if the call is a change and any attempt may have been applied (outcomes.py).
        """
        loop = asyncio.get_running_loop()
        bound_s = self.timeout_s if timeout_s is None else timeout_s
        attempts = CallAttempts(self, loop.time(), bound_s, CallOutcome(request))
        while True:
            address = attempts.next_address()
            try:
                link = await self.connect(address, attempts.time_left_s(loop.time()))
                response = await self._attempt(method, link, request, attempts.attempt_s(loop.time()))
            except CoordinatorError as error:
                await attempts.failed(address, error)
            else:
                self._preferred = address
                return response

    async def any(self) -> MasterLink:
        """Return a connection to a responsive master. Raises the same errors as `call`."""
        await self.call(lambda link: link.cluster.GetMaster, cluster_pb2.GetMasterRequest())
        return self._links.get(self._preferred)

    @staticmethod
    async def _attempt[Request, Response](
        method: Method[Request, Response], link: MasterLink, request: Request, timeout_s: float
    ) -> Response:
        with translate_rpc_errors(link.address):
            return await link.stub(CallBatcher).call(method(link), request, timeout_s)

    async def connect(self, address: str, timeout_s: float) -> MasterLink:
        """Connect to one master. Raise Unreachable if that fails or exceeds CONNECT_TIMEOUT_S."""
        check_not_forked()
        link = self._links.get(address)
        if link.channel.get_state() is grpc.ChannelConnectivity.READY:
            return link
        try:
            async with asyncio.timeout(min(CONNECT_TIMEOUT_S, max(timeout_s, 0.001))):
                while (state := link.channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
                    if state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                        raise Unreachable(f"cannot connect to {address}")
                    if state is grpc.ChannelConnectivity.SHUTDOWN:
                        raise client_closed()
                    await link.channel.wait_for_state_change(state)
        except TimeoutError:
            raise Unreachable(f"timed out connecting to {address}") from None
        return link

    def prefer(self, address: str) -> None:
        """Send later calls to this master first, because it has just responded."""
        self._preferred = address

    def order(self) -> list[str]:
        """Return the addresses to try, starting with the master that last responded."""
        others = [address for address in self.addresses if address != self._preferred]
        return [self._preferred, *others]

    def take_retry(self, now_s: float) -> bool:
        """Spend one token of the retry budget. Return False if none is left."""
        return self._budget.take(now_s)

    def backoff(self) -> Backoff:
        """Create the backoff for a new call."""
        return Backoff(WAIT_S_FIRST, WAIT_S_MAX, self._rng)


class CallAttempts:
    """The retry state of one call to the masters."""

    def __init__(self, masters: Masters, now_s: float, timeout_s: float, outcome: CallOutcome) -> None:
        self._masters = masters
        self._outcome = outcome
        self._started_at_s = now_s
        self._deadline_s = now_s + timeout_s
        self._timeout_s = timeout_s
        self._backoff = masters.backoff()
        self._todo: list[str] = []
        """The addresses not yet tried in this round."""
        self._hint = ""
        """The leader address from the last response."""
        self._best_error: CoordinatorError | None = None
        """The most informative error so far, or None if no master has been reached."""
        self._last_error: CoordinatorError | None = None
        self._cause: CoordinatorError | None = None
        """The latest error in which a master said why it cannot serve the call."""

    def time_left_s(self, now_s: float) -> float:
        """Return the seconds until the deadline, or 0 after it."""
        return max(0.0, self._deadline_s - now_s)

    def attempt_s(self, now_s: float) -> float:
        """Return an attempt's timeout, leaving time for another master if this one hangs."""
        left_s = self.time_left_s(now_s)
        return left_s if len(self._masters.addresses) == 1 else min(left_s, max(ATTEMPT_S_MIN, left_s / 2))

    def try_last(self, address: str) -> None:
        """Start a round in which every other master comes before this one."""
        others = [other for other in self._masters.order() if other != address]
        self._todo = [*others, address]

    def next_address(self) -> str:
        """Return the next address to try."""
        if self._hint:
            hint, self._hint = self._hint, ""
            return hint
        if not self._todo:
            self._todo = self._masters.order()
        return self._todo.pop(0)

    async def failed(self, address: str, error: CoordinatorError) -> None:
        """Record a failure and wait until the next attempt is due. Raise the final error if there is none."""
        self._outcome.record(error)
        if not may_retry(error):
            raise self._outcome.final(error)
        loop = asyncio.get_running_loop()
        self._remember(error)
        if isinstance(error, NotLeader) and error.leader_address not in ("", address):
            self._hint = error.leader_address
        if self.time_left_s(loop.time()) <= 0:
            raise self._final()
        if isinstance(error, Overloaded) and error.retry_after_s:
            # Wait even if other masters are untried: they would pass most calls on to the same leader.
            wait_s = error.retry_after_s + self._backoff.next_s()
            if not self._can_wait(wait_s, loop.time()):
                raise self._final()
            await asyncio.sleep(wait_s)
            return
        if self._todo or (self._hint and self._masters.take_retry(loop.time())):
            return
        if self._best_error is None and loop.time() - self._started_at_s >= UNREACHABLE_AFTER_S:
            raise self._final()
        wait_s = self._backoff.next_s()
        if not self._can_wait(wait_s, loop.time()) or not self._masters.take_retry(loop.time()):
            raise self._final()
        await asyncio.sleep(wait_s)

    def _can_wait(self, wait_s: float, now_s: float) -> bool:
        return can_wait(wait_s, self.time_left_s(now_s), self._timeout_s)

    def _remember(self, error: CoordinatorError) -> None:
        self._last_error = error
        if isinstance(error, Expired) and self._best_error is not None:
            return  # The last attempt often has too little time left. An earlier error names the cause.
        if isinstance(error, NoLeader | Overloaded):
            self._cause = error
        if not isinstance(error, Unreachable):
            self._best_error = error

    def _final(self) -> CoordinatorError:
        return self._outcome.final(self._most_informative_error())

    def _most_informative_error(self) -> CoordinatorError:
        tried = ", ".join(self._masters.addresses)
        has_gone_away = isinstance(self._best_error, OutcomeUnknown) and isinstance(self._last_error, Unreachable)
        if self._best_error is None or has_gone_away:
            return Unreachable(f"no master is reachable; tried {tried}")
        if not isinstance(self._best_error, TimedOut):
            return self._best_error
        if self._cause is not None and self._outcome.is_read:
            return self._cause
        cause = f"; another attempt failed: {self._cause}" if self._cause else ""
        return TimedOut(f"timed out after {self._timeout_s:g} s; tried {tried}{cause}")
