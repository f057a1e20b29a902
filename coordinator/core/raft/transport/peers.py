"""The peer transport: one asyncio connection per pair of masters, carrying the frames of frames.py.

Dialing. The master with the higher id dials. It retries with exponential backoff: 50 to 200 ms while the peer is
unreachable, and up to 5 s while the peer rejects it. A new connection from a peer replaces the old one, which may be
half-open. After a membership change, the master with the higher id may not know the other one yet. The master with the
lower id then dials too, after `LATE_DIAL_S`.

Handshake. Both sides first send PeerHello. Each checks the protocol version, the cluster name, the cluster id (if both
know it), the addressee, and that the sender is a configured master. A failure is logged and closes the connection.
Once either side has changed the masters, any master is accepted: one that is behind may not know the current leader.

Limits. At most 64 connections can be unidentified; a new one displaces the oldest. Each gets 4 KiB and 2 s for its
hello. Later frames are limited to 16 MiB.
A connection whose send queue exceeds SEND_BYTES_MAX is dropped, and the engine resends after it reconnects.
Appends pause much earlier, at CONGESTED_BYTES, so a follower is not dropped just for being slow. The frames of one
event loop iteration share a write, but an append response flushes immediately.

Liveness. A link sends a keepalive after a quarter of `idle_s` without traffic, and closes after receiving nothing for
`idle_s`.

Mutual TLS. Both sides present a certificate from the cluster CA, and the dialer verifies the peer's name. On both
sides, `check_hello` requires a certificate for the master role, this cluster and the id in the hello. The time and
connection limits also apply during the TLS handshake.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import socket
import ssl
import uuid
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from pysyncobj.node import Node
from pysyncobj.transport import Transport

from coordinator.api.v1 import peer_pb2
from coordinator.common.config.addresses import join_address
from coordinator.common.model.errors import OTHER_VERSION_ADVICE, ConfigError
from coordinator.common.runtime.backoff import Backoff
from coordinator.common.runtime.shielding import shield
from coordinator.common.runtime.sockets import accept_forever, disconnect, listen
from coordinator.common.tls import audit
from coordinator.common.tls.certificates import Identity
from coordinator.common.tls.credentials import Credentials
from coordinator.common.tls.policy import parse_peer
from coordinator.common.tls.tls import reason_of
from coordinator.core.raft.stats import Traffic, message_type
from coordinator.core.raft.transport.address import PeerAddress
from coordinator.core.raft.transport.frames import (
    KEEP_ALIVE,
    PROTOCOL_VERSION,
    Message,
    ProtocolViolation,
    pack,
    to_frame,
)
from coordinator.core.raft.transport.link import HELLO_S_MAX, NO_HELLO, SEND_BYTES_MAX, PeerLink

CONGESTED_BYTES = 2 << 20
UNIDENTIFIED_MAX = 64
ACCEPTS_PER_S = 400
"""Maximum number of connections that a listening socket of the peer port accepts per second.

Each new connection can displace the oldest of the 64 unidentified ones. During a flood, this rate leaves a real master
64 / 400 = 0.16 s for its handshake.
"""
BACKLOG = 512
"""The listen backlog of the peer port. A full backlog takes 1.3 s to accept, which is within HELLO_S_MAX."""
REDIAL_S_MIN = 0.05
REDIAL_S_MAX = 0.2
"""Maximum delay between attempts to connect to an unreachable peer, in seconds.

It is well below an election timeout: if the leader fails just after a master restarts, the remaining two must connect
before either can be elected.
"""
LATE_DIAL_S = 0.5
"""Seconds that the master with the lower id waits before it dials a peer, which normally dials first.

It is longer than REDIAL_S_MAX, so that two masters rarely replace each other's connections.
"""
REFUSED_S_MAX = 5.0
"""Maximum delay between attempts to connect to a peer that rejects this master, in seconds.

It is long because only an operator can fix the cause, and each attempt adds a line to the peer's log.
"""
REFUSALS_LOGGED_MAX = 100
REFUSALS_WINDOW_S = 60.0

log = logging.getLogger(__name__)


def _same(link: PeerLink) -> PeerLink:
    return link


class PeerTransport(Transport):  # type: ignore[misc]
    """PySyncObj's Transport, implemented with `PeerLink` connections.

    The owner sets these callbacks:
        on_activity: Called after messages were delivered or a link closed.
        on_unsent: Called with a message that could not be sent.
        on_failure: Called with an exception raised by the engine.
        describe: Adds the local disk's identity to an outgoing hello.
        check_peer: Raises ProtocolViolation to reject an incoming hello.
    """

    def __init__(
        self,
        own: PeerAddress,
        peers: tuple[PeerAddress, ...],
        cluster_name: str,
        idle_s: float,
        *,
        credentials: Credentials | None = None,
    ) -> None:
        super().__init__(None, None, None)
        self.self_id = own.id
        self.loop: asyncio.AbstractEventLoop
        self.nodes: dict[str, Node] = {peer.id: Node(peer.id) for peer in peers}
        self.on_activity: Callable[[], None] = lambda: None
        self.on_unsent: Callable[[Node, Message], None] = lambda node, message: None
        self.on_failure: Callable[[Exception], None] = lambda error: None
        self.describe: Callable[[peer_pb2.PeerHello], None] = lambda hello: None
        self.check_peer: Callable[[peer_pb2.PeerHello], None] = lambda hello: None
        self.hellos: dict[str, peer_pb2.PeerHello] = {}
        """The latest hello from each peer, by id."""
        self.traffic = Traffic()
        self._own = own
        self._configured = self._peers = {peer.id: peer for peer in peers}
        self._masters_changed = False
        self._cluster_name = cluster_name
        self._idle_s = idle_s
        self._incarnation = uuid.uuid4().hex
        self._credentials = credentials
        self._listeners: list[socket.socket] = []
        self._acceptors: list[asyncio.Task[None]] = []
        self._handshakes: dict[asyncio.Task[None], socket.socket] = {}
        """Accepted sockets whose transport is still being set up."""
        self._dialers: dict[str, asyncio.Task[None]] = {}
        self._links: dict[str, PeerLink] = {}
        self._unidentified: dict[PeerLink, None] = {}
        """The connections whose peer has not sent a valid hello yet, oldest first. Used as an ordered set."""
        self._refusals = 0
        self._refusals_reset_at = 0.0
        self._open: dict[PeerLink, None] = {}
        """An ordered set of the links with an open socket, including those that are closing."""
        self._checked_at = 0.0
        self._is_stopped = False

    # Lifecycle

    async def bind(self) -> None:
        """Bind the peer port without listening yet. Raises ConfigError if it is unavailable."""
        self.loop = asyncio.get_running_loop()
        own = self._own
        try:
            self._listeners = await listen(own.host, own.port)
        except OSError as error:
            address = join_address(own.host, own.port)
            problem = f"peer port {address} of master {own.id} cannot be used: {error.strerror or error}"
            raise ConfigError([f"{problem}; free the port or change peer_address or peer_bind"]) from None

    async def open(self) -> None:
        """Start accepting and dialing."""
        for listener in self._listeners:
            listener.listen(BACKLOG)
            accepting = accept_forever(listener, self._accept, ACCEPTS_PER_S)
            self._acceptors.append(self.loop.create_task(accepting, name="accept peers"))
        self._checked_at = self.loop.time()
        self._start_dialers()

    def set_members(self, members: Sequence[PeerAddress]) -> None:
        """Dial these masters, or the configured ones if there are none. Existing connections stay open."""
        self._masters_changed = bool(members)
        self._peers = {each.id: each for each in members if each.id != self.self_id} if members else self._configured
        self.nodes.update({id: Node(id) for id in self._peers})
        if self._acceptors:
            self._start_dialers()

    def _start_dialers(self) -> None:
        for id in self._peers:
            if (self.self_id > id or self._masters_changed) and (id not in self._dialers or self._dialers[id].done()):
                self._dialers[id] = self.loop.create_task(self._dial(id), name=f"dial {id}")

    async def close(self) -> None:
        """Stop all tasks and close all sockets. Idempotent."""
        self._is_stopped = True
        for listener in self._listeners:
            # Where supported, this ends the accept loop. Cancelling it could leak a socket that it just accepted.
            with contextlib.suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)
        if self._acceptors:
            await asyncio.wait(self._acceptors, timeout=0.05)
        tasks = [*self._dialers.values(), *self._acceptors, *self._handshakes]
        accepted = list(self._handshakes.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._dialers.clear()
        self._acceptors.clear()
        for listener in self._listeners:
            listener.close()
        self._listeners.clear()
        for link in list(self._open):
            link.abort()
        if self._open:
            await asyncio.wait([link.lost for link in self._open], timeout=1.0)
        for connection in accepted:
            connection.close()

    def _accept(self, connection: socket.socket, address: str) -> None:
        inbound = [link for link in self._unidentified if not link.is_dialled]
        if len(self._handshakes) + len(inbound) >= UNIDENTIFIED_MAX:
            # Refusing the new connection instead would let idle ones lock a master out.
            problem = "too many unidentified connections"
            if len(inbound) > len(self._handshakes):
                inbound[0].reject(problem)
            else:
                oldest = next(iter(self._handshakes))
                disconnect(self._handshakes.pop(oldest))
                self.log_refusal("the oldest unidentified client", problem)
        handshake = self.loop.create_task(self._handshake(connection, address), name=f"handshake {address}")
        self._handshakes[handshake] = connection
        handshake.add_done_callback(lambda done: self._handshakes.pop(done, None))

    def log_refusal(self, remote: str, reason: str) -> None:
        """Log why an unidentified connection was closed. Anyone can cause that, so the rate is limited."""
        if self.loop.time() >= self._refusals_reset_at:
            self._refusals, self._refusals_reset_at = 0, self.loop.time() + REFUSALS_WINDOW_S
        self._refusals += 1
        if self._refusals <= REFUSALS_LOGGED_MAX:
            log.warning("%s: closed the connection to %s: %s", self.self_id, remote, reason)
        audit.refused("connection", "Raft", reason, remote)

    async def _handshake(self, connection: socket.socket, address: str) -> None:
        """Wrap an accepted socket in a link, after the TLS handshake if enabled. The loop closes it on failure."""
        link = PeerLink(self, "")
        context = self._credentials.loaded.server_context if self._credentials else None
        try:
            async with asyncio.timeout(HELLO_S_MAX):
                await self.loop.connect_accepted_socket(lambda: link, connection, ssl=context)
        except TimeoutError:
            self.log_refusal(address, f"no TLS handshake within {HELLO_S_MAX:g} s")
            self._abandon(link)
        except OSError as error:
            self.log_refusal(address, reason_of(error))
            self._abandon(link)

    def _abandon(self, link: PeerLink) -> None:
        """Abort a link whose setup failed or timed out, in case it was established anyway.

        After a process stall, the hello and the timeout can be handled in the same iteration. The event loop then
        closes the transport without notifying the link, which would still look healthy.
        """
        link.abort()
        self.socket_closed(link)

    async def _dial(self, id: str) -> None:
        backoff = Backoff(REDIAL_S_MIN, REDIAL_S_MAX)
        last_problem = ""
        while peer := await self._next_to_dial(id):
            problem, backoff.delay_s_max = "", REDIAL_S_MAX
            link = PeerLink(self, peer.id)
            try:
                async with asyncio.timeout(HELLO_S_MAX):
                    make: Callable[[], PeerLink] = partial(_same, link)
                    await self.loop.create_connection(
                        make,
                        peer.host,
                        peer.port,
                        ssl=self._credentials.loaded.client_context if self._credentials else None,
                        server_hostname=self._credentials.peer_name(peer.id) if self._credentials else None,
                    )
            except (OSError, TimeoutError, ValueError) as error:
                # ValueError means an invalid host name such as "10.0.0..7".
                problem = reason_of(error)
                if isinstance(error, ssl.SSLError):
                    backoff.delay_s_max = REFUSED_S_MAX
                self._abandon(link)
            else:
                await link.closed
                if link.peer is not None:
                    backoff.reset()
                    last_problem = ""
                elif link.hello_timed_out:
                    # The peer's kernel accepted the connection but its process is stalled. It may resume at any time.
                    problem = NO_HELLO
                else:
                    problem = "peer closed the connection without a hello; see its log for the reason"
                    backoff.delay_s_max = REFUSED_S_MAX
            if problem and problem != last_problem:
                remote = f"master {peer.id} at {join_address(peer.host, peer.port)}"
                log.warning("%s: cannot connect to %s: %s", self.self_id, remote, problem)
                last_problem = problem
            await asyncio.sleep(backoff.next_s())

    async def _next_to_dial(self, id: str) -> PeerAddress | None:
        """Wait until this master may dial a peer. Return its address, or None if it was removed."""
        while True:
            if self.self_id < id:
                await asyncio.sleep(LATE_DIAL_S)
            if (link := self._links.get(id)) is None:
                return self._peers.get(id)
            await shield(link.closed)

    def check(self, now: float, slowdown: float = 1) -> None:
        """Send keepalives, and close links that are silent or whose peer's certificate is no longer accepted.

        Call this several times per `idle_s`. A link may be silent for `slowdown` times `idle_s`.
        """
        if now - self._checked_at > self._idle_s / 2:
            # This process was stalled, so the silence says nothing about the peers.
            for link in self._links.values():
                link.received_at = now
        self._checked_at = now
        for link in list(self._links.values()):
            if problem := self._check_certificate(link):
                link.reject(problem)
            elif now - link.received_at > slowdown * self._idle_s:
                link.reject(f"nothing received for {slowdown * self._idle_s:.3g} s")
            elif now - link.sent_at > self._idle_s / 4:
                link.write(KEEP_ALIVE)

    def _check_certificate(self, link: PeerLink) -> str:
        """Return why the peer's certificate is no longer accepted, or ""."""
        if self._credentials is None or not link.certificate:
            return ""
        peer = parse_peer(link.certificate)
        if problem := self._credentials.find_problem(peer):
            audit.refused(peer.name, "Raft", problem, link.name)
        return problem

    # LinkOwner interface

    def hello(self, to_id: str) -> peer_pb2.PeerFrame:
        """Build this master's hello frame."""
        frame = peer_pb2.PeerFrame(
            hello=peer_pb2.PeerHello(
                protocol_version=PROTOCOL_VERSION,
                from_id=self.self_id,
                to_id=to_id,
                cluster_name=self._cluster_name,
                incarnation=self._incarnation,
                masters_changed=self._masters_changed,
            )
        )
        self.describe(frame.hello)
        return frame

    def check_hello(self, hello: peer_pb2.PeerHello, expected_id: str, certified: Identity | None) -> Node:
        """Validate a hello and return the peer, or raise ProtocolViolation. `expected_id` is "" on inbound links."""
        if hello.protocol_version != PROTOCOL_VERSION:
            mismatch = f"peer uses protocol {hello.protocol_version}, this master uses {PROTOCOL_VERSION}"
            raise ProtocolViolation(f"{mismatch}; {OTHER_VERSION_ADVICE}")
        if hello.cluster_name != self._cluster_name:
            raise ProtocolViolation(f"peer belongs to cluster {hello.cluster_name!r}, expected {self._cluster_name!r}")
        if hello.to_id != self.self_id:
            raise ProtocolViolation(f"peer dialed master {hello.to_id!r}, but this is {self.self_id!r}")
        may_be_unknown = (self._masters_changed or hello.masters_changed) and hello.from_id != self.self_id
        if not (hello.from_id in self.nodes or may_be_unknown) or (expected_id and hello.from_id != expected_id):
            expected = expected_id or "one of " + ", ".join(sorted(self.nodes))
            raise ProtocolViolation(f"peer identifies as {hello.from_id!r}, expected {expected}")
        if self._credentials is not None and certified != self._credentials.peer(hello.from_id):
            subject = certified.uri if certified is not None else "an unknown identity"
            audit.refused(subject, "Raft", f"it identifies as master {hello.from_id}")
            raise ProtocolViolation(f"peer identifies as {hello.from_id!r}, but its certificate is for {subject}")
        self.check_peer(hello)
        self.hellos[hello.from_id] = hello
        return self.nodes.setdefault(hello.from_id, Node(hello.from_id))

    def socket_opened(self, link: PeerLink) -> None:
        """Start tracking a link's socket."""
        self._open[link] = None

    def socket_closed(self, link: PeerLink) -> None:
        """Stop tracking a link's socket."""
        self._open.pop(link, None)

    def admit(self, link: PeerLink) -> str:
        """Register a connection whose peer has not sent its hello yet. Return why it is rejected, or ""."""
        if self._is_stopped:
            return "this master is shutting down"
        if problem := self._check_certificate(link):
            return problem
        self._unidentified[link] = None
        return ""

    def established(self, link: PeerLink) -> None:
        """Activate a link after its handshake, replacing any older link to the same peer."""
        assert link.peer is not None
        self._unidentified.pop(link, None)
        older = self._links.pop(link.peer.id, None)
        if older:
            self._onNodeDisconnected(link.peer)
            older.abort()
        self._links[link.peer.id] = link
        log.info("%s: connected to master %s", self.self_id, link.name)
        self._onNodeConnected(link.peer)

    def disconnected(self, link: PeerLink) -> None:
        """Remove a closed link, and notify the engine if it was the active one."""
        self._unidentified.pop(link, None)
        if link.peer is not None and self._links.get(link.peer.id) is link:
            del self._links[link.peer.id]
            log.info("%s: lost the connection to master %s", self.self_id, link.peer.id)
            self._onNodeDisconnected(link.peer)
            self.on_activity()

    def deliver(self, node: Node, message: Message) -> None:
        """Pass a message to the engine."""
        self.traffic.received[message_type(message)] += 1
        self._onMessageReceived(node, message)

    # Called by PySyncObj and Consensus

    @property
    def connected_ids(self) -> tuple[str, ...]:
        """Sorted ids of the connected peers."""
        return tuple(sorted(self._links))

    @property
    def queued_bytes(self) -> dict[str, int]:
        """Size of each connected peer's send queue, by id."""
        return {id: link.queued_bytes for id, link in sorted(self._links.items())}

    def election_timeout_s_min(self, id: str) -> float:
        """Return the minimum election timeout from a peer's latest hello, or infinity if unknown."""
        hello = self.hellos.get(id)
        return (
            hello.election_timeout_ms_min / 1_000 if hello is not None and hello.election_timeout_ms_min else math.inf
        )

    def disk_of(self, id: str) -> str:
        """Return the disk id from a peer's latest hello, or "" if it never connected."""
        return self.hellos[id].disk_id if id in self.hellos else ""

    def is_congested(self, node: Node) -> bool:
        """Return whether a peer is disconnected or its send queue exceeds CONGESTED_BYTES."""
        link = self._links.get(node.id)
        return link is None or link.queued_bytes > CONGESTED_BYTES

    def send(self, node: Node, message: Message) -> bool:
        link = self._links.get(node.id)
        if link is None:
            self.on_unsent(node, message)
            return False
        if link.queued_bytes > SEND_BYTES_MAX:
            link.reject(f"send queue overflow: {link.queued_bytes} bytes unread")
            self.on_unsent(node, message)
            return False
        self.traffic.sent[message_type(message)] += 1
        link.write(pack(to_frame(message)))
        if message["type"] == "next_node_idx":
            # The leader is waiting, and this loop iteration may go on to apply hundreds of commands.
            link.flush()
        return True

    def addNode(self, node: Any) -> None:
        raise NotImplementedError("the masters change through set_members")

    dropNode = addNode

    def destroy(self) -> None:
        """Do nothing. PySyncObj calls this, but `close` does the cleanup."""
