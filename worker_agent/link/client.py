"""A worker's links to the shard workers. Each is known by its gRPC address, where it says what its peer port is."""

from __future__ import annotations

import asyncio
import itertools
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
from coordinator.common.tls.certificates import Role, role_dns_name
from coordinator.common.tls.credentials import Credentials, open_channel
from coordinator.common.tls.tls import reason_of
from worker_agent.link.calls import OPEN, OVERHEAD_BYTES, Call, Link
from worker_agent.link.server import LinkServer, Metadata

CONNECT_S = 3.0
IDLE_PINGS_MAX = 12
"""A link without calls is closed after so many periods. A handshake costs as much as a thousand messages."""
FAILURE_REPORTED_S = 120.0
"""Longer than the masters' pause between two tries to copy a shard to a worker."""


class _ClientLink(Link):
    """The dialling end. What is sent before it has connected waits."""

    def __init__(self, name: str, generation: int) -> None:
        super().__init__(name)
        self.generation = generation
        self.numbers = itertools.count(1)
        self.idle_pings = 0
        self._early: list[bytes] = []
        self.pause_writing()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.resume_writing()
        while self._early:
            self.write(self._early.pop(0))

    def write(self, data: bytes) -> None:
        (super().write if self.transport else self._early.append)(data)

    def check(self) -> None:
        super().check()
        self.idle_pings += not self.calls
        if self.idle_pings > IDLE_PINGS_MAX:
            self.abort()


class _Loopback(asyncio.Transport):
    """Carries bytes to a link in the same process."""

    def __init__(self, reader: Link) -> None:
        super().__init__()
        self._reader = reader

    def write(self, data: Any) -> None:
        self._reader.loop.call_soon(self._reader.data_received, data)

    def is_closing(self) -> bool:
        return self._reader.is_closed

    def abort(self) -> None:
        self._reader.loop.call_soon(self._reader.abort)


class Links:
    """Bound to one event loop. `methods` are the full names of those that the peer ports serve."""

    def __init__(self, credentials: Credentials | None, methods: Collection[str]) -> None:
        self.methods = methods
        self._credentials = credentials
        self._links: dict[str, _ClientLink] = {}
        self._retired: list[_ClientLink] = []
        """Those with an earlier certificate. They stay open for the calls in progress."""
        self._own: tuple[str, LinkServer] | None = None
        self._dials = BackgroundTasks()
        self._failures: dict[str, tuple[float, str]] = {}
        """By gRPC address, when and why the last dial failed, if it got as far as the peer port."""

    def unreachable_ports(self) -> dict[str, str]:
        """Return the recent failures to connect to the peer port of a running worker, by its gRPC address."""
        since_s = asyncio.get_running_loop().time() - FAILURE_REPORTED_S
        return {address: why for address, (at_s, why) in self._failures.items() if at_s > since_s}

    def set_own(self, address: str, server: LinkServer) -> None:
        """Reach this worker's own address without a socket."""
        self._own = address, server

    async def close(self) -> None:
        """End all links and their calls."""
        await self._dials.close()
        for link in (*self._links.values(), *self._retired):
            link.flush()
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
        link, generation = self._links.get(address), self._credentials.generation() if self._credentials else 0
        if link is None or link.is_closed or link.generation != generation:
            link = self._connect(address, generation)
        call, link.idle_pings = Call(link, next(link.numbers), parse), 0
        link.send((OPEN, call.number, msgspec.msgpack.encode((method, timeout, metadata))), OVERHEAD_BYTES)
        if timeout is not None:
            call.on_end = link.loop.call_later(timeout, _time_out, call).cancel
        if request is not None:
            try:
                call.send(request)
            except CoordinatorError as error:
                call.cancel(error)
        return call

    def _connect(self, address: str, generation: int) -> _ClientLink:
        old = [*self._retired, *filter(None, [self._links.get(address)])]
        self._retired = [each for each in old if not each.is_closed]
        self._links = {name: each for name, each in self._links.items() if not each.is_closed}
        link = self._links[address] = _ClientLink(address, generation)
        if self._own and self._own[0] == address:
            (other := self._own[1].accept_own()).connection_made(_Loopback(link))
            link.connection_made(_Loopback(other))
        else:
            self._dials.spawn(self._dial(link))
        return link

    async def _dial(self, link: _ClientLink) -> None:
        credentials, target = self._credentials, f"worker at {link.name}"
        address, options = "", dict[str, Any]()
        if credentials:
            name = role_dns_name(credentials.identity.cluster, Role.WORKER)
            options = {"ssl": credentials.loaded.client_context, "server_hostname": name}
        try:
            async with asyncio.timeout(CONNECT_S):
                address = await self._find(link.name)
                target = f"the peer port {address} of the {target}"
                await link.loop.create_connection(lambda: link, *split_address(address), **options)
            self._failures.pop(link.name, None)
        except (OSError, CoordinatorError) as error:
            reason = "timed out" if isinstance(error, TimeoutError) else reason_of(error)
            self._failures.pop(link.name, None)
            if address:
                self._failures[link.name] = link.loop.time(), f"{address} ({reason})"
            if link.transport:  # The time ran out just as it connected, and it may have sent something.
                link.abort(error)
            elif isinstance(error, Forbidden | Unauthenticated):
                link.fail(error)
            else:
                link.fail(Unreachable(f"cannot connect to {target}: {reason}"))

    async def _find(self, address: str) -> str:
        # A shared subchannel would still be backing off from an earlier failure.
        options = [*channel_options(), ("grpc.use_local_subchannel_pool", 1)]
        async with open_channel(address, options, self._credentials, Role.WORKER) as channel:
            with translate_rpc_errors(address):
                stub = link_pb2_grpc.LinkServiceStub(channel)
                return (await stub.GetPeerAddress(link_pb2.GetPeerAddressRequest())).address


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
