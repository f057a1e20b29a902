"""Keep the versions of `ctx.cache` keys in the replicated shards, so that invalidation needs no cache server.

Invariant: a key never has the same version twice, so an entry that was cached under an old one is never used again.

Keys hash into a fixed set of about a million rows, so the rows need no garbage collection. A row exists only once one
of its keys has been set or deleted. Keys that share a row invalidate each other, which costs a miss.

The version of a private key also depends on its user's generation, so an erasure invalidates it in every tier.
Every version depends on the catalog's timeline, because a restore brings back the rows from before an invalidation.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from typing import NamedTuple, Protocol

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.state_pb2 import Item, ReadRequest, WriteRequest
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import CoordinatorError, UserErased
from coordinator.common.model.keys import CACHE_PREFIX, GENERATION_KEY, key_hash
from coordinator.common.rpc.masters import new_request_id
from worker_agent.common.cache.private import PRIVATE
from worker_agent.common.protocol.settings import CacheTuning

SYSTEM_KEYS = 256
ROWS_PER_SYSTEM_KEY = 4096
VERSION_BYTES = 8
READ_TIMEOUT_S = 2.0
_USERS = frozenset(f"{CACHE_PREFIX}{index}" for index in range(SYSTEM_KEYS))
_ROWS = frozenset(map(str, range(ROWS_PER_SYSTEM_KEY)))


class _Place(NamedTuple):
    """Where the version of a cache key is stored."""

    user: str
    """The internal user id under which the row is stored: CACHE_PREFIX followed by a number."""
    key: str


class Versions(Protocol):
    """The part of `CacheVersions` that an attempt uses."""

    @property
    def tuning(self) -> CacheTuning: ...

    async def read(self, key: str, task: TaskAssignment, grant: bytes) -> int | None: ...

    async def invalidate(self, key: str, task: TaskAssignment, grant: bytes) -> int: ...


class CacheVersions:
    """Reads and changes the versions of `ctx.cache` keys on behalf of this worker's handlers."""

    def __init__(self, cluster: AsyncClusterClient) -> None:
        self._cluster = cluster
        self.tuning = CacheTuning()
        """The cache settings for handler processes: compression, size and write-behind.

        They may be replaced at any time. Each process adopts them when it next reads or changes a key's version.
        """

    async def read(self, key: str, task: TaskAssignment, grant: bytes) -> int | None:
        """Return a key's version, or None if a shard is unavailable or the key is private to an erased generation."""
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                place = _locate(key)
                row = await self._read_row(place.user, place.key, grant)
                return _version(row.value, row.version) ^ await self._salt(key, task, grant)
        except CoordinatorError, TimeoutError:
            return None

    async def invalidate(self, key: str, task: TaskAssignment, grant: bytes) -> int:
        """Change a key's version and return it. Raises CoordinatorError."""
        place = _locate(key)
        version = secrets.token_bytes(VERSION_BYTES)  # A counter would repeat its values after a restore.
        request = WriteRequest(user=place.user, request_id=new_request_id(), include_hidden=True, grant=grant)
        request.mutations.add(key=place.key, put=version)
        response = await self._cluster.internal.send_state(request)
        return _version(version, response.version) ^ await self._salt(key, task, grant)

    async def _salt(self, key: str, task: TaskAssignment, grant: bytes) -> int:
        """Return the number to XOR into a key's version, so that a restore or an erasure changes the version.

        It is the catalog's timeline, combined for a private key with the user's generation. Raises UserErased.
        """
        timeline = (await self._cluster.task_router.catalog.get()).timeline
        if not key.startswith(PRIVATE):
            return timeline
        row = await self._read_row(task.user, GENERATION_KEY, grant)
        number = UserGeneration.FromString(row.value).number
        if task.generation < number:
            raise UserErased.of(task.user)
        return timeline ^ number

    async def _read_row(self, user: str, key: str, grant: bytes) -> Item:
        response = await self._cluster.internal.send_state(
            # A round trip to the replicas for every hit would cost more than many a load.
            ReadRequest(user=user, keys=[key], include_hidden=True, grant=grant, accepts_lease=True)
        )
        return next(iter(response.items), Item())


def is_version_row(user: str, key: str) -> bool:
    """Return whether a user id and a state key name one of the rows that store cache versions."""
    return user in _USERS and key in _ROWS


def _version(value: bytes, commit: int) -> int:
    """Derive a version from a row. It includes the commit number, so rewriting an old value revives no cache entry."""
    return int.from_bytes(hashlib.blake2b(commit.to_bytes(8) + value, digest_size=VERSION_BYTES).digest())


def _locate(key: str) -> _Place:
    rest, row = divmod(key_hash(key), ROWS_PER_SYSTEM_KEY)
    return _Place(user=f"{CACHE_PREFIX}{rest % SYSTEM_KEYS}", key=str(row))
