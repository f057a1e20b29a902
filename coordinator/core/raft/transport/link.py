"""A single peer connection: handshake, framing, write coalescing and shutdown.

The link reports its events to a `LinkOwner` (peers.py), which decides what to do about them.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from typing import Protocol, cast

from pysyncobj.node import Node

from coordinator.api.v1 import peer_pb2
from coordinator.common.config.addresses import join_address
from coordinator.common.tls.certificates import Identity
from coordinator.common.tls.tls import peer_identity, reason_of
from coordinator.core.raft.transport.frames import (
    FRAME_BYTES_MAX,
    HELLO_BYTES_MAX,
    FrameSplitter,
    Message,
    ProtocolViolation,
    pack,
    parse,
    to_message,
)

SEND_BYTES_MAX = 64 << 20
HELLO_S_MAX = 2.0
NO_HELLO = f"no hello within {HELLO_S_MAX:g} s"

log = logging.getLogger("coordinator.core.raft.transport.peers")


class LinkOwner(Protocol):
    """Receives a link's events."""

    self_id: str
    loop: asyncio.AbstractEventLoop

    def hello(self, to_id: str) -> peer_pb2.PeerFrame:
        """Build this master's hello frame."""
        ...

    def check_hello(self, hello: peer_pb2.PeerHello, expected_id: str, certified: Identity | None) -> Node:
        """Validate a hello and return the peer. Raises ProtocolViolation to reject it."""
        ...

    def socket_opened(self, link: PeerLink) -> None:
        """Start tracking the link's socket."""
        ...

    def socket_closed(self, link: PeerLink) -> None:
        """Stop tracking the link's socket."""
        ...

    def admit(self, link: PeerLink) -> str:
        """Register a connection whose peer has not sent its hello yet. Return why it is rejected, or ""."""
        ...

    def log_refusal(self, remote: str, reason: str) -> None:
        """Log why an unidentified connection was closed."""
        ...

    def established(self, link: PeerLink) -> None:
        """Handle a completed handshake."""
        ...

    def disconnected(self, link: PeerLink) -> None:
        """Handle the end of the connection."""
        ...

    def deliver(self, node: Node, message: Message) -> None:
        """Handle a received message."""
        ...

    def on_activity(self) -> None:
        """Schedule processing after a batch of received messages."""
        ...

    def on_failure(self, error: Exception) -> None:
        """Handle an exception raised by the engine."""
        ...


class PeerLink(asyncio.Protocol):
    """One peer connection. `peer` is None until a valid hello arrives."""

    def __init__(self, owner: LinkOwner, dialled_id: str) -> None:
        self._owner = owner
        self._dialled_id = dialled_id
        self._splitter = FrameSplitter(HELLO_BYTES_MAX)
        self._pending: list[bytes] = []
        self._pending_bytes = 0
        self._hello_timer: asyncio.TimerHandle | None = None
        self.peer: Node | None = None
        self.certificate = b""
        """The peer's certificate as DER; empty without TLS."""
        self.hello_timed_out = False
        """Whether the peer failed to send its hello in time, perhaps because it is stalled."""
        self.transport: asyncio.Transport | None = None
        self.closed: asyncio.Future[None] = owner.loop.create_future()
        """Done when the link stops sending and receiving."""
        self.lost: asyncio.Future[None] = owner.loop.create_future()
        """Done when the socket is closed."""
        self.received_at = 0.0
        self.sent_at = 0.0

    @property
    def name(self) -> str:
        """The remote end, formatted for logs."""
        peername = self.transport.get_extra_info("peername") if self.transport else None
        address = join_address(peername[0], peername[1]) if isinstance(peername, tuple) else "an unknown address"
        peer_id = self.peer.id if self.peer else self._dialled_id
        return f"{peer_id} at {address}" if peer_id else address

    @property
    def is_dialled(self) -> bool:
        """Whether this master opened the connection."""
        return bool(self._dialled_id)

    @property
    def queued_bytes(self) -> int:
        """Bytes written to the link but still buffered in this process."""
        return self._pending_bytes + (self.transport.get_write_buffer_size() if self.transport else 0)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports implement asyncio.Transport without subclassing it.
        self.transport = cast("asyncio.Transport", transport)
        self.transport.set_write_buffer_limits(high=SEND_BYTES_MAX)
        self.received_at = self.sent_at = self._owner.loop.time()
        if tls := transport.get_extra_info("ssl_object"):
            self.certificate = tls.getpeercert(binary_form=True)
        self._owner.socket_opened(self)
        if refusal := self._owner.admit(self):
            self.reject(refusal)
            return
        self._hello_timer = self._owner.loop.call_later(HELLO_S_MAX, self._expire_hello)
        if self._dialled_id:
            self.write(pack(self._owner.hello(self._dialled_id)))

    def data_received(self, data: bytes) -> None:
        self.received_at = self._owner.loop.time()
        try:
            for body in self._splitter.feed(data):
                if self.closed.done():
                    return
                if self.peer is None:
                    self._handle_hello(parse(body))
                elif body and (message := to_message(parse(body))) is not None:
                    self._owner.deliver(self.peer, message)
        except ProtocolViolation as violation:
            self.reject(str(violation))
        except Exception as error:
            # A local engine or disk failure, so do not blame the peer.
            self._owner.on_failure(error)
            return
        self._owner.on_activity()

    def _handle_hello(self, frame: peer_pb2.PeerFrame) -> None:
        if frame.WhichOneof("message") != "hello":
            raise ProtocolViolation("first frame is not a hello")
        assert self.transport is not None
        certificate = self.transport.get_extra_info("peercert")
        node = self._owner.check_hello(frame.hello, self._dialled_id, peer_identity(certificate))
        self._splitter.bytes_max = FRAME_BYTES_MAX
        assert self._hello_timer is not None
        self._hello_timer.cancel()
        if not self._dialled_id:
            self.write(pack(self._owner.hello(node.id)))
        self.peer = node
        self._owner.established(self)

    def _expire_hello(self) -> None:
        self.hello_timed_out = True
        if self._dialled_id:
            # The dial loop logs this once for all attempts.
            self.abort()
        else:
            self.reject(NO_HELLO)

    def write(self, data: bytes) -> None:
        """Queue data. All writes of one event loop iteration are sent together."""
        if not self._pending:
            self._owner.loop.call_soon(self.flush)
        self._pending.append(data)
        self._pending_bytes += len(data)

    def flush(self) -> None:
        """Send the queued data now."""
        if not self._pending:
            return
        data = b"".join(self._pending)
        self._pending.clear()
        self._pending_bytes = 0
        if self.transport and not self.closed.done() and not self.transport.is_closing():
            self.transport.write(data)
            self.sent_at = self._owner.loop.time()

    def reject(self, reason: str) -> None:
        """Log the peer's fault and abort the connection."""
        if self.closed.done():
            pass
        elif self.peer is None and not self.is_dialled:
            self._owner.log_refusal(f"master {self.name}", reason)
        else:
            log.warning("%s: closed the connection to master %s: %s", self._owner.self_id, self.name, reason)
        self.abort()

    def abort(self) -> None:
        """Close the connection immediately, discarding buffered data."""
        if self.transport:
            self.transport.abort()
        self._mark_closed()

    def connection_lost(self, exc: Exception | None) -> None:
        if isinstance(exc, ssl.SSLError) and not self.closed.done():
            # In TLS 1.3, a client learns that its certificate was rejected only after its own handshake completes.
            self.reject(reason_of(exc))
        self._mark_closed()
        if not self.lost.done():
            self.lost.set_result(None)
        self._owner.socket_closed(self)

    def _mark_closed(self) -> None:
        if self.closed.done():
            return
        self.closed.set_result(None)
        if self._hello_timer:
            self._hello_timer.cancel()
        self._owner.disconnected(self)
