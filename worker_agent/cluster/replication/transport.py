"""The replication streams. Each worker opens one, on its link, to every worker that it shares a shard with.

    primary                                                     secondary
    send(is_response=False)      --> _Outgoing -- requests -->  Open --> on_message(is_response=False)
    on_message(is_response=True) <-- _Outgoing <-- responses -- Open <-- send(is_response=True)

Each shard has its own send queue within a stream, so its messages stay in order and overtake other shards' large
ones. Unsent messages are dropped when a stream closes, and `on_lost` is called before the next stream carries anything.
A peer's new stream replaces its old one, since the peer has restarted or reconnected.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Any

from coordinator.api.v1.replication_pb2 import ShardMessage
from coordinator.api.v1.replication_pb2_grpc import ReplicationServiceServicer
from coordinator.common.model.errors import CoordinatorError, Forbidden, InvalidRequest
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.backoff import backoff_s
from coordinator.common.tls.interceptor import caller_of
from worker_agent.base.link.calls import WINDOW_BYTES, Call
from worker_agent.base.link.client import CONNECT_S, Links

OPEN_METHOD = "/coordinator.v1.ReplicationService/Open"
QUEUE_BYTES_MAX = 64 << 20
QUEUE_STALL_S = 3.0
"""A peer is disconnected if its queue is both this large and stalled this long; it then catches up from the log.

Size alone is not enough, because every shard may send a full window when a stream opens.
"""
REDIAL_S_MIN = 0.05
REDIAL_S_MAX = 1.0
IDLE_TIMEOUT_S = 30.0
"""How long to keep an unused stream. Moves often reuse it."""

_log = logging.getLogger(__name__)


class _Outgoing:
    """The outgoing stream to one peer, which reconnects until it is closed."""

    def __init__(self, owner: Replication, node_id: str, address: str) -> None:
        self.address = address
        self.call: Call | None = None
        """The streaming call to the peer; None while disconnected."""
        self._owner = owner
        self._node_id = node_id
        self._task = asyncio.create_task(self._run(), name=f"replication to {node_id}")

    async def close(self) -> None:
        """Close the stream and stop reconnecting."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        failures, last_problem = 0, ""
        while True:
            problem = ""
            try:
                await self._run_stream()
            except CoordinatorError as error:
                problem = str(error)
            except TimeoutError:
                problem = f"no answer within {2 * CONNECT_S:g} s"
            except Exception:
                # Keep reconnecting, or every shard shared with this peer would lose a replica.
                _log.exception("internal error in the stream to worker %s", self._node_id)
                problem = "internal error"
            if problem and problem != last_problem:
                _log.info("cannot replicate to worker %s at %s: %s", self._node_id, self.address, problem)
            failures = failures + 1 if problem else 0
            last_problem = problem
            await asyncio.sleep(backoff_s(failures + 1, REDIAL_S_MIN, REDIAL_S_MAX))

    async def _run_stream(self) -> None:
        """Run one stream until it closes. Raises CoordinatorError or TimeoutError if it does not open."""
        owner, node_id = self._owner, self._node_id
        metadata = ("cluster", owner.cluster_name), ("from", owner.node_id), ("to", node_id)
        call = owner.links.call(self.address, OPEN_METHOD, ShardMessage.FromString, metadata=metadata)
        async with asyncio.timeout(2 * CONNECT_S):
            await call
        self.call = call
        try:
            owner.on_connected(node_id)
            await call.deliver(lambda message: owner.on_message(node_id, message, True))
        except CoordinatorError as error:
            _log.info("replication to worker %s ended: %s", node_id, error)
        finally:
            self.call = None
            call.cancel()
            owner.on_lost(node_id)


class Replication(ReplicationServiceServicer):
    """All replication streams of one worker. Callbacks run on the event loop and must not block.

    `on_connected` and `on_lost` concern outgoing streams only. `on_message(node, message, is_response)` covers both.
    """

    def __init__(
        self,
        node_id: str,
        cluster_name: str,
        links: Links,
        *,
        on_connected: Callable[[str], None],
        on_lost: Callable[[str], None],
        on_message: Callable[[str, ShardMessage, bool], None],
    ) -> None:
        self.node_id = node_id
        self.cluster_name = cluster_name
        self.links = links
        self.on_connected = on_connected
        self.on_lost = on_lost
        self.on_message = on_message
        self._outgoing: dict[str, _Outgoing] = {}
        self._idle_timers: dict[str, asyncio.TimerHandle] = {}
        """Timers that close unused streams, by peer."""
        self._incoming: dict[str, Call] = {}
        self._closing = BackgroundTasks()

    def follow(self, peers: Mapping[str, str]) -> None:
        """Keep streams open to `peers` (addresses by ID), and close the others after an idle timeout."""
        for node_id, outgoing in list(self._outgoing.items()):
            if peers.get(node_id, outgoing.address) != outgoing.address:
                self._disconnect(node_id)
            elif node_id not in peers and node_id not in self._idle_timers:
                self._idle_timers[node_id] = asyncio.get_running_loop().call_later(
                    IDLE_TIMEOUT_S, self._disconnect, node_id
                )
        for node_id, address in peers.items():
            if (timer := self._idle_timers.pop(node_id, None)) is not None:
                timer.cancel()
            if node_id not in self._outgoing:
                self._outgoing[node_id] = _Outgoing(self, node_id, address)

    def _disconnect(self, node_id: str) -> None:
        if (timer := self._idle_timers.pop(node_id, None)) is not None:
            timer.cancel()
        self._closing.spawn(self._outgoing.pop(node_id).close())

    def open_peers(self) -> tuple[str, ...]:
        """Return the peers with a connected outgoing stream."""
        return tuple(node_id for node_id, outgoing in self._outgoing.items() if outgoing.call)

    def open_addresses(self) -> list[str]:
        """Return the gRPC addresses of `open_peers`."""
        return [outgoing.address for outgoing in self._outgoing.values() if outgoing.call]

    def send(self, node_id: str, message: ShardMessage, *, is_response: bool) -> None:
        """Send a request on the outgoing stream or a response on the incoming one. Drops it if disconnected."""
        if is_response:
            call = self._incoming.get(node_id)
        else:
            call = outgoing.call if (outgoing := self._outgoing.get(node_id)) else None
        if call is None:
            return
        if call.unacked_bytes < WINDOW_BYTES:  # Flow control is not blocking the stream, so it is not stalled.
            call.credited_at_s = call.link.loop.time()
        call.send(message, message.shard_id)
        if call.unacked_bytes > QUEUE_BYTES_MAX and call.link.loop.time() >= call.credited_at_s + QUEUE_STALL_S:
            _log.warning("closing a stream with worker %s: its send queue is full", node_id)
            call.cancel()

    async def close(self) -> None:
        """Close all streams."""
        for timer in self._idle_timers.values():
            timer.cancel()
        for call in self._incoming.values():
            call.finish()
        outgoing, self._outgoing = list(self._outgoing.values()), {}
        await asyncio.gather(*(one.close() for one in outgoing), *self._closing, return_exceptions=True)

    async def Open(self, call: Any, context: Any) -> None:  # type: ignore[override]  # It is not served by gRPC.
        """Serve a peer's stream. Raises InvalidRequest or Forbidden if it names the wrong cluster or workers."""
        metadata, caller = dict(context.invocation_metadata()), caller_of(context)
        node_id, cluster_name, wanted = metadata.get("from", ""), metadata.get("cluster"), metadata.get("to")
        if (cluster_name, wanted) != (self.cluster_name, self.node_id):
            raise InvalidRequest(f"this is {self.node_id} of {self.cluster_name}, not {wanted} of {cluster_name}")
        if caller and caller.id != node_id:
            raise Forbidden(f"the peer identifies as worker {node_id!r}, but its certificate is for {caller.uri}")
        if older := self._incoming.get(node_id):
            older.cancel()
        self._incoming[node_id] = call
        try:
            call.send(ShardMessage())
            await call.deliver(lambda message: self.on_message(node_id, message, False))
        finally:
            if self._incoming.get(node_id) is call:
                del self._incoming[node_id]
