"""Serve some of a worker's gRPC methods on its peer port, and to the worker itself.

Each call passes through the gRPC server's authorization interceptor, which checks the role for the method, audits
refusals, and ends the streams of a certificate that has been revoked.
"""

from __future__ import annotations

import asyncio
import socket
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextvars import Context
from functools import partial
from typing import Any, NamedTuple, cast

import grpc
import msgspec
from google.protobuf.message import Message
from grpc import aio

from coordinator.api.v1 import link_pb2, link_pb2_grpc
from coordinator.common.config.addresses import join_address, split_address
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, OutcomeUnknown, Overloaded
from coordinator.common.runtime.background import BackgroundTasks, start_eagerly
from coordinator.common.runtime.endpoints import WorkerPort
from coordinator.common.runtime.grpc.errors import log_internal_error
from coordinator.common.runtime.sockets import accept_forever, disconnect, listen
from coordinator.common.tls import audit
from coordinator.common.tls.certificates import WORKER_ROLES
from coordinator.common.tls.credentials import Credentials
from coordinator.common.tls.policy import Peer, parse_peer
from coordinator.common.tls.tls import reason_of
from worker_agent.base.link.calls import OVERHEAD_BYTES, PING, Call, DirectLink, Link

BACKLOG = 1_024
ACCEPTS_PER_S = 400
HANDSHAKE_S = 3.0
HANDSHAKES_MAX = 256
"""The limit on connections in their handshake. A new one closes the oldest, so idle connections lock nobody out."""
PEER_LINKS_MAX = 8
"""The limit on the links from one worker, enforced the same way. It needs a new link after each certificate change."""
CALLS_MAX = 10_000
HELD_BYTES_MAX = 128 << 20
"""The limit on one link's buffered bytes. Only a peer that does not read, or ignores flow control, reaches it."""
OPENING_BYTES_MAX = 4_096

Metadata = Sequence[tuple[str, str]]
_Behaviour = Callable[[Any, Any], Awaitable[Message | None]]
_decode_opening = msgspec.msgpack.Decoder(tuple[str, float | None, list[tuple[str, str]]]).decode


class _Details(NamedTuple):
    method: str
    invocation_metadata: Metadata = ()


class ServerCall(Call):
    """A call as its handler sees it: its requests, and the part of `ServicerContext` that the handlers use."""

    link: ServerLink
    metadata: Metadata = ()
    deadline_s: float | None = None

    def on_ended(self, error: CoordinatorError | None) -> None:
        self.on_message = None  # It refers to this call.
        super().on_ended(None)  # Its handler is cancelled instead.

    def time_remaining(self) -> float | None:
        return self.deadline_s and self.deadline_s - self.link.loop.time()

    def auth_context(self) -> dict[str, list[bytes]]:
        return {"x509_pem_cert": [certificate]} if (certificate := self.link.certificate()) else {}

    def invocation_metadata(self) -> Metadata:
        return self.metadata

    def peer(self) -> str:
        return self.link.name


class ServerLink(Link):
    """The accepting end. It reads nothing before it knows the peer's certificate."""

    def __init__(self, server: LinkServer, name: str, certificate: Callable[[], bytes] | None = None) -> None:
        super().__init__(name)
        self.certificate = certificate or bytes
        self._server = server
        self._holder = ""
        self._peer: Peer | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if tls := transport.get_extra_info("ssl_object"):
            peer = self._peer = parse_peer(certificate := tls.getpeercert(binary_form=True))
            self.certificate, self._holder = lambda: certificate, peer.name
            if not peer.identity or peer.identity.role not in WORKER_ROLES:
                audit.refused(peer.name, "Link", "only workers may use the peer port", self.name)
                self.abort()
                return
        self.register()

    def register(self) -> None:
        """Add this link to the server's, and close the peer's oldest if it has too many."""
        links = self._server.links[self._holder]
        links[self] = None
        if self._holder and len(links) > PEER_LINKS_MAX:
            next(iter(links)).abort()

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        (links := self._server.links[self._holder]).pop(self, None)
        if not links:
            del self._server.links[self._holder]

    def check(self) -> None:
        super().check()
        if self._peer and self._server.credentials and self._server.credentials.find_problem(self._peer):
            self.abort()

    def on_frame(self, frame: bytes | bytearray) -> None:
        super().on_frame(frame)
        unsent_bytes = self.transport.get_write_buffer_size() if self.transport and self.is_paused else 0
        if self.held_bytes + unsent_bytes > HELD_BYTES_MAX:
            raise ValueError("the peer does not read")

    def on_ping(self, number: int) -> None:
        self.send((PING, number, b""), OVERHEAD_BYTES)

    def on_open(self, number: int, data: bytes) -> None:
        if number in self.calls or self.is_closed or len(data) > OPENING_BYTES_MAX:
            raise ValueError(f"call {number} cannot be opened")
        method, timeout_s, metadata = _decode_opening(data)
        handler = self._server.handlers.get(method)
        call = ServerCall(self, number, handler.request_deserializer if handler else bytes)
        if handler is None:
            call.finish(InvalidRequest(f"the peer port does not serve {method[:200]!r}; check the workers' versions"))
        elif len(self.calls) > CALLS_MAX or self._server.is_stopping:
            call.finish(Overloaded("the worker is stopping, or has too many calls from this one; try again"))
        else:
            call.metadata, call.deadline_s = metadata, timeout_s and self.loop.time() + timeout_s
            if handler.request_streaming:
                self._start(method, handler.stream_stream, call, call)
            else:
                call.on_message = partial(self._on_request, method, handler, call)

    def _on_request(self, method: str, handler: Any, call: ServerCall, request: Message) -> None:
        call.on_message = None
        self._start(method, handler.unary_unary, call, request)

    def _start(self, method: str, behaviour: _Behaviour, call: ServerCall, request: object) -> None:
        # Over a `DirectLink`, the current context is the caller's.
        task = start_eagerly(_serve(method, behaviour, call, request), context=Context())
        if task.done():
            return
        self._server.calls.add(task)
        task.add_done_callback(self._server.calls.discard)
        if call.is_ended:  # It may have ended while its task began.
            task.cancel()
        else:
            call.on_end = task.cancel


class _OwnServerLink(DirectLink, ServerLink):
    """The accepting end of a worker's link to itself."""


async def _serve(method: str, behaviour: _Behaviour, call: ServerCall, request: object) -> None:
    failure: CoordinatorError | None = None
    try:
        response = await behaviour(request, call)
        if response is not None:  # A stream writes its own.
            call.send(response)
    except CoordinatorError as error:
        failure = error
    except Exception as error:
        failure = log_internal_error(error, method)
    except asyncio.CancelledError:
        failure = OutcomeUnknown("the call was cancelled before the answer")
        raise
    finally:
        call.on_end = None
        call.finish(failure)
        del failure  # Its traceback has this frame.


class LinkServer(link_pb2_grpc.LinkServiceServicer):
    """Call `add`, and then `start` unless the worker is stateless. `relay` serves the method of that name."""

    def __init__(self, credentials: Credentials | None, relay: Callable[[Any, Any], Awaitable[None]]) -> None:
        self._relay = relay
        self.address = ""
        """The advertised address of the peer port."""
        self.handlers: dict[str, Any] = {}
        """By full method name."""
        self.links: defaultdict[str, dict[ServerLink, None]] = defaultdict(dict)
        """By the holder of the certificate, oldest first."""
        self.calls: set[asyncio.Task[None]] = set()
        self.is_stopping = False
        self.credentials = credentials
        self._sockets: list[socket.socket] = []
        self._handshakes: dict[socket.socket, None] = {}
        self._tasks = BackgroundTasks()

    async def add(
        self, methods: Collection[str], services: Sequence[grpc.GenericRpcHandler], interceptor: aio.ServerInterceptor
    ) -> None:
        """Serve the methods with these full names. Each is unary, or streams in both directions."""

        async def find(details: Any) -> Any:
            return next(filter(None, (each.service(details) for each in services)))

        for method in methods:
            self.handlers[method] = await interceptor.intercept_service(find, cast(Any, _Details(method)))

    async def start(self, endpoint: WorkerPort) -> None:
        """Start listening. Raises CoordinatorError if the address cannot be bound."""
        host, port = split_address(endpoint.bind)
        try:
            self._sockets = await listen(host, port)
            for each in self._sockets:
                each.listen(BACKLOG)
                self._tasks.spawn(accept_forever(each, self._accept, ACCEPTS_PER_S, is_lossless=True))
        except OSError as error:
            raise CoordinatorError(
                f"peer address {endpoint.bind} cannot be used ({error.strerror or error}); "
                "free the port or configure another peer_address or peer_bind"
            ) from None
        self.address = endpoint.advertised(join_address(host, self._sockets[0].getsockname()[1]))

    async def stop(self, grace_s: float) -> None:
        """Stop listening, and cancel the calls that outlast the grace period."""
        self.is_stopping = True
        await self._tasks.close()
        for each in self._sockets:
            each.close()
        if self.calls:
            await asyncio.wait(self.calls, timeout=grace_s)
            for call in self.calls:  # Also those whose requests have arrived meanwhile.
                call.cancel()
            await asyncio.gather(*self.calls, return_exceptions=True)
        for link in [link for links in self.links.values() for link in links]:
            link.flush()
            link.abort()

    async def GetPeerAddress(
        self, request: link_pb2.GetPeerAddressRequest, context: Any
    ) -> link_pb2.GetPeerAddressResponse:
        return link_pb2.GetPeerAddressResponse(address=self.address)

    async def Relay(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]
        await self._relay(request_iterator, context)

    def accept_own(self, dialling_end: DirectLink) -> None:
        """Serve a link from this process."""
        link = _OwnServerLink(self, "local", self._own_certificate)
        link.other_end = dialling_end
        dialling_end.other_end = link
        link.register()

    def accept_child(self) -> ServerLink:
        """Return the end of a link from a child process, which acts with this worker's certificate."""
        return ServerLink(self, "local", self._own_certificate)

    def _own_certificate(self) -> bytes:
        return self.credentials.loaded.pem[2] if self.credentials else b""

    def _accept(self, connection: socket.socket, address: str) -> None:
        if len(self._handshakes) >= HANDSHAKES_MAX:
            del self._handshakes[oldest := next(iter(self._handshakes))]
            disconnect(oldest)
        self._handshakes[connection] = None
        self._tasks.spawn(self._shake_hands(connection, address))

    async def _shake_hands(self, connection: socket.socket, address: str) -> None:
        link = ServerLink(self, f"ipv{6 if address.startswith('[') else 4}:{address}")  # As gRPC names it.
        context = self.credentials.loaded.server_context if self.credentials else None
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                await link.loop.connect_accepted_socket(lambda: link, connection, ssl=context)
        except OSError as error:
            audit.refused("connection", "Link", reason_of(error), address)
            link.abort()
        finally:
            self._handshakes.pop(connection, None)
