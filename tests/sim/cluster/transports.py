"""Replacements for a worker's three transports, on the network of net.py. A node's address is its name."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from coordinator.api.v1 import cluster_pb2, session_pb2, state_pb2
from coordinator.api.v1.replication_pb2 import ShardMessage
from coordinator.common.model.errors import CoordinatorError, TimedOut, Unreachable
from coordinator.common.rpc.errors import error_of_detail
from tests.sim.cluster.leader import ACCEPTED
from tests.sim.replica.net import Stream
from worker_agent.cluster.shards.host import Shards
from worker_agent.cluster.state.operations import Outcome
from worker_agent.cluster.state.routing import ShardHint

if TYPE_CHECKING:
    from tests.sim.cluster.worker import Worker


class PeerTransport:
    """The replication streams: a `Transport` for the shard host, and an endpoint for the network."""

    def __init__(self, worker: Worker, shards: Shards) -> None:
        self._worker = worker
        self._net = worker.world.net
        self._shards = shards
        self._outgoing: dict[str, Stream] = {}
        self.follow({})

    def follow(self, peers: Mapping[str, str]) -> None:
        self._net.follow(self._worker.id, tuple(peers))

    def open_peers(self) -> Sequence[str]:
        return tuple(self._outgoing)

    def send(self, node_id: str, message: ShardMessage, *, is_response: bool) -> None:
        stream = self._net.streams.get((node_id, self._worker.id)) if is_response else self._outgoing.get(node_id)
        if stream is not None and stream.is_open and self._net.admits(stream, self._worker.id, message):
            stream.send(self._worker.id, message)

    def connected(self, stream: Stream) -> None:
        """Handle a new outgoing stream."""
        if stream.is_open:
            self._outgoing[stream.other] = stream
            self._shards.on_connected(stream.other)

    def disconnected(self, stream: Stream) -> None:
        """Handle the end of an outgoing stream."""
        if self._outgoing.get(stream.other) is stream:
            del self._outgoing[stream.other]
            self._shards.on_lost(stream.other)

    def take(self, stream: Stream, sender: str, message: ShardMessage, is_response: bool) -> None:
        """Deliver a message, unless its stream has ended."""
        if stream.is_open and (not is_response or self._outgoing.get(sender) is stream):
            self._shards.on_message(sender, message, is_response)
            if not message.shard_id:
                self._worker.world.checks.renewed(self._worker, message.leases_renewed.shard_ids)


@dataclass
class SessionTransport:
    """Replaces `MasterStream`."""

    worker: Worker
    address: str
    on_opened: Callable[[], None]
    on_response: Callable[[session_pb2.OpenResponse], None]
    on_ended: Callable[[str, str], None]

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._stream = self.worker.world.net.open_session(self.worker.id, self.address, self._receive)

    def send(self, request: session_pb2.OpenRequest) -> None:
        self._stream.send(self.worker.id, request)

    async def close(self) -> None:
        self._stream.close(self.worker.id)

    def _receive(self, item: Any) -> None:
        if self._loop.is_closed():
            return  # The stream belongs to an earlier process.
        if item is None:
            self._stream.vanish(self.worker.id)
            self.on_ended("UNAVAILABLE", "connection lost")
        elif item == ACCEPTED:
            self.on_opened()
        else:
            self.on_response(item)


@dataclass(frozen=True)
class ForwardingLinks:
    """Replaces the `WorkerLinks` over which the router forwards requests."""

    worker: Worker

    async def connect(self, address: str, timeout_s: float) -> ForwardingLink:
        world, name = self.worker.world, self.worker.id
        if not world.workers[address].is_up or {(name, address), (address, name)} & world.net.holes:
            raise Unreachable(f"cannot connect to {address}")
        return ForwardingLink(self.worker, address)


@dataclass(frozen=True)
class ForwardingLink:
    """Replaces `WorkerLink`."""

    worker: Worker
    address: str

    async def ask(self, request: Any, timeout_s: float, shard_id: int, epoch: int) -> Any:
        world = self.worker.world
        kind = "write" if isinstance(request, state_pb2.WriteRequest) else "read"
        response: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()

        def respond(outcome: Outcome) -> None:
            if (self.address, self.worker.id) not in world.net.holes:
                world.after(world.net.delay_s(), lambda: response.set_result(outcome))

        world.cluster.counts["forwarded"] += 1
        operation = state_pb2.Operation(**{kind: request})
        world.workers[self.address].ask(operation, timeout_s, ShardHint(shard_id, epoch), respond)
        await asyncio.wait([response], timeout=timeout_s)
        if not response.done():
            raise TimedOut(f"{self.address} did not respond")
        if error := decode_error(response.result()):
            raise error
        return getattr(response.result(), kind)


def decode_error(outcome: Outcome) -> CoordinatorError | None:
    """Return the error of a failed operation, as the client library decodes it."""
    return error_of_detail(cluster_pb2.ErrorDetail.FromString(outcome.error)) if outcome.HasField("error") else None
