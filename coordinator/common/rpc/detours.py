"""Let a client reach a worker through another one while the direct connection is down.

The other worker only copies bytes (LinkService.Relay), so TLS and authorization still run from end to end, and every
kind of call works. A detour appears here as a loopback port. It is used only once the worker has answered through it
and not directly, so a worker that is dead or merely slow has none. Workers find their own
(worker_agent/base/link/relay.py).
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial

from coordinator.api.v1.link_pb2 import RelayRequest
from coordinator.api.v1.link_pb2_grpc import LinkServiceStub
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.channels import channel_options, is_connected
from coordinator.common.rpc.relaying import copy_both_ways, loopback_port
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import Credentials, open_channel

PROBE_S = 1.0
CANDIDATES_MAX = 3
"""Maximum number of other workers tried as a relay in one search for a route to an unreachable worker."""
PAUSE_S = 1.0
"""The least time between two searches for one worker, and between two checks of a detour."""

_log = logging.getLogger(__name__)


class Detours:
    """The detours of one client. Bound to one event loop.

    Args:
        workers: Returns the gRPC addresses of the shard workers. May raise CoordinatorError.
        on_rerouted: Called with a worker's address after `dial_address` has changed for it.
    """

    def __init__(
        self,
        credentials: Credentials | None,
        workers: Callable[[], Awaitable[Collection[str]]],
        on_rerouted: Callable[[str], None],
    ) -> None:
        self._credentials = credentials
        self._workers = workers
        self._on_rerouted = on_rerouted
        self._ports: dict[str, str] = {}
        """Maps a worker's gRPC address to the loopback address that relays to it through another worker."""
        self._searches: dict[str, asyncio.Event] = {}
        """Maps a worker's gRPC address to an event that is set once the search for a relay to it has a result."""
        self._tasks = BackgroundTasks()
        self._is_closed = False

    async def close(self) -> None:
        """End all detours."""
        self._is_closed = True
        await self._tasks.close()

    def dial_address(self, address: str) -> str:
        """Return the address to connect to for a worker: its loopback relay if one is in use, or else `address`."""
        return self._ports.get(address, address)

    def search(self, address: str) -> asyncio.Event:
        """Start looking for a worker that can relay to the unresponsive `address`, unless a search already exists.

        Returns an event that is set once a relay is in use or the search has ended without one.
        """
        if address not in self._searches:
            self._searches[address] = asyncio.Event()
            if not self._is_closed:
                self._tasks.spawn(self._search(address))
        return self._searches[address]

    async def _search(self, address: str) -> None:
        with suppress(CoordinatorError, OSError):
            workers = await self._workers()
            others = sorted({*workers} - {address, *self._searches})
            if others and not await self._answers(address):
                for via in random.sample(others, min(len(others), CANDIDATES_MAX)):
                    if await self._use_while_needed(address, via):
                        break
        self._searches[address].set()
        await asyncio.sleep(PAUSE_S)
        del self._searches[address]

    async def _use_while_needed(self, address: str, via: str) -> bool:
        """Relay connections to `address` through the worker `via`, until a direct connection works or the relay fails.

        Returns False if the relay never worked.
        """
        async with loopback_port(partial(self._accept, address, via)) as port:
            if not await self._answers(port):
                return False
            _log.warning("cannot reach the worker at %s directly; going through %s", address, via)
            self._ports[address] = port
            self._on_rerouted(address)
            self._searches[address].set()
            while not await self._answers(address) and await self._answers(port):  # noqa: ASYNC110
                await asyncio.sleep(PAUSE_S)
            del self._ports[address]
            self._on_rerouted(address)
            return True

    async def _answers(self, address: str) -> bool:
        """Return whether a worker completes a new handshake at this address."""
        options = [*channel_options(), ("grpc.use_local_subchannel_pool", 1)]
        async with open_channel(address, options, self._credentials, Role.WORKER) as channel:
            with suppress(TimeoutError):
                async with asyncio.timeout(PROBE_S):
                    return await is_connected(channel)
        return False

    def _accept(self, address: str, via: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._is_closed:
            writer.close()
            return
        carrying = self._tasks.spawn(self._carry(address, via, reader, writer))
        carrying.add_done_callback(lambda _: writer.close())  # It may be cancelled before it has begun.

    async def _carry(self, address: str, via: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async with open_channel(via, channel_options(), self._credentials, Role.WORKER) as channel:
            call = LinkServiceStub(channel).Relay()
            opening = [RelayRequest(grpc_address=address)]

            async def send(data: bytes) -> None:
                if opening:
                    await call.write(opening.pop())
                await call.write(RelayRequest(data=data))

            await copy_both_ways(reader, writer, call, send)
