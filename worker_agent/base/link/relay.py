"""Reach a worker through a third one while the direct connection is down.

The third worker only copies bytes, so TLS still runs from end to end. A detour appears here as two loopback ports,
which stand for the target's gRPC and peer ports. It is used only once it has answered while the direct link still has
not, so a worker that is merely slow keeps its connections.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, NamedTuple

from coordinator.api.v1.link_pb2 import RelayRequest, RelayResponse
from coordinator.common.config.addresses import split_address
from coordinator.common.model.errors import Forbidden, InvalidRequest, Overloaded, Unreachable
from coordinator.common.rpc.relaying import copy_both_ways, loopback_port
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.backoff import Backoff
from coordinator.common.tls.certificates import WORKER_ROLES
from coordinator.common.tls.interceptor import caller_of
from worker_agent.base.link.client import CONNECT_S, Links

RELAY_METHOD = "/coordinator.v1.LinkService/Relay"
RELAYED_MAX = 64
"""The connections that one worker or client may have relayed here."""
RETRY_S = 1.0
PROBE_S_MAX = 5.0
SEARCH_S_MAX = 20.0
"""The longest pauses between two direct probes, and between two rounds of detours. Each try costs a handshake, and
every instance tries while a worker is down or slow: at one round a second, 100 instances would make 400 a second."""
FAILOVER_S = 4.0
"""An instance's pause before a detour to a worker whose machine refuses connections. That worker is most likely dead,
and leaves the shard map meanwhile. The searches of a hundred instances would hold up the workers that replace it."""
CANDIDATES_MAX = 3
"""How many third workers are tried in one round."""

_log = logging.getLogger(__name__)


class Detour(NamedTuple):
    """The gRPC address of the third worker, and the loopback ports."""

    via: str
    grpc_address: str
    peer_address: str


class Relays:
    """Finds detours for this worker, and carries those of others.

    Args:
        workers: Returns the gRPC addresses of the shard workers.
        on_rerouted: Called with a worker's address after `grpc_address` has changed for it.
        is_instance: This worker has no shards, so no replica depends on a quick detour.
    """

    def __init__(
        self,
        links: Links,
        workers: Callable[[], Awaitable[Collection[str]]],
        on_rerouted: Callable[[str], None],
        *,
        is_instance: bool = False,
    ) -> None:
        self._is_instance = is_instance
        self.detours: dict[str, Detour] = {}
        self._links = links
        self._workers = workers
        self._on_rerouted = on_rerouted
        self._watched: set[str] = set()
        self._relayed = Counter[str]()
        self._tasks = BackgroundTasks()
        links.on_broken = self._on_broken

    async def close(self) -> None:
        """End all detours."""
        self._links.on_broken = lambda *_: None
        await self._tasks.close()

    def grpc_address(self, address: str) -> str:
        """Return where to dial a worker's gRPC port."""
        return detour.grpc_address if (detour := self.detours.get(address)) else address

    # Finding a detour

    def _on_broken(self, address: str, was_refused: bool) -> None:
        if address not in self._watched:
            self._watched.add(address)
            delay_s = FAILOVER_S if was_refused and self._is_instance else 0
            self._tasks.spawn(self._watch(address, search_delay_s=delay_s))

    async def _watch(self, address: str, *, search_delay_s: float) -> None:
        """Look for detours until the direct way works again, or the worker has no shards."""
        search = self._tasks.spawn(self._keep_detour(address, search_delay_s))
        backoff = Backoff(RETRY_S, PROBE_S_MAX, random.Random(), jitter=0.25)
        try:
            while (address in self._links.broken or address in self.detours) and address in await self._workers():
                if await self._links.probe(address) and (address in self._links.broken or address in self.detours):
                    self._route(address, None)  # TCP could take a minute to notice a repair.
                    return
                await asyncio.sleep(backoff.next_s())
        finally:
            search.cancel()
            self._watched.remove(address)
            self._links.broken.discard(address)
            if address in self.detours:
                self._route(address, None)

    async def _keep_detour(self, address: str, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        backoff = Backoff(RETRY_S, SEARCH_S_MAX, random.Random(), jitter=0.25)
        while True:
            workers = set(await self._workers())
            unusable = {address, self._links.own_address, *self._links.broken, *self.detours}
            others = workers - unusable if address in workers else set()
            for via in random.sample(sorted(others), min(len(others), CANDIDATES_MAX)):
                async with self._open(via, address) as detour:
                    if await self._links.probe(address, detour.peer_address) and address in self._links.broken:
                        self._route(address, detour)
                        backoff.reset()
                        while address not in self._links.broken:  # noqa: ASYNC110
                            await asyncio.sleep(RETRY_S)
            await asyncio.sleep(backoff.next_s())

    def _route(self, address: str, detour: Detour | None) -> None:
        if detour:
            _log.warning("cannot reach the worker at %s directly; going through %s", address, detour.via)
            self.detours[address] = detour
            self._on_rerouted(address)
        elif self.detours.pop(address, None):
            _log.info("no longer reaching the worker at %s through another", address)
            self._on_rerouted(address)
        self._links.reconnect(address, detour.peer_address if detour else "")

    @asynccontextmanager
    async def _open(self, via: str, address: str) -> AsyncIterator[Detour]:
        async with AsyncExitStack() as stack:
            ports = []
            for is_peer_port in (False, True):
                opening = RelayRequest(grpc_address=address, is_peer_port=is_peer_port)
                ports.append(await stack.enter_async_context(loopback_port(partial(self._accept, via, opening))))
            yield Detour(via, *ports)

    def _accept(self, via: str, opening: RelayRequest, reader: asyncio.StreamReader, writer: Any) -> None:
        async def carry() -> None:
            call = self._links.call(via, RELAY_METHOD, RelayResponse.FromString, opening)
            try:
                await copy_both_ways(reader, writer, call, lambda data: call.write(RelayRequest(data=data)))
            finally:
                call.cancel()

        self._tasks.spawn(carry())

    # Carrying the connection of another worker, or of a client

    async def Relay(self, requests: AsyncIterator[RelayRequest], context: Any) -> None:
        """Serve LinkService.Relay. Only the ports of shard workers can be reached."""
        opening, caller = await anext(requests, RelayRequest()), caller_of(context)
        name, address = caller.id if caller else "", opening.grpc_address
        if address not in await self._workers():
            raise InvalidRequest(f"cannot relay to {address[:100]!r}, which is not a shard worker's gRPC address")
        if opening.is_peer_port and caller and caller.role not in WORKER_ROLES:
            raise Forbidden(f"{name} is not a worker, so it may only be relayed to a gRPC port")
        if self._relayed[name] >= RELAYED_MAX:
            raise Overloaded(f"this worker already relays {RELAYED_MAX} connections for {name}")
        self._relayed[name] += 1
        try:
            async with asyncio.timeout(CONNECT_S):
                target = await self._links.find_peer_port(address) if opening.is_peer_port else address
                reader, writer = await asyncio.open_connection(*split_address(target))
            await copy_both_ways(reader, writer, requests, lambda data: context.write(RelayResponse(data=data)))
        except OSError as error:
            raise Unreachable(f"cannot relay to {address}: {error!r}") from None
        finally:
            self._relayed -= {name: 1}
