"""Forward calls that need the leader's soft state, such as sessions, statistics and plans.

A forwarded call keeps the caller's deadline and carries the metadata `coordinator-forwarded: <id>`. A non-leader
rejects such a call with NotLeader instead of forwarding it again, which prevents loops.

Each master keeps one channel to every other master.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
from grpc import aio

from coordinator.api.v1 import cluster_pb2, cluster_pb2_grpc
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError, NoLeader, NotLeader, OutcomeUnknown, Unreachable
from coordinator.common.rpc.channel_pool import ChannelPool
from coordinator.common.rpc.errors import error_of
from coordinator.common.rpc.outcomes import CallOutcome
from coordinator.common.tls.credentials import Credentials
from coordinator.core.serving import Call
from coordinator.server.rpc.context import LEADER_POLL_S, LEADER_WAIT_S, MasterContext, time_left_s

FORWARDED_METADATA = "coordinator-forwarded"
MASTER_TIMEOUT_S = 1.0
"""Timeout for fetching another master's status."""


class MasterChannels:
    """Channels to the other masters, opened when first used."""

    def __init__(self, config: Callable[[], ClusterConfig], credentials: Credentials | None) -> None:
        self._config = config
        # Closing a used channel takes a garbage collection, which could stall Raft.
        self._channels: ChannelPool[aio.Channel] = ChannelPool(
            credentials, lambda _, channel: channel, closes_unused=False
        )

    def address(self, master_id: str) -> str:
        """Return a master's gRPC host:port, or an empty string for an unknown id."""
        return next((each.grpc_address for each in self._config().masters if each.id == master_id), "")

    def cluster(self, master_id: str) -> cluster_pb2_grpc.ClusterServiceAsyncStub:
        """Return a ClusterService stub for a master."""
        return cluster_pb2_grpc.ClusterServiceStub(self.channel(master_id))

    def channel(self, master_id: str) -> aio.Channel:
        """Return the channel to a master. Raises Unreachable if this one has not heard of it."""
        if not (address := self.address(master_id)):
            raise Unreachable(f"the address of master {master_id} is not known yet; try again")
        return self._channels.get(address)

    async def close(self) -> None:
        """Close all channels."""
        await self._channels.close()

    async def get_master(self, master_id: str) -> cluster_pb2.Master:
        """Fetch a master's status. Raises CoordinatorError on failure or after MASTER_TIMEOUT_S."""
        try:
            response = await self.cluster(master_id).GetMaster(
                cluster_pb2.GetMasterRequest(), timeout=MASTER_TIMEOUT_S, wait_for_ready=False
            )
        except grpc.aio.AioRpcError as failure:
            raise error_of(failure, self.address(master_id)) from None
        return response.master


class Forwarder:
    """Routes a call to the local handler or to the leader."""

    def __init__(self, master: MasterContext, channels: MasterChannels) -> None:
        self._master = master
        self._channels = channels
        self.forwarded = 0
        """Number of forwarded calls."""

    async def answer[Response](
        self,
        call: Call,
        handle_locally: Callable[[], Awaitable[Response]],
        method: str,
        request: Any,
    ) -> Response:
        """Run `handle_locally` if this master is the leader; otherwise call `method` on the leader.

        Errors from the leader propagate.

        Raises:
            NoLeader: No leader responded within the deadline or LEADER_WAIT_S, whichever is shorter.
            NotLeader: The call was forwarded to this master, which is not the leader.
            OutcomeUnknown: Replaces every definite error if an earlier leader may have applied the change.
        """
        outcome = CallOutcome(request)
        try:
            return await self._route_with_retries(call, handle_locally, method, request, outcome)
        except CoordinatorError as error:
            if outcome.is_in_doubt:
                raise outcome.final(error) from None
            raise

    async def _route_with_retries[Response](
        self,
        call: Call,
        handle_locally: Callable[[], Awaitable[Response]],
        method: str,
        request: Any,
        outcome: CallOutcome,
    ) -> Response:
        """Retry until a leader responds. Record each failed attempt in `outcome`."""
        raft = self._master.raft
        sender = _sender(call)
        if sender and not raft.is_leader:
            leader_id = self._master.leader_id
            raise NotLeader(
                f"{sender} forwarded this call to {self._master.self_id}, which is not the leader; try again",
                leader_id,
                self._channels.address(leader_id),
            )
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + min(LEADER_WAIT_S, time_left_s(call))
        while True:
            leader_id = await self._master.wait_for_leader(max(0.0, deadline_s - loop.time()))
            if leader_id == self._master.self_id:
                return await handle_locally()
            try:
                response: Response = await self._call_leader(leader_id, method, request, call)
            except (NotLeader, NoLeader, Unreachable, OutcomeUnknown) as error:
                # Retrying is safe, because forwarded calls are read-only, idempotent or have a request id.
                outcome.record(error)
                if loop.time() >= deadline_s:
                    raise NoLeader(f"{self._master.self_id} got no response from leader {leader_id}: {error}") from None
                await asyncio.sleep(LEADER_POLL_S)
            else:
                return response

    async def _call_leader(self, leader_id: str, method: str, request: Any, call: Call) -> Any:
        """Call the leader. Abandon the call if the leader changes, because the old one may hang forever."""
        self.forwarded += 1
        stub = self._channels.cluster(leader_id)
        rpc = getattr(stub, method)(
            request,
            timeout=time_left_s(call),
            metadata=((FORWARDED_METADATA, self._master.self_id),),
        )
        answer = asyncio.ensure_future(_result(rpc, self._channels.address(leader_id)))
        try:
            while not answer.done():
                await asyncio.wait({answer}, timeout=LEADER_POLL_S * 5)
                if not answer.done() and self._master.leader_id != leader_id:
                    raise OutcomeUnknown(f"{leader_id} is no longer the leader")
            return answer.result()
        finally:
            answer.cancel()


async def _result(rpc: Any, address: str) -> Any:
    try:
        return await rpc
    except grpc.aio.AioRpcError as failure:
        error: CoordinatorError = error_of(failure, address)
        raise error from None


def _sender(call: Call) -> str:
    """Return the id of the master that forwarded this call, or an empty string for a direct call."""
    for name, value in call.invocation_metadata() or ():
        if name == FORWARDED_METADATA:
            return value if isinstance(value, str) else value.decode("ascii", "replace")
    return ""
