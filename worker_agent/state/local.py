"""In-process access to user state for an application on the worker, with the methods of AsyncStateClient.

Requests have the same linearizability, limits and errors as the gRPC service (core.py), but are never forwarded. They
raise NotPrimary if the user's shard is not served here; use AsyncStateClient for those users. If the shard stops
serving during a request, it raises NotPrimary if nothing was done, or OutcomeUnknown if a write may be applied.

A cached value can be outdated, because another worker may have been primary in between. Pass `expected_version`
whenever a write depends on an earlier read.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncGenerator, Iterable, Sequence
from dataclasses import dataclass

from coordinator.api.v1 import state_pb2
from coordinator.client.state_types import (
    Delete,
    Entries,
    Entry,
    Mutation,
    Page,
    Put,
    Scan,
    UserDescription,
    Write,
    Written,
    description_of,
    entries_of,
    page_of,
    scan_message,
    write_message,
    written_of,
)
from coordinator.model import key_hash
from coordinator.model.errors import InvalidRequest, NotPrimary
from worker_agent.state.core import StateCore
from worker_agent.state.interface import Elsewhere, ShardHost
from worker_agent.state.routing import Scope
from worker_agent.state.writes import check_user

TIMEOUT_S = 10.0
USERS_PAGE = 500

Message = state_pb2.WriteRequest | state_pb2.ReadRequest | state_pb2.ScanRequest | state_pb2.DescribeUserRequest


@dataclass(frozen=True, slots=True)
class OwnedShard:
    """A shard that this worker serves as primary, from on_acquired to on_released."""

    shard_id: int
    lo: int
    hi: int
    """First key hash after the range, at most 2^64."""
    epoch: int
    """The epoch at acquisition. It is not updated while this worker remains primary."""

    def holds(self, user: str) -> bool:
        """Return True if the user belongs to this shard."""
        return self.lo <= key_hash(user) < self.hi


class LocalState:
    """The state of the users served by this worker. Use it only on the worker's event loop."""

    def __init__(self, worker_id: str, core: StateCore, host: ShardHost, *, timeout_s: float = TIMEOUT_S) -> None:
        self.worker_id = worker_id
        self.timeout_s = timeout_s
        """Default timeout for each call."""
        self._core = core
        self._host = host

    def serves(self, user: str) -> bool:
        """Return True if this worker serves the user. The result is valid until the next `await`."""
        check_user(user)
        shard = self._host.locate(key_hash(user))
        return not isinstance(shard, Elsewhere) and shard.is_serving

    # Reading

    async def get(self, user: str, key: str, *, timeout_s: float | None = None) -> Entry | None:
        """Return one key of a user, or None if it does not exist."""
        entries = (await self.read(user, [key], timeout_s=timeout_s)).entries
        return entries[0] if entries else None

    async def get_many(self, user: str, keys: Iterable[str], *, timeout_s: float | None = None) -> dict[str, Entry]:
        """Read several keys atomically and return those that exist, by key."""
        entries = (await self.read(user, list(keys), timeout_s=timeout_s)).entries
        return {entry.key: entry for entry in entries}

    async def read(self, user: str, keys: Sequence[str], *, timeout_s: float | None = None) -> Entries:
        """Read up to 1,000 keys of a user atomically."""
        request = state_pb2.ReadRequest(user=user, keys=keys)
        return entries_of(await self._core.read(request, self._scope(request, timeout_s)))

    async def scan(
        self, user: str, *, prefix: str = "", from_key: str = "", page_size: int = 0, timeout_s: float | None = None
    ) -> AsyncGenerator[Entry, None]:
        """Yield a user's keys in byte order. Each page is a snapshot; the whole scan is not."""
        while True:
            page = await self.scan_page(Scan(user, from_key, prefix, page_size), timeout_s=timeout_s)
            for entry in page.entries:
                yield entry
            from_key = page.next_key
            if not from_key:
                return

    async def scan_page(self, scan: Scan, *, timeout_s: float | None = None) -> Page:
        """Return a page of a user's keys and the start of the next page. Never stale, as the primary is local."""
        request = scan_message(scan)
        request.stale = False
        return page_of(await self._core.scan(request, self._scope(request, timeout_s)))

    async def users(
        self, shard: OwnedShard, *, page_size: int = USERS_PAGE, timeout_s: float | None = None
    ) -> AsyncGenerator[str, None]:
        """Yield the users of a locally served shard that have at least one key, in unspecified order.

        Each page is a snapshot, read within `timeout_s`. Users that exist throughout are always included; users created
        meanwhile may be missed. Raises NotPrimary once the shard is no longer served here.
        """
        if page_size < 1:
            raise InvalidRequest(f"page_size must be at least 1, got {page_size}")
        after = ""
        while True:
            found = self._host.locate(shard.lo)
            if isinstance(found, Elsewhere) or not found.is_serving or found.shard_id != shard.shard_id:
                raise NotPrimary(f"{self.worker_id} does not serve shard {shard.shard_id}", shard_id=shard.shard_id)
            scope = self._local_scope(timeout_s)
            users = await self._core.users(shard.shard_id, shard.lo, after, page_size, scope)
            for user in users:
                yield user
            if len(users) < page_size:
                return
            after = users[-1]

    async def describe_user(self, user: str, *, timeout_s: float | None = None) -> UserDescription:
        """Return a user's size, limits and shard."""
        request = state_pb2.DescribeUserRequest(user=user)
        return description_of(await self._core.describe(request, self._scope(request, timeout_s)))

    # Writing

    async def put(
        self,
        user: str,
        key: str,
        value: bytes,
        *,
        expected_version: int | None = None,
        request_id: str = "",
        timeout_s: float | None = None,
    ) -> Written:
        """Store a value. If `expected_version` is set, the key must have that version (0: it must not exist)."""
        return await self.write(user, [Put(key, value, expected_version)], request_id=request_id, timeout_s=timeout_s)

    async def delete(
        self,
        user: str,
        key: str,
        *,
        expected_version: int | None = None,
        request_id: str = "",
        timeout_s: float | None = None,
    ) -> Written:
        """Delete a key. A missing key is not an error unless `expected_version` requires it to exist."""
        return await self.write(user, [Delete(key, expected_version)], request_id=request_id, timeout_s=timeout_s)

    async def write(
        self, user: str, mutations: Sequence[Mutation], *, request_id: str = "", timeout_s: float | None = None
    ) -> Written:
        """Change several keys of one user atomically. They all get the same version."""
        request = write_message(Write(user, mutations), request_id or uuid.uuid4().hex)
        return written_of(await self._core.write(request, self._scope(request, timeout_s)))

    def _scope(self, request: Message, timeout_s: float | None) -> Scope:
        """Build the scope of a local request. Raises NotPrimary, or InvalidRequest for an invalid user name."""
        if not self.serves(request.user):
            found = self._host.locate(key_hash(request.user))
            shard_name = f"shard {found.shard_id}" if found.shard_id else "the user's shard"
            primary = found.primary if found.primary.node_id != self.worker_id else None
            hint = f"; ask {primary.node_id}" if primary is not None and primary.node_id else ""
            raise NotPrimary(
                f"{self.worker_id} does not serve {shard_name}{hint}",
                primary_id=primary.node_id if primary is not None else "",
                primary_address=primary.address if primary is not None else "",
                shard_id=found.shard_id,
            )
        return self._local_scope(timeout_s, request.ByteSize())

    def _local_scope(self, timeout_s: float | None, size: int = 0) -> Scope:
        deadline_s = asyncio.get_running_loop().time() + (self.timeout_s if timeout_s is None else timeout_s)
        return Scope(deadline_s, is_forwarded=True, size=size)
