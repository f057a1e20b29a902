"""Decide whether to serve a state request locally, forward it, or hold it.

Clients see planned changes (moves, drains, splits) as a pause, never as an error. While the local primary is
recovering, handing off or sealed, a bounded number of requests wait, each until its deadline at most.

A request is forwarded at most once (`is_forwarded`), over an ordinary client pipeline. A move opens that pipeline in
advance, to keep connection setup out of the pause. Workers and clients send the shard epoch that they know, so a worker
with an older assignment waits for the new one instead of bouncing the request.

A request that never started fails with a definite error. After an indefinite failure, later ones are indefinite too.
"""

from __future__ import annotations

import asyncio
import enum
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, cast

from coordinator.common.model.errors import (
    CoordinatorError,
    Expired,
    IndefiniteError,
    NotPrimary,
    OutcomeUnknown,
    Overloaded,
    Unreachable,
    VersionConflict,
)
from coordinator.common.rpc.errors import translate_rpc_errors
from coordinator.common.rpc.workers import WorkerLink, WorkerLinks
from worker_agent.cluster.state.interface import Elsewhere, HostedShard, NodeAddress, ShardHost

ASSIGNMENT_WAIT_S = 1.0
"""How long a request waits, in total, for an assignment that the sender seems to have already."""
RETRY_DELAY_S = 0.05
"""Delay before retrying on a shard that rejected the request but still reports that it is serving."""
HELD_MAX = 10_000
HELD_BYTES_MAX = 64 << 20
"""Limits on the number and total size of requests waiting for a shard. Further requests fail with Overloaded."""


@dataclass(frozen=True, slots=True)
class ShardHint:
    """The shard and epoch that the sender expects; 0 if unknown."""

    shard_id: int = 0
    epoch: int = 0


def parse_shard_hint(value: str) -> ShardHint:
    """Parse "SHARD:EPOCH" metadata. A malformed value gives an empty hint."""
    shard_id, _, epoch = value.partition(":")
    try:
        return ShardHint(int(shard_id), int(epoch))
    except ValueError:
        return ShardHint()


@dataclass(frozen=True, slots=True)
class Routing:
    """The deadline and routing options of one request."""

    deadline_s: float
    """The time at which the request expires, on the event loop's clock."""
    is_forwarded: bool = False
    hint: ShardHint = ShardHint()
    size: int = 0
    """Request size in bytes."""
    is_idempotent: bool = True
    """Safe to retry after an unknown outcome: a read, or a write with a request ID."""
    is_import: bool = False
    """The request loads backup data, so it may use a shard that is being restored."""


class Reroute(Exception):
    """The shard stopped serving, so the request must be routed again.

    If `cause` is an IndefiniteError, the request may already have been applied.
    """

    def __init__(self, cause: CoordinatorError) -> None:
        super().__init__(str(cause))
        self.cause = cause


def combine_retry_errors(earlier: CoordinatorError, error: CoordinatorError) -> CoordinatorError:
    """Return the error to report when a retry fails with `error` after an indefinite `earlier` attempt.

    A definite error covers only its own attempt; the earlier one may still be applied. For example, a write sent before
    the disk filled up stays in the log while its retry is rejected. Only a version conflict covers both, because it is
    evaluated on applied rows, where the earlier attempt would be recognized as a duplicate.
    """
    if not error.DEFINITE or isinstance(error, VersionConflict):
        return error
    return OutcomeUnknown(f"{earlier}; then: {error}")


class Wait(enum.Enum):
    """How long a request waits for its shard to change: until its deadline, or for ASSIGNMENT_WAIT_S at most."""

    UNTIL_DEADLINE = enum.auto()
    FOR_ASSIGNMENT = enum.auto()


@dataclass(frozen=True, slots=True)
class Forward:
    """Forward the request to the primary."""

    primary: NodeAddress
    hint: ShardHint


@dataclass(frozen=True, slots=True)
class Hold:
    """Wait for a shard change, and fail with `error` if none comes."""

    wait: Wait
    error: NotPrimary


Route = HostedShard | Forward | Hold | NotPrimary


def choose_route(found: HostedShard | Elsewhere, scope: Routing, node_id: str) -> Route:
    """Decide whether to run a request on the local shard, forward it, make it wait, or fail it. No I/O."""
    primary, shard_id = found.primary, found.shard_id
    is_behind = scope.hint.shard_id == shard_id != 0 and scope.hint.epoch > found.epoch
    if not isinstance(found, Elsewhere):
        if found.restoring_from and not scope.is_import:
            message = f"shard {shard_id} is being restored from a backup; see `clusterctl status`"
            return Hold(Wait.FOR_ASSIGNMENT, NotPrimary(message, shard_id=shard_id))
        if found.is_serving:  # Even if the sender knows a newer epoch: the leases decide whether the shard may respond.
            return found
        if is_behind:
            return Hold(Wait.FOR_ASSIGNMENT, _not_primary(found, node_id))
        if found.is_primary:
            advice = f"if this persists its data may be lost: see `clusterctl shards show {shard_id}`"
            error = NotPrimary(
                f"{node_id} is primary of shard {shard_id} but is not serving; {advice}", shard_id=shard_id
            )
            return Hold(Wait.UNTIL_DEADLINE, error)
        if not primary.node_id:
            error = NotPrimary(f"shard {shard_id} has no primary, as far as {node_id} knows", shard_id=shard_id)
            return Hold(Wait.UNTIL_DEADLINE, error)
    elif is_behind or scope.is_forwarded:
        # The sender expects the shard here, so its assignment may be about to arrive.
        return Hold(Wait.FOR_ASSIGNMENT, _not_primary(found, node_id))
    if scope.is_forwarded or not primary.address or primary.node_id == node_id:
        return _not_primary(found, node_id)
    # A successor may not know of the handoff yet. Sending the next epoch makes it hold the request.
    return Forward(primary, ShardHint(shard_id, found.epoch if isinstance(found, Elsewhere) else found.primary_epoch))


def _not_primary(found: HostedShard | Elsewhere, node_id: str) -> NotPrimary:
    shard_name = f"shard {found.shard_id}" if found.shard_id else "the user's shard"
    hint = f"ask {found.primary.node_id}" if found.primary.node_id else "refresh the shard map"
    primary = found.primary if found.primary.node_id != node_id else NodeAddress()
    return NotPrimary(
        f"{node_id} does not serve {shard_name}; {hint}", primary.node_id, primary.address, found.shard_id
    )


class Router:
    """Runs each state request on the local primary, forwards it to a remote one, or makes it wait for a primary."""

    def __init__(self, host: ShardHost, links: WorkerLinks, node_id: str) -> None:
        self._host = host
        self._links = links
        self._node_id = node_id
        self._is_stopping = False
        self._waiting: set[asyncio.Timeout] = set()
        """The timeout of each request that is waiting for its shard to become available."""
        self.held_bytes = 0
        self.forwarded = 0
        """Requests forwarded since startup."""

    @property
    def held(self) -> int:
        """The number of requests that are waiting for their shard to become available."""
        return len(self._waiting)

    async def route[Response](
        self,
        key_hash: int,
        scope: Routing,
        run_locally: Callable[[HostedShard], Awaitable[Response]],
        request: Any,
    ) -> Response:
        """Call `run_locally` if the shard is served here; otherwise forward `request` to its primary.

        `run_locally` must raise Reroute if the shard stops serving. The primary's errors propagate. Raises NotPrimary
        or Expired if no primary is reached in time.
        """
        earlier: CoordinatorError | None = None
        rejection: CoordinatorError | None = None
        while True:
            try:
                if rejection is not None:
                    await self._pause_before_local_retry(key_hash, scope, rejection)
                return await self._attempt(key_hash, scope, run_locally, request)
            except Reroute as reroute:
                rejection = reroute.cause
                if isinstance(rejection, IndefiniteError):
                    if not scope.is_idempotent:
                        raise rejection from None
                    earlier = rejection
            except CoordinatorError as error:
                if earlier is not None:
                    raise combine_retry_errors(earlier, error) from None
                raise

    def stop_holding(self) -> None:
        """Fail the requests that wait, now and in future, so that their clients try another worker.

        Most wait for an assignment, and a worker that has left gets none.
        """
        self._is_stopping = True
        for timeout in self._waiting:
            if not timeout.expired():
                timeout.reschedule(asyncio.get_running_loop().time())

    async def _pause_before_local_retry(self, key_hash: int, scope: Routing, rejection: CoordinatorError) -> None:
        route = choose_route(self._host.locate(key_hash), scope, self._node_id)
        if not isinstance(route, Forward | Hold | NotPrimary):
            await self._wait(scope, RETRY_DELAY_S, rejection)

    async def _attempt[Response](
        self,
        key_hash: int,
        scope: Routing,
        run_locally: Callable[[HostedShard], Awaitable[Response]],
        request: Any,
    ) -> Response:
        """Hold a request until there is a primary, and run it there once."""
        # A change of any shard ends a wait, so the next wait only gets the rest of the time.
        assignment_left_s = ASSIGNMENT_WAIT_S
        while True:
            found = self._host.locate(key_hash)
            route = choose_route(found, scope, self._node_id)
            match route:
                case Forward():
                    try:
                        return cast("Response", await self._forward(route, scope, request))
                    except Unreachable as error:  # Nothing was sent.
                        problem = f"{error}; it is {route.primary.node_id}, primary of shard {found.shard_id}"
                        hold = Hold(Wait.FOR_ASSIGNMENT, NotPrimary(problem, shard_id=found.shard_id))
                    if isinstance(found, Elsewhere):
                        raise hold.error  # Only a shard's replicas are told of the successor.
                case Hold():
                    hold = route
                case NotPrimary():
                    raise route
                case _:
                    return await run_locally(route)

            loop = asyncio.get_running_loop()
            started_s = loop.time()
            wait_s = assignment_left_s if hold.wait is Wait.FOR_ASSIGNMENT else math.inf
            if wait_s <= 0 or not await self._wait(scope, wait_s, hold.error):
                raise hold.error
            if hold.wait is Wait.FOR_ASSIGNMENT:
                assignment_left_s -= loop.time() - started_s

    async def _forward(self, route: Forward, scope: Routing, request: Any) -> Any:
        """Return the primary's response. Raises Unreachable if nothing was sent."""
        left_s = scope.deadline_s - asyncio.get_running_loop().time()
        link = await self._links.connect(route.primary.address, left_s)
        return await self._send(link, route.hint, scope, request)

    async def _send(self, link: WorkerLink, hint: ShardHint, scope: Routing, request: Any) -> Any:
        left_s = scope.deadline_s - asyncio.get_running_loop().time()
        if left_s <= 0:
            raise Expired("deadline exceeded before the request could be forwarded")
        self.forwarded += 1
        request.is_forwarded = True
        try:
            with translate_rpc_errors(link.address):
                response = await link.ask(request, left_s, hint.shard_id, hint.epoch)
        except IndefiniteError as error:
            if not error.is_client_closed:
                raise
            # That error would stop the client from retrying, but only this worker's link was closed.
            raise OutcomeUnknown(f"{self._node_id} stopped before {link.address} answered") from None
        if not getattr(request, "stale", False):  # Any replica serves stale reads, so they need no redirect.
            response.answered_by = link.address
        return response

    async def _wait(self, scope: Routing, wait_s: float, error: CoordinatorError) -> bool:
        """Wait for a shard change and return False on timeout. Raises Expired, NotPrimary or Overloaded."""
        self._refuse_if_stopping()
        now_s = asyncio.get_running_loop().time()
        if scope.deadline_s <= now_s:
            raise Expired(f"deadline exceeded before the request started: {error}")
        if self.held >= HELD_MAX or (self.held and self.held_bytes + scope.size > HELD_BYTES_MAX):
            raise Overloaded(f"{self.held} requests are already waiting for shards on {self._node_id}; try again later")
        timeout = asyncio.timeout_at(min(scope.deadline_s, now_s + wait_s))
        self._waiting.add(timeout)
        self.held_bytes += scope.size
        try:
            async with timeout:
                await self._host.changed()
        except TimeoutError:
            self._refuse_if_stopping()
            return False
        finally:
            self._waiting.remove(timeout)
            self.held_bytes -= scope.size
        return True

    def _refuse_if_stopping(self) -> None:
        if self._is_stopping:
            raise NotPrimary(f"{self._node_id} is shutting down; refresh the shard map")
