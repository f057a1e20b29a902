"""The streams between workers: one from each worker to each that replicates a shard with it. Thin I/O.

    here, as a primary                                        there, as a replica
    send(is_answer=False)      --> _Outgoing -- stream up -->   Open --> on_message(is_answer=False)
    on_message(is_answer=True) <-- _Outgoing <-- stream down -- Open <-- send(is_answer=True)

Order rules: messages of one shard keep their order; what was queued when a stream ended is gone, and `on_lost` says so
before anything goes over the next one. Of two streams from one peer the newer counts, because its process has begun
anew or has given the older one up; answers go down that one. What waits to be sent leaves in one frame: so the messages
of many shards share the cost of a write, and the more the further the peer is behind (coordinator/client/outbox.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from grpc import aio

from coordinator.api.v1 import replication_pb2, replication_pb2_grpc
from coordinator.client.channels import channel_options
from coordinator.model.errors import Forbidden, InvalidRequest
from coordinator.runtime.backoff import backoff_s
from coordinator.security.certificates import Role
from coordinator.security.credentials import Credentials, open_channel
from coordinator.security.interceptor import caller_of
from worker_agent.replication.outbox import PeerOutbox

PROTOCOL_VERSION = 1
QUEUE_BYTES_MAX = 64 << 20
QUEUE_PATIENCE_S = 3.0
"""A peer that lets so much wait, and takes nothing for so long, is cut off; its replicas catch up from the log. When a
stream begins, each shard may send its whole window at once: that is no reason."""
REDIAL_S_MIN = 0.05
REDIAL_S_MAX = 1.0
CONNECT_S = 3.0
PART_S = 30.0
"""How long a stream is kept that no shard needs: moves bring the same peers together again, and a handshake costs both
sides as much as a hundred messages."""

_log = logging.getLogger(__name__)

ShardMessage = replication_pb2.ShardMessage
Frame = replication_pb2.ReplicationFrame


class _Outgoing:
    """The stream that this worker opens to one peer, again and again until it is closed."""

    def __init__(self, owner: Replication, node_id: str, address: str) -> None:
        self.address = address
        self._owner = owner
        self._node_id = node_id
        self._queue: PeerOutbox | None = None
        self._task = asyncio.create_task(self._run(), name=f"replication to {node_id}")

    @property
    def is_open(self) -> bool:
        """True while messages reach the peer."""
        return self._queue is not None

    def send(self, message: ShardMessage) -> None:
        """Queues a message; without a stream it is lost, as the replicas were told."""
        if self._queue is not None and not _put(self._queue, message):
            _log.warning("worker %s lets too much wait; the stream to it is cut", self._node_id)

    async def close(self) -> None:
        """Ends it for good."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        failures, told = 0, ""
        while True:
            try:
                problem = await self._dial()
            except aio.AioRpcError as error:
                problem = error.details() or error.code().name
            except TimeoutError:
                problem = f"no connection within {CONNECT_S:g} s"
            except asyncio.CancelledError:
                # Also what a call raises that was cancelled, here or there: then it ends the stream and not this task.
                if self._task.cancelling():
                    raise
                problem = "the stream was cut"
            except Exception:
                # Nobody else would open it again, and without it every shard that both have loses a replica.
                _log.exception("the stream to worker %s ended with a bug", self._node_id)
                problem = "a bug"
            if problem and problem != told:
                _log.info("no replication to worker %s at %s: %s", self._node_id, self.address, problem)
            failures = failures + 1 if problem else 0
            told = problem
            await asyncio.sleep(backoff_s(failures + 1, REDIAL_S_MIN, REDIAL_S_MAX))

    async def _dial(self) -> str:
        options = [*channel_options(), ("grpc.use_local_subchannel_pool", 1)]
        channel = open_channel(self.address, options, self._owner.credentials, Role.WORKER)
        try:
            return await self._talk(channel)
        finally:
            await channel.close()

    async def _talk(self, channel: aio.Channel) -> str:
        """Opens a stream and moves messages until it ends; why it never began, empty when it did."""
        async with asyncio.timeout(CONNECT_S):
            await channel.channel_ready()
            call = replication_pb2_grpc.ReplicationServiceStub(channel).Open()
            await call.write(Frame(hello=self._owner.hello()))
            first = await call.read()
        if not isinstance(first, Frame):
            return f"{await call.details() or 'it ended the stream'}"
        if first.hello.node_id != self._node_id:
            return f"it calls itself {first.hello.node_id!r}"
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
    """Queues a message; False when there is no room any more: then the queue is at its end."""
    if queue.is_over:
        return True
    queue.put(message)
    if queue.bytes <= QUEUE_BYTES_MAX or queue.waiting_s < QUEUE_PATIENCE_S:
        return True
    queue.end()
    return False


def _pack(messages: list[ShardMessage], queue: PeerOutbox) -> Frame:
    """The frame for what was taken from the queue."""
    return Frame(messages=messages, part=queue.number_part() if messages else 0, read_part=queue.take_ack())


def _unpack(frame: Frame, queue: PeerOutbox) -> Sequence[ShardMessage]:
    """The messages of a frame that came; `queue` is that of the same stream's other direction."""
    queue.note_read(frame.part)
    queue.record_ack(frame.read_part)
    return frame.messages


async def _write(call: aio.StreamStreamCall[Frame, Frame], queue: PeerOutbox) -> None:
    # An error of a write is the end of the call, which the reading side sees.
    with suppress(aio.AioRpcError, asyncio.InvalidStateError):
        while (messages := await queue.take()) is not None:
            await call.write(_pack(messages, queue))
    call.cancel()


class Replication(replication_pb2_grpc.ReplicationServiceServicer):
    """All streams of one worker. The callbacks are called on the event loop and must not block.

    `on_connected(node)` and `on_lost(node)` speak of the streams that this worker opens; `on_message(node, message,
    is_answer)` of both kinds.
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
        self._parting: dict[str, asyncio.TimerHandle] = {}
        """Peers that are not needed now; their streams end then."""
        self._incoming: dict[str, PeerOutbox] = {}
        self._closing: set[asyncio.Task[None]] = set()

    def hello(self) -> replication_pb2.ReplicationHello:
        """What this worker says first."""
        return replication_pb2.ReplicationHello(
            protocol_version=PROTOCOL_VERSION,
            node_id=self._self_id,
            incarnation=self._incarnation,
            cluster_name=self._cluster_name,
        )

    def follow(self, peers: Mapping[str, str]) -> None:
        """Keeps a stream to each of these workers (address by id), and to no other for long."""
        for node_id, outgoing in list(self._outgoing.items()):
            if peers.get(node_id, outgoing.address) != outgoing.address:
                self._part(node_id)
            elif node_id not in peers and node_id not in self._parting:
                self._parting[node_id] = asyncio.get_running_loop().call_later(PART_S, self._part, node_id)
        for node_id, address in peers.items():
            if (parting := self._parting.pop(node_id, None)) is not None:
                parting.cancel()
            if node_id not in self._outgoing:
                self._outgoing[node_id] = _Outgoing(self, node_id, address)

    def _part(self, node_id: str) -> None:
        if (parting := self._parting.pop(node_id, None)) is not None:
            parting.cancel()
        closing = asyncio.create_task(self._outgoing.pop(node_id).close())
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)

    def open_peers(self) -> tuple[str, ...]:
        """The peers to whom a stream of this worker is open."""
        return tuple(node_id for node_id, outgoing in self._outgoing.items() if outgoing.is_open)

    def send(self, node_id: str, message: ShardMessage, *, is_answer: bool) -> None:
        """Sends a message, as an answer down the stream that the peer opened; nowhere when there is no stream."""
        if not is_answer:
            if (outgoing := self._outgoing.get(node_id)) is not None:
                outgoing.send(message)
        elif (queue := self._incoming.get(node_id)) is not None and not _put(queue, message):
            _log.warning("worker %s lets too many answers wait; its stream is cut", node_id)

    async def close(self) -> None:
        """Ends all streams."""
        for parting in self._parting.values():
            parting.cancel()
        for queue in self._incoming.values():
            queue.end()
        outgoing, self._outgoing = list(self._outgoing.values()), {}
        await asyncio.gather(*(one.close() for one in outgoing), *self._closing, return_exceptions=True)

    # The other side

    async def Open(self, request_iterator: AsyncIterator[Frame], context: Any) -> AsyncIterator[Frame]:
        """A peer's stream: its messages are taken in, our answers go down."""
        first = await anext(aiter(request_iterator), None)
        node_id = self._check(first, context)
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
                    # Behind the end of the queue a newer stream speaks for this peer.
                    if queue.is_over:
                        return
                    self.on_message(node_id, message, False)
        except InvalidRequest as error:
            _log.warning("the stream of worker %s is cut: %s", node_id, error)
        finally:
            queue.end()

    def _check(self, first: Frame | None, context: Any) -> str:
        """The id of the worker that opens a stream. Raises InvalidRequest or Forbidden."""
        if first is None or not first.HasField("hello"):
            raise InvalidRequest("a replication stream begins with a hello")
        hello = first.hello
        if hello.protocol_version != PROTOCOL_VERSION:
            raise InvalidRequest(f"it speaks protocol {hello.protocol_version}, this worker {PROTOCOL_VERSION}")
        if hello.cluster_name != self._cluster_name:
            raise InvalidRequest(f"it is of cluster {hello.cluster_name!r}, this worker of {self._cluster_name!r}")
        caller = caller_of(context)
        if self.credentials is not None and (caller is None or caller.id != hello.node_id):
            shown = caller.uri if caller is not None else "nobody"
            raise Forbidden(f"it calls itself worker {hello.node_id!r}, but its certificate is of {shown}")
        return hello.node_id
