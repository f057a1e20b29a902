"""The client's cache of the shard map.

The cached table is used until a worker fails to respond or reports that it is not the primary. Refreshes are shared
between callers and rate-limited. A forwarded request needs no refresh: the table records which worker responded. An
older generation never replaces a newer one. Without a leader, any master's table is acceptable, because workers detect
stale routing themselves.

An overloaded cluster makes the calls of all clients slow or fail together, and their refreshes must not add to the
load. A worker therefore skips polls while the leader confirms its table, and every client backs off from slow masters.
"""

from __future__ import annotations

import asyncio
import random
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from coordinator.api.v1 import cluster_pb2, types_pb2
from coordinator.common.model import check_key, key_hash
from coordinator.common.model.errors import CoordinatorError, IndefiniteError, InvalidRequest, NotPrimary, TimedOut
from coordinator.common.rpc.digests import SHARD_MAP
from coordinator.common.rpc.forks import check_not_forked
from coordinator.common.rpc.masters import Masters
from coordinator.common.rpc.retry import may_retry
from coordinator.common.runtime.backoff import backoff_s

LEADER_TIMEOUT_S = 0.5
FETCH_TIMEOUT_S = 2.0
"""The timeouts for a linearizable fetch and for the stale fetch that follows if it fails."""
FETCH_PAUSE_S = 0.05
SHARDS_PER_PAUSE_S = 20_000
"""Fetches are at least 50 ms apart, plus 50 ms per 1,000 shards (about 100 kB)."""
SLOW_FETCH_S = 1.0
BACKOFF_S_MAX = 5.0
"""From the second slow fetch in a row, the next one is put off by a time that doubles from SLOW_FETCH_S to this."""


def stale_timeout_s(masters: Masters, *, is_first: bool) -> float:
    """Return the timeout of a cache's stale fetch. The first gets the client's, because its callers fail with it."""
    return max(FETCH_TIMEOUT_S, masters.timeout_s) if is_first else FETCH_TIMEOUT_S


@dataclass(frozen=True, slots=True)
class Target:
    """The location of a user's shard."""

    shard_id: int
    epoch: int
    primary: str
    """The primary's worker ID, or empty if there is no primary."""
    primary_address: str
    """Empty if unknown."""
    redirect_address: str
    """The address of a newer primary, learned from a forwarded request, or empty."""
    addresses: tuple[str, ...]
    """The known addresses of the in-sync replicas."""

    @property
    def address(self) -> str:
        """The address to send requests to, or empty if unknown."""
        return self.redirect_address or self.primary_address


class ShardTable:
    """One generation of the shard map. Immutable except for the redirects learned from forwarded requests."""

    def __init__(self, shards: Sequence[types_pb2.Shard], addresses: Mapping[str, str], generation: int) -> None:
        ordered = sorted(shards, key=lambda shard: shard.lo)
        self._lows = [shard.lo for shard in ordered]
        self._shards = ordered
        self._addresses = dict(addresses)
        self._redirects: dict[int, str] = {}
        """Shard ID to the address of a primary that is newer than this generation."""
        self.generation = generation

    def __len__(self) -> int:
        return len(self._shards)

    def locate(self, user: str) -> Target:
        """Find a user's shard. Raise NotPrimary if there are no shards yet, or InvalidRequest for an invalid name."""
        try:
            place = key_hash(user)
        except InvalidRequest:
            check_key(user, "user")  # Raises the same error, but naming the "user" argument.
            raise
        return self.locate_hash(place)

    def locate_hash(self, place: int) -> Target:
        """Find the shard that contains a key hash. Raises NotPrimary if the cluster has no shards yet."""
        position = bisect_right(self._lows, place) - 1
        if position < 0:
            raise NotPrimary("the cluster has no shards yet; wait until it has workers")
        shard = self._shards[position]
        known = (self._addresses.get(node_id, "") for node_id in shard.in_sync)
        return Target(
            shard.id,
            shard.epoch,
            shard.primary,
            self._addresses.get(shard.primary, ""),
            self._redirects.get(shard.id, ""),
            tuple(address for address in known if address),
        )

    def redirect(self, shard_id: int, address: str) -> bool:
        """Route a shard's requests to `address`. Return False if that replaces a different redirect.

        In that case the table is stale: the shard moved again, or it was split and its halves are on different workers.
        """
        before = self._redirects.get(shard_id, address)
        self._redirects[shard_id] = address
        return before == address

    def clear_redirects(self) -> None:
        """Discard all redirects."""
        self._redirects.clear()


class ShardMap:
    """Holds and refreshes the current table. Bound to one event loop."""

    def __init__(self, masters: Masters) -> None:
        self._masters = masters
        self._table: ShardTable | None = None
        self._fetch: asyncio.Task[ShardTable] | None = None
        self._fetched_at_s = -1e9
        self._slow_fetches = 0
        self._backoff_until_s = -1e9
        self._digest_at_fetch = b""
        """A change that the leader announces later ends the backoff."""
        self.fetches = 0
        """The number of fetches so far."""

    async def close(self) -> None:
        """Cancel any fetch in progress."""
        if self._fetch is not None:
            self._fetch.cancel()
            await asyncio.gather(self._fetch, return_exceptions=True)

    async def table(self, timeout_s: float) -> ShardTable:
        """Return the cached table, fetching it on first use. Raises the same errors as `Masters.call`."""
        check_not_forked()
        return self._table if self._table is not None else await self.refresh(timeout_s)

    async def poll(self, timeout_s: float) -> ShardTable:
        """Like `refresh`, for callers that are only waiting and have no evidence that the table is stale."""
        digests = self._masters.digests
        if self._table is not None and (digest := digests.announced(SHARD_MAP)):
            is_current = self._table.generation >= int.from_bytes(digest)
            due_s = digests.next_poll_s(SHARD_MAP, digest if is_current else None, self._fetched_at_s, 0)
            if asyncio.get_running_loop().time() < due_s:
                return self._table
        return await self.refresh(timeout_s)

    async def refresh(self, timeout_s: float) -> ShardTable:
        """Fetch a new table, or wait for the fetch in progress. While backing off, return the cached table."""
        fetch = self.start_refresh()
        try:
            async with asyncio.timeout(max(timeout_s, 0.001)):
                return await asyncio.shield(fetch)
        except TimeoutError:
            masters = ", ".join(self._masters.addresses)
            raise TimedOut(f"timed out after {timeout_s:g} s fetching the shard map from {masters}") from None
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if not fetch.cancelled() or (task is not None and task.cancelling()):
                raise
            raise IndefiniteError("the client was closed") from None

    def start_refresh(self) -> asyncio.Task[ShardTable]:
        """Start a fetch unless one is in progress."""
        if self._fetch is None or self._fetch.done():
            self._fetch = asyncio.create_task(self._refresh())
            self._fetch.add_done_callback(_consume_exception)
        return self._fetch

    async def _refresh(self) -> ShardTable:
        loop = asyncio.get_running_loop()
        digest = self._masters.digests.announced(SHARD_MAP)
        if self._table is not None and loop.time() < self._backoff_until_s and digest == self._digest_at_fetch:
            return self._table
        self._digest_at_fetch = digest
        shards = 0 if self._table is None else len(self._table)
        pause_s = self._fetched_at_s + FETCH_PAUSE_S + shards / SHARDS_PER_PAUSE_S - loop.time()
        if pause_s > 0:
            await asyncio.sleep(pause_s)
        self._fetched_at_s = loop.time()
        try:
            table = await self._fetch_table(cluster_pb2.CONSISTENCY_LINEARIZABLE, LEADER_TIMEOUT_S)
        except CoordinatorError as error:
            if not may_retry(error):
                raise
            timeout_s = stale_timeout_s(self._masters, is_first=self._table is None)
            table = await self._fetch_table(cluster_pb2.CONSISTENCY_STALE, timeout_s)
        finally:
            self._update_backoff(loop.time())
        if self._table is None or table.generation >= self._table.generation:
            self._table = table
        return self._table

    def _update_backoff(self, now_s: float) -> None:
        self._slow_fetches = self._slow_fetches + 1 if now_s - self._fetched_at_s > SLOW_FETCH_S else 0
        if self._slow_fetches > 1:
            delay_s = backoff_s(self._slow_fetches - 1, SLOW_FETCH_S, BACKOFF_S_MAX)
            self._backoff_until_s = now_s + delay_s * random.uniform(0.5, 1.0)

    async def _fetch_table(self, consistency: cluster_pb2.Consistency.ValueType, timeout_s: float) -> ShardTable:
        self.fetches += 1
        request = cluster_pb2.ListShardsRequest(consistency=consistency, with_addresses=True)
        shards = await self._masters.call(lambda link: link.cluster.ListShards, request, timeout_s)
        addresses = dict(shards.addresses)
        if shards.shards and not addresses:  # A master that has not been upgraded yet.
            listing = cluster_pb2.ListNodesRequest(consistency=consistency)
            nodes = await self._masters.call(lambda link: link.cluster.ListNodes, listing, timeout_s)
            addresses = {view.node.id: view.node.grpc_address for view in nodes.nodes}
        return ShardTable(shards.shards, addresses, shards.generation)


def _consume_exception(fetch: asyncio.Task[ShardTable]) -> None:
    """Retrieve the exception so that asyncio does not log it when all waiters have left."""
    if not fetch.cancelled():
        fetch.exception()
