"""The interfaces that the user state benchmarks need, and our implementation with real master and worker processes.

A system stores numbered values. We store ten per user; the peer has one key per value. Our side uses the regular Python
client with mutual TLS and default settings, so an acknowledged write is on two disks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Protocol

from coordinator.client import AsyncClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.state.types import Entries, Put, Read, Write, Written
from coordinator.local.local_cluster import LocalCluster
from tools.benchmarks.result import OURS

KEYS_PER_USER = 10
CALL_S = 10.0
WHOLE_S_MAX = 120.0
ATTEMPT_EVERY_S = 0.01


class NotAcknowledged(Exception):
    """The client saw a request fail. Whether it took effect is unknown."""


class Store(Protocol):
    """A client's connection to a system."""

    async def put(self, number: int, value: bytes) -> None:
        """Store one value. Raises NotAcknowledged."""

    async def get(self, number: int) -> bytes | None:
        """Read one value. Raises NotAcknowledged."""

    async def put_many(self, values: Sequence[tuple[int, bytes]]) -> None:
        """Store many values in one client call. Raises NotAcknowledged."""

    async def get_many(self, numbers: Sequence[int]) -> list[bytes | None]:
        """Read many values in one client call. Raises NotAcknowledged."""

    async def close(self) -> None:
        """Close the connection."""


class System(Protocol):
    """A set of processes that store values. None runs before `start`."""

    @property
    def name(self) -> str: ...

    def start(self) -> None:
        """Start all processes and wait until the system accepts writes."""

    def store(self) -> Store:
        """Create a client bound to the running event loop."""

    def close(self) -> None:
        """Kill all processes."""


class FailingSystem(System, Protocol):
    """A system whose processes can be killed individually."""

    def victim(self) -> str:
        """Choose the next process to kill."""

    def held_by(self, victim: str, numbers: Iterable[int]) -> list[int]:
        """Return numbers whose writes the victim currently serves, from different partitions where possible."""

    def kill(self, victim: str) -> None:
        """Kill -9 the process and wait for it to exit."""

    async def first_write(self, store: Store, number: int, value: bytes) -> None:
        """Retry a write of this number until one is acknowledged."""

    def bring_back(self, victim: str) -> None:
        """Restart the process."""

    def wait_whole(self) -> None:
        """Wait until all data is fully replicated."""


def user_of(number: int) -> str:
    """Return the user that holds a number's value."""
    return f"user-{number // KEYS_PER_USER}"


def key_of(number: int) -> str:
    """Return a number's key within its user."""
    return f"key-{number % KEYS_PER_USER}"


class OurStore:
    """A store backed by our state client."""

    def __init__(self, client: AsyncClusterClient) -> None:
        self.client = client

    async def put(self, number: int, value: bytes) -> None:
        try:
            await self.client.state.put(user_of(number), key_of(number), value)
        except CoordinatorError as error:
            raise NotAcknowledged(f"{type(error).__name__}: {error}") from error

    async def get(self, number: int) -> bytes | None:
        try:
            entry = await self.client.state.get(user_of(number), key_of(number))
        except CoordinatorError as error:
            raise NotAcknowledged(f"{type(error).__name__}: {error}") from error
        return None if entry is None else entry.value

    async def put_many(self, values: Sequence[tuple[int, bytes]]) -> None:
        # Combine each user's puts into one write.
        puts: dict[str, dict[str, Put]] = {}
        for number, value in values:
            puts.setdefault(user_of(number), {})[key_of(number)] = Put(key_of(number), value)
        for result in await self.client.state.execute([Write(user, list(of.values())) for user, of in puts.items()]):
            if not isinstance(result, Written):
                raise NotAcknowledged(str(result))

    async def get_many(self, numbers: Sequence[int]) -> list[bytes | None]:
        found: list[bytes | None] = []
        for result in await self.client.state.execute([Read(user_of(number), [key_of(number)]) for number in numbers]):
            if not isinstance(result, Entries):
                raise NotAcknowledged(str(result))
            found.append(result.entries[0].value if result.entries else None)
        return found

    async def close(self) -> None:
        await self.client.close()


class OurSystem:
    """Three masters and some workers."""

    name = OURS

    def __init__(
        self, directory: Path, workers: int = 3, change: Callable[[ClusterConfig], ClusterConfig] | None = None
    ) -> None:
        self.cluster = LocalCluster(directory, masters=3, workers=workers, change=change)
        self._turn = 0

    def start(self) -> None:
        self.cluster.start()
        self.cluster.wait_ready()

    def store(self) -> OurStore:
        return OurStore(self.client())

    def client(self, timeout_s: float = CALL_S) -> AsyncClusterClient:
        """Create a new cluster client."""
        addresses = [master.grpc_address for master in self.cluster.config.masters]
        return AsyncClusterClient(addresses, credentials=self.cluster.credentials(), timeout_s=timeout_s)

    def close(self) -> None:
        self.cluster.close()

    # Faults

    def victim(self) -> str:
        self._turn += 1
        return self.cluster.worker_ids[self._turn % len(self.cluster.worker_ids)]

    def held_by(self, victim: str, numbers: Iterable[int]) -> list[int]:
        chosen = list(numbers)
        with self.cluster.client() as client:
            places = client.shards.locate([user_of(number) for number in chosen]).locations
        by_shard = {
            place.shard_id: number for place, number in zip(places, chosen, strict=True) if place.primary == victim
        }
        return list(by_shard.values())

    def kill(self, victim: str) -> None:
        self.cluster.kill(victim)

    async def first_write(self, store: Store, number: int, value: bytes) -> None:
        while True:
            try:
                await store.put(number, value)
                return
            except NotAcknowledged:
                await asyncio.sleep(ATTEMPT_EVERY_S)

    def bring_back(self, victim: str) -> None:
        self.cluster.start([victim])

    def wait_whole(self) -> None:
        self.cluster.wait_ready(WHOLE_S_MAX)


async def close_all(stores: Iterable[Store]) -> None:
    """Close the clients concurrently."""
    await asyncio.gather(*(store.close() for store in stores))
