"""The gRPC replication streams. Each worker opens one to every worker that it shares a shard with.

    primary                                                     backup
    send(is_response=False)      --> _Outgoing -- requests -->  Open --> on_message(is_response=False)
    on_message(is_response=True) <-- _Outgoing <-- responses -- Open <-- send(is_response=True)

Messages of one shard stay in order. Queued messages are dropped when a stream closes, and `on_lost` is called before
the next stream carries anything. A peer's new stream replaces its old one, since the peer has restarted or reconnected.

Queued messages are batched into frames, which grow as the peer falls behind (coordinator/common/rpc/outbox.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from grpc import aio

from coordinator.api.v1 import replication_pb2, replication_pb2_grpc
from coordinator.common.model.errors import Forbidden, InvalidRequest
from coordinator.common.rpc.channels import channel_options
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.backoff import backoff_s
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import Credentials, open_channel
from coordinator.common.tls.interceptor import caller_of
from worker_agent.replication.outbox import PeerOutbox

PROTOCOL_VERSION = 1
QUEUE_BYTES_MAX = 64 << 20
QUEUE_STALL_S = 3.0
"""A peer is disconnected if its queue is both this large and stalled this long; it then catches up from the log.

Size alone is not enough, because every shard may send a full window when a stream opens.
"""
REDIAL_S_MIN = 0.05
REDIAL_S_MAX = 1.0
CONNECT_S = 3.0
IDLE_TIMEOUT_S = 30.0
"""How long to keep an unused stream. Moves often reuse it, and a handshake costs as much as 100 messages."""

_log = logging.getLogger(__name__)

ShardMessage = replication_pb2.ShardMessage
Frame = replication_pb2.ReplicationFrame


class _Outgoing:
    """The outgoing stream to one peer, which reconnects until it is closed."""

    def __init__(self, owner: Replication, node_id: str, address: str) -> None:
        self.address = address
        self._owner = owner
        self._node_id = node_id
        self._queue: PeerOutbox | None = None
        self._task = asyncio.create_task(self._run(), name=f"replication to {node_id}")

    @property
    def is_open(self) -> bool:
        """Whether the stream is connected."""
        return self._queue is not None

    def send(self, message: ShardMessage) -> None:
        """Queue a message, or drop it if disconnected. The replicas already know of the disconnection."""
        if self._queue is not None and not _put(self._queue, message):
            _log.warning("closing the stream to worker %s: its send queue is full", self._node_id)

    async def close(self) -> None:
        """Close the stream and stop reconnecting."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        failures, last_problem = 0, ""
        while True:
            try:
                problem = await self._dial()
            except aio.AioRpcError as error:
                problem = error.details() or error.code().name
            except TimeoutError:
                problem = f"no connection within {CONNECT_S:g} s"
            except asyncio.CancelledError:
                # A call cancelled by either side also raises this. That ends only the stream, not this task.
                if self._task.cancelling():
                    raise
                problem = "the stream was cancelled"
            except Exception:
                # Keep reconnecting, or every shard shared with this peer would lose a replica.
                _log.exception("internal error in the stream to worker %s", self._node_id)
                problem = "internal error"
            if problem and problem != last_problem:
                _log.info("cannot replicate to worker %s at %s: %s", self._node_id, self.address, problem)
            failures = failures + 1 if problem else 0
            last_problem = problem
            await asyncio.sleep(backoff_s(failures + 1, REDIAL_S_MIN, REDIAL_S_MAX))

    async def _dial(self) -> str:
        options = [*channel_options(), ("grpc.use_local_subchannel_pool", 1)]
        channel = open_channel(self.address, options, self._owner.credentials, Role.WORKER)
        try:
            return await self._run_stream(channel)
        finally:
            await channel.close()

    async def _run_stream(self, channel: aio.Channel) -> str:
        """Run one stream until it closes. Returns the handshake error, or an empty string if it connected."""
        async with asyncio.timeout(CONNECT_S):
            await channel.channel_ready()
            call = replication_pb2_grpc.ReplicationServiceStub(channel).Open()
            await call.write(Frame(hello=self._owner.hello()))
            first = await call.read()
        if not isinstance(first, Frame):
            return f"{await call.details() or 'it ended the stream'}"
        if first.hello.node_id != self._node_id:
            return f"the peer identifies as {first.hello.node_id!r}"
        queue = self._queue = PeerOutbox()
        writer = asyncio.create_task(_write(call, queue))
        try:
            self._owner.on_connected(self._node_id)
            while isinstance(frame := await call.read(), Frame):
                for message in _unpack(frame, queue):
                    self._owner.on_message(self._node_id, message, True)
        except aio.AioRpcError as error:
            _log.info("replication to worker %s ended: %s", self._node_id, error.details() or error.code().name)
        finally:
            self._queue = None
            writer.cancel()
            await asyncio.gather(writer, return_exceptions=True)
            call.cancel()
            self._owner.on_lost(self._node_id)
        return ""


def _put(queue: PeerOutbox, message: ShardMessage) -> bool:
    """Queue a message. If the queue is full and stalled, close it and return False."""
    if queue.is_over:
        return True
    queue.put(message)
    if queue.bytes <= QUEUE_BYTES_MAX or queue.waiting_s < QUEUE_STALL_S:
        return True
    queue.end()
    return False


def _pack(messages: list[ShardMessage], queue: PeerOutbox) -> Frame:
    """Build a frame with the queue's flow control counters."""
    return Frame(messages=messages, part=queue.number_part() if messages else 0, read_part=queue.take_ack())


def _unpack(frame: Frame, queue: PeerOutbox) -> Sequence[ShardMessage]:
    """Return a frame's messages, and update flow control in the same stream's send `queue`."""
    queue.note_read(frame.part)
    queue.record_ack(frame.read_part)
    return frame.messages


async def _write(call: aio.StreamStreamCall[Frame, Frame], queue: PeerOutbox) -> None:
    # A write error ends the call, which the reader reports.
    with suppress(aio.AioRpcError, asyncio.InvalidStateError):
        while (messages := await queue.take()) is not None:
            await call.write(_pack(messages, queue))
    call.cancel()


class Replication(replication_pb2_grpc.ReplicationServiceServicer):
    """All replication streams of one worker. Callbacks run on the event loop and must not block.

    `on_connected` and `on_lost` concern outgoing streams only. `on_message(node, message, is_response)` covers both.
    """

    def __init__(
        self,
        self_id: str,
        incarnation: str,
        cluster_name: str,
        credentials: Credentials | None,
        *,
        on_connected: Callable[[str], None],
        on_lost: Callable[[str], None],
        on_message: Callable[[str, ShardMessage, bool], None],
    ) -> None:
        self.credentials = credentials
        self.on_connected = on_connected
        self.on_lost = on_lost
        self.on_message = on_message
        self._self_id = self_id
        self._incarnation = incarnation
        self._cluster_name = cluster_name
        self._outgoing: dict[str, _Outgoing] = {}
        self._idle_timers: dict[str, asyncio.TimerHandle] = {}
        """Timers that close unused streams, by peer."""
        self._incoming: dict[str, PeerOutbox] = {}
        self._closing = BackgroundTasks()

    def hello(self) -> replication_pb2.ReplicationHello:
        """Build this worker's handshake message."""
        return replication_pb2.ReplicationHello(
            protocol_version=PROTOCOL_VERSION,
            node_id=self._self_id,
            incarnation=self._incarnation,
            cluster_name=self._cluster_name,
        )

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
        return tuple(node_id for node_id, outgoing in self._outgoing.items() if outgoing.is_open)

    def send(self, node_id: str, message: ShardMessage, *, is_response: bool) -> None:
        """Send a request on the outgoing stream or a response on the incoming one. Drops it if disconnected."""
        if not is_response:
            if (outgoing := self._outgoing.get(node_id)) is not None:
                outgoing.send(message)
        elif (queue := self._incoming.get(node_id)) is not None and not _put(queue, message):
            _log.warning("closing the stream from worker %s: its response queue is full", node_id)

    async def close(self) -> None:
        """Close all streams."""
        for timer in self._idle_timers.values():
            timer.cancel()
        for queue in self._incoming.values():
            queue.end()
        outgoing, self._outgoing = list(self._outgoing.values()), {}
        await asyncio.gather(*(one.close() for one in outgoing), *self._closing, return_exceptions=True)

    # Incoming streams

    async def Open(self, request_iterator: AsyncIterator[Frame], context: Any) -> AsyncIterator[Frame]:
        """Serve a peer's stream: deliver its requests and yield the responses."""
        first = await anext(aiter(request_iterator), None)
        node_id = self._check_hello(first, context)
        queue: PeerOutbox = PeerOutbox()
        if (older := self._incoming.get(node_id)) is not None:
            older.end()
        self._incoming[node_id] = queue
        reader = asyncio.create_task(self._read(node_id, request_iterator, queue))
        try:
            yield Frame(hello=self.hello())
            while (messages := await queue.take()) is not None:
                yield _pack(messages, queue)
        finally:
            reader.cancel()
            await asyncio.gather(reader, return_exceptions=True)
            queue.is_over = True
            if self._incoming.get(node_id) is queue:
                del self._incoming[node_id]

    async def _read(self, node_id: str, requests: AsyncIterator[Frame], queue: PeerOutbox) -> None:
        try:
            async for frame in requests:
                for message in _unpack(frame, queue):
                    # A newer stream from this peer may have replaced this one.
                    if queue.is_over:
                        return
                    self.on_message(node_id, message, False)
        except InvalidRequest as error:
            _log.warning("closing the stream from worker %s: %s", node_id, error)
        finally:
            queue.end()

    def _check_hello(self, first: Frame | None, context: Any) -> str:
        """Validate the handshake and return the peer's ID. Raises InvalidRequest or Forbidden."""
        if first is None or not first.HasField("hello"):
            raise InvalidRequest("a replication stream must begin with a hello")
        hello = first.hello
        if hello.protocol_version != PROTOCOL_VERSION:
            raise InvalidRequest(f"unsupported protocol {hello.protocol_version}; expected {PROTOCOL_VERSION}")
        if hello.cluster_name != self._cluster_name:
            raise InvalidRequest(f"the peer belongs to cluster {hello.cluster_name!r}; expected {self._cluster_name!r}")
        caller = caller_of(context)
        if self.credentials is not None and (caller is None or caller.id != hello.node_id):
            identity = caller.uri if caller is not None else "nobody"
            raise Forbidden(f"the peer identifies as worker {hello.node_id!r}, but its certificate is for {identity}")
        return hello.node_id
