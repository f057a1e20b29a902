"""Connections to workers, one for each address, kept between calls; for clients and for workers that pass calls on.

A connection is made before a call is sent on it, so "no connection" is known to be definite: nothing was sent. One
that was not used for long is closed: workers come and go.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any

import grpc
from grpc import aio

from coordinator.api.v1 import launch_pb2_grpc, state_pb2, state_pb2_grpc
from coordinator.client.channels import channel_options
from coordinator.client.pipeline import Pipeline
from coordinator.client.state_types import Message
from coordinator.model.errors import Unreachable
from coordinator.security.certificates import Role
from coordinator.security.credentials import Credentials, open_channel

CONNECT_TIMEOUT_S = 1.5
IDLE_S = 600.0
"""Longer than any call may take, but for a stream that is followed."""
SHARD_METADATA = "coordinator-shard"
"""Metadata "ID:EPOCH" of a call: a shard, and the epoch of it that the sender knows."""


@dataclass(slots=True)
class WorkerLink:
    """The connection to one worker."""

    address: str
    channel: aio.Channel
    state: state_pb2_grpc.StateServiceAsyncStub
    pipeline: Pipeline
    """Of users' state."""
    launches: launch_pb2_grpc.LaunchServiceAsyncStub
    used_at_s: float
    streams: int = 0
    """Those that go on for as long as their caller likes."""

    def ask(self, request: Message, timeout_s: float, shard_id: int, epoch: int) -> Any:
        """One attempt, which can be awaited and cancelled; `epoch` is the latest of the shard that the caller knows.

        Fails as `Pipeline.ask` does, or with gRPC's own error.
        """
        match request:
            case state_pb2.WriteRequest():
                operation = state_pb2.Operation(write=request)
            case state_pb2.ReadRequest():
                operation = state_pb2.Operation(read=request)
            case state_pb2.ScanRequest():
                operation = state_pb2.Operation(scan=request)
            case state_pb2.DescribeUserRequest():  # Asked seldom, and also by who may not read what users keep.
                metadata = ((SHARD_METADATA, f"{shard_id}:{epoch}"),)
                return self.state.DescribeUser(request, timeout=timeout_s, metadata=metadata)
        return self.pipeline.ask(operation, timeout_s, shard_id, epoch)

    async def close(self) -> None:
        """Ends it."""
        try:
            await self.pipeline.close()
        finally:
            await self.channel.close()


class WorkerLinks:
    """The connections of one client or worker. Belongs to one event loop."""

    def __init__(self, credentials: Credentials | None) -> None:
        self._credentials = credentials
        self._links: dict[str, WorkerLink] = {}
        self._closing: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        """Ends all connections."""
        links = list(self._links.values())
        self._links.clear()
        await asyncio.gather(*(link.close() for link in links), *self._closing)

    def is_open(self, address: str) -> bool:
        """True when a call to that worker need not wait for a connection."""
        link = self._links.get(address)
        return link is not None and link.channel.get_state() is grpc.ChannelConnectivity.READY

    def expect(self, address: str) -> None:
        """Begins to connect: an operation for that worker may come soon, and shall find its stream open."""
        self._link(address).pipeline.open()

    async def connect(self, address: str, timeout_s: float) -> WorkerLink:
        """An open connection. Raises Unreachable when there is none within CONNECT_TIMEOUT_S."""
        link = self._link(address)
        if link.channel.get_state() is grpc.ChannelConnectivity.READY:
            return link
        try:
            async with asyncio.timeout(min(CONNECT_TIMEOUT_S, max(timeout_s, 0.001))):
                while (state := link.channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
                    if state in (grpc.ChannelConnectivity.TRANSIENT_FAILURE, grpc.ChannelConnectivity.SHUTDOWN):
                        raise Unreachable(f"worker at {address} accepts no connection")
                    await link.channel.wait_for_state_change(state)
        except TimeoutError:
            raise Unreachable(f"worker at {address} accepted no connection in time") from None
        return link

    def _link(self, address: str) -> WorkerLink:
        now_s = asyncio.get_running_loop().time()
        link = self._links.get(address)
        if link is None:
            channel = open_channel(address, channel_options(), self._credentials, Role.WORKER)
            stub = state_pb2_grpc.StateServiceStub(channel)
            link = self._links[address] = WorkerLink(
                address,
                channel,
                stub,
                Pipeline(address, stub.Pipeline),
                launch_pb2_grpc.LaunchServiceStub(channel),
                now_s,
            )
            self._close_idle(now_s)
        link.used_at_s = now_s
        return link

    def _close_idle(self, now_s: float) -> None:
        for link in [link for link in self._links.values() if now_s - link.used_at_s > IDLE_S and not link.streams]:
            del self._links[link.address]
            closing = asyncio.create_task(link.close(), name=f"close the idle connection to {link.address}")
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)
