"""A worker's links to the shard workers. A peer is named by its gRPC address, and is asked there for its peer port."""

from __future__ import annotations

import asyncio
import itertools
import socket
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

import msgspec
from grpc import aio

from coordinator.api.v1 import link_pb2, link_pb2_grpc
from coordinator.common.config.addresses import split_address
from coordinator.common.model.errors import CoordinatorError, Forbidden, TimedOut, Unauthenticated, Unreachable
from coordinator.common.rpc.channels import channel_options
from coordinator.common.rpc.errors import translate_rpc_errors
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.ticks import until_tick_s
from coordinator.common.tls.certificates import Role, role_dns_name
from coordinator.common.tls.credentials import Credentials, open_channel
from coordinator.common.tls.tls import reason_of
from worker_agent.base.link.calls import OPEN, OVERHEAD_BYTES, PING, Call, DirectLink, Link
from worker_agent.base.link.server import LinkServer, Metadata

CONNECT_S = 3.0
IDLE_PINGS_MAX = 12
"""A link without calls is closed after this many ping periods. A handshake costs as much as a thousand messages."""
ANSWER_CHECK_S, UNANSWERED_CHECKS_MAX = 0.5, 3
"""A link counts as broken if sent data and a ping stay unanswered for this many checks. Checks are counted, so that a
pause of this process is not blamed on the peer. `Links.slowdown` multiplies this count and `CONNECT_S`."""
FAILURE_REPORTED_S = 120.0
"""How long a failed dial is reported. It exceeds the masters' pause between two tries to copy a shard to a worker."""


class _ClientLink(Link):
    """The dialling end of a link. It buffers data until connected. `on_state` is told whether the peer answers."""

    def __init__(
        self, name: str, generation: int, on_state: Callable[[_ClientLink, bool], None], slowdown: Callable[[], float]
    ) -> None:
        super().__init__(name)
        self._slowdown = slowdown
        self.generation = generation
        self.numbers = itertools.count(1)
        self.idle_pings = 0
        self.was_refused = False
        self.on_state = on_state
        self._early: list[bytes] = []
        self._is_answering = self._awaits_answer = self._is_checking = False
        self._unanswered_checks = 0
        self.pause_writing()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if self.is_closed:  # Its callers were told that nothing was sent.
            transport.close()
            return
        super().connection_made(transport)
        self.resume_writing()
        while self._early:
            self.write(self._early.pop(0))

    def write(self, data: bytes) -> None:
        if not self.transport:  # The dial has its own time limit. A busy peer's handshake is no sign of a broken link.
            self._early.append(data)
            return
        super().write(data)
        self._awaits_answer = True
        if not self._is_checking:
            self._check_later()

    def on_frame(self, frame: bytes | bytearray) -> None:
        self._awaits_answer, self._unanswered_checks = False, 0
        if not self._is_answering:
            self._is_answering = True
            self.on_state(self, True)
        super().on_frame(frame)

    def on_ping(self, number: int) -> None:
        if number and number in self.calls:
            self.calls[number].on_ended(None)

    def _check_later(self) -> None:
        self._is_checking = True
        self.loop.call_later(until_tick_s(ANSWER_CHECK_S), self._check_answer)

    def _check_answer(self) -> None:
        self._is_checking = False
        if self._awaits_answer and not self.is_closed:
            self._unanswered_checks += 1
            if self._unanswered_checks == 1:
                self.send((PING, 0, b""), OVERHEAD_BYTES)
            if self._unanswered_checks < round(self._slowdown() * UNANSWERED_CHECKS_MAX):
                self._check_later()
            else:
                self._is_answering = False
                self.on_state(self, False)

    def check(self) -> None:
        super().check()
        self.idle_pings += not self.calls
        if self.idle_pings > IDLE_PINGS_MAX:
            self.abort()


class _OwnLink(DirectLink, _ClientLink):
    """The dialling end of a worker's link to itself."""


class Links:
    """This worker's outgoing links, on one event loop. `methods` has the full names of the peer ports' methods."""

    def __init__(self, credentials: Credentials | None, methods: Collection[str]) -> None:
        self.methods = methods
        self.broken: set[str] = set()
        """The workers that did not accept the last connection, or have stopped answering on it."""
        self.on_broken: Callable[[str, bool], None] = lambda *_: None
        """Called with such a worker's address, and whether its machine has refused the connection."""
        self.slowdown: Callable[[], float] = lambda: 1
        self.own_address = ""
        self._detours: dict[str, str] = {}
        self._credentials = credentials
        self._links: dict[str, _ClientLink] = {}
        self._retired: list[_ClientLink] = []
        """The links that use an earlier certificate. They stay open for the calls in progress."""
        self._own: LinkServer | None = None
        self._connect_to_parent: Callable[[], socket.socket] | None = None
        self._dials = BackgroundTasks()
        self._failures: dict[str, tuple[float, str]] = {}
        """By gRPC address, when and why the last dial failed, if it got as far as the peer port."""

    def unreachable_ports(self) -> dict[str, str]:
        """Return the recent failures to connect to the peer port of a running worker, by its gRPC address."""
        since_s = asyncio.get_running_loop().time() - FAILURE_REPORTED_S
        return {address: why for address, (at_s, why) in self._failures.items() if at_s > since_s}

    def set_own(self, address: str, server: LinkServer) -> None:
        """Reach this worker's own address without a socket."""
        self.own_address, self._own = address, server

    def set_parent(self, address: str, connect: Callable[[], socket.socket]) -> None:
        """In a worker's child process: reach that worker through the sockets that `connect` returns, without TLS."""
        self.own_address = address
        self._connect_to_parent = connect

    def accept_child(self, connection: socket.socket) -> None:
        """Serve the other end of such a socket as a link from this worker itself."""
        assert self._own is not None
        self._dials.spawn(asyncio.get_running_loop().connect_accepted_socket(self._own.accept_child, connection))

    async def close(self) -> None:
        """End all links and their calls."""
        await self._dials.close()
        for link in (*self._links.values(), *self._retired):
            link.flush()
            link.abort()

    def reconnect(self, address: str, detour: str) -> None:
        """End the links to a worker. Later ones go to the address `detour`, unless that is empty."""
        self.broken.discard(address)
        self._detours.pop(address, None)
        self._detours.update({address: detour} if detour else {})
        for link in (*self._links.values(), *self._retired):
            if link.name == address and (link.transport or isinstance(link, DirectLink)):
                link.abort()
            elif link.name == address:
                link.fail(Unreachable(f"cannot connect to the worker at {address}"))

    async def probe(self, address: str, detour: str = "") -> bool:
        """Return whether a worker answers on a new link."""
        has_ended = asyncio.Event()
        link = _ClientLink(address, 0, lambda _, is_up: has_ended.set() if is_up else None, self.slowdown)
        Call(link, 0, bytes).on_end = has_ended.set  # It ends with the link.
        link.send((PING, 0, b""), OVERHEAD_BYTES)
        try:
            async with asyncio.timeout(self.slowdown() * CONNECT_S):
                await self._open(link, detour or await self.find_peer_port(address))
                await has_ended.wait()
            return not link.is_closed
        except OSError, CoordinatorError:
            return False
        finally:
            link.abort()

    def channel(self, address: str, remote: aio.Channel) -> Any:
        """Return a stand-in for `remote` under the generated stubs, which sends `methods` over the link."""
        return _Channel(self, address, remote)

    def call(
        self,
        address: str,
        method: str,
        parse: Callable[[bytes], Any],
        request: Any = None,
        timeout: float | None = None,
        metadata: Metadata = (),
    ) -> Call:
        """Open a call. It ends with Unreachable if nothing was sent, and with TimedOut after `timeout` seconds."""
        link = self._link_to(address)
        call, link.idle_pings = Call(link, next(link.numbers), parse), 0
        if timeout is not None:
            call.on_end = link.loop.call_later(timeout, _time_out, call).cancel
        link.send((OPEN, call.number, msgspec.msgpack.encode((method, timeout, metadata))), OVERHEAD_BYTES)
        if request is not None:
            try:
                call.send(request)
            except CoordinatorError as error:
                call.cancel(error)
        return call

    async def ping(self, address: str, padding_bytes: int = 0) -> None:
        """Wait for one round trip to a worker, behind whatever the link is sending. Raises CoordinatorError."""
        link = self._link_to(address)
        link.idle_pings = 0
        call = Call(link, next(link.numbers), bytes)  # It is never opened. The answer or the link's failure ends it.
        link.send((PING, call.number, bytes(padding_bytes)), padding_bytes + OVERHEAD_BYTES)
        try:
            await anext(call, None)
        finally:
            if not call.is_ended:
                call.on_ended(None)

    def _link_to(self, address: str) -> _ClientLink:
        link = self._links.get(address)
        generation = self._credentials.generation() if self._credentials else 0
        if link is None or link.is_closed or link.generation != generation:
            return self._connect(address, generation)
        return link

    def _connect(self, address: str, generation: int) -> _ClientLink:
        old = [*self._retired, *filter(None, [self._links.get(address)])]
        self._retired = [each for each in old if not each.is_closed]
        self._links = {name: each for name, each in self._links.items() if not each.is_closed}
        if self._own and self.own_address == address:
            own_link = _OwnLink(address, generation, self._on_state, self.slowdown)
            self._own.accept_own(own_link)
            self._links[address] = own_link
            return own_link
        link = self._links[address] = _ClientLink(address, generation, self._on_state, self.slowdown)
        if self._connect_to_parent and self.own_address == address:
            self._dials.spawn(_dial_parent(link, self._connect_to_parent))
        else:
            self._dials.spawn(self._dial(link))
        return link

    def _on_state(self, link: _ClientLink, is_answering: bool) -> None:
        if self._links.get(link.name) is not link or link.name == self.own_address:
            return
        if is_answering:
            self.broken.discard(link.name)
        else:
            self.broken.add(link.name)
            self.on_broken(link.name, link.was_refused)

    async def _open(self, link: _ClientLink, address: str) -> None:
        options: dict[str, Any] = {}
        if credentials := self._credentials:
            name = role_dns_name(credentials.identity.cluster, Role.WORKER)
            options = {"ssl": credentials.loaded.client_context, "server_hostname": name}
        await link.loop.create_connection(lambda: link, *split_address(address), **options)

    async def _dial(self, link: _ClientLink) -> None:
        address, target, detour = "", f"worker at {link.name}", self._detours.get(link.name)
        try:
            async with asyncio.timeout(self.slowdown() * CONNECT_S):
                if not detour:
                    address = await self.find_peer_port(link.name)
                    target = f"the peer port {address} of the {target}"
                await self._open(link, detour or address)
            self._failures.pop(link.name, None)
        except (OSError, CoordinatorError) as error:
            reason = "timed out" if isinstance(error, TimeoutError) else reason_of(error)
            self._failures.pop(link.name, None)
            if address:
                self._failures[link.name] = link.loop.time(), f"{address} ({reason})"
            if link.is_closed:
                return
            if link.transport:  # The time ran out just as it connected, and it may have sent something.
                link.abort(error)
            elif isinstance(error, Forbidden | Unauthenticated):
                link.fail(error)
            else:
                link.was_refused = isinstance(error, ConnectionRefusedError)
                link.fail(Unreachable(f"cannot connect to {target}: {reason}"))
                self._on_state(link, False)

    async def find_peer_port(self, address: str) -> str:
        """Ask a worker directly for the address of its peer port. Raises CoordinatorError or OSError."""
        # This finds a dead worker at a fraction of the cost of a channel, whose error would not show a refusal.
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *split_address(address))
        transport.close()
        # A shared subchannel would still be backing off from an earlier failure.
        options = [*channel_options(), ("grpc.use_local_subchannel_pool", 1)]
        async with open_channel(address, options, self._credentials, Role.WORKER) as channel:
            with translate_rpc_errors(address):
                stub = link_pb2_grpc.LinkServiceStub(channel)
                return (await stub.GetPeerAddress(link_pb2.GetPeerAddressRequest())).address


async def _dial_parent(link: _ClientLink, connect: Callable[[], socket.socket]) -> None:
    try:
        await link.loop.connect_accepted_socket(lambda: link, connect())
    except OSError as error:
        link.fail(Unreachable(f"cannot connect to the worker at {link.name}: {reason_of(error)}"))


def _time_out(call: Call) -> None:
    # Even on a link that is still dialling, because the request will go out if that succeeds.
    call.cancel(TimedOut(f"{call.link.name} did not answer on its peer port within the deadline"))


class _Channel:
    def __init__(self, links: Links, address: str, remote: aio.Channel) -> None:
        self._links = links
        self._address = address
        self._remote = remote

    def __getattr__(self, kind: str) -> Any:
        """Return the factory for one kind of method, such as `unary_unary`."""

        def factory(method: str, **options: Any) -> Any:
            if method not in self._links.methods:
                return getattr(self._remote, kind)(method, **options)
            return partial(self._links.call, self._address, method, options["response_deserializer"])

        return factory
