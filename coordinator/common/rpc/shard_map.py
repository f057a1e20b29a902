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
from coordinator.common.model.errors import Expired, IndefiniteError, InvalidRequest, NotPrimary, Unreachable
from coordinator.common.model.keys import HASH_SPACE
from coordinator.common.rpc.digests import SHARD_MAP, SHARD_WORKERS
from coordinator.common.rpc.forks import check_not_forked
from coordinator.common.rpc.masters import Consistency, Masters
from coordinator.common.rpc.table_cache import TableCache, read_or_stale
from coordinator.common.runtime.backoff import backoff_s
from coordinator.common.runtime.shielding import shield

FETCH_PAUSE_S = 0.05
SHARDS_PER_PAUSE_S = 20_000
"""Number of shards that adds one second to FETCH_PAUSE_S, the minimum time between fetches of the map.

That is 50 ms per 1,000 shards (about 100 kB).
"""
SLOW_FETCH_S = 1.0
BACKOFF_S_MAX = 5.0
"""The longest delay between fetches. After two slow ones in a row, the delay starts at SLOW_FETCH_S and doubles."""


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
        self._targets: dict[int, Target] = {}
        """Cached targets by index in `_shards`. Building one costs a tenth of the client's time for a write."""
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
        if position not in self._targets:
            self._targets[position] = self._target(self._shards[position])
        return self._targets[position]

    def _target(self, shard: types_pb2.Shard) -> Target:
        known = (self._addresses.get(node_id, "") for node_id in shard.in_sync)
        return Target(
            shard.id,
            shard.epoch,
            shard.primary,
            self._addresses.get(shard.primary, ""),
            self._redirects.get(shard.id, ""),
            tuple(address for address in known if address),
        )

    def targets(self) -> list[tuple[int, int, Target]]:
        """Return the first and last key hash of each shard, and its location."""
        ends = [*self._lows[1:], HASH_SPACE]
        return [(low, end - 1, self.locate_hash(low)) for low, end in zip(self._lows, ends, strict=False)]

    def worker_addresses(self) -> set[str]:
        """Return the addresses of the workers that have a replica of any shard."""
        workers = {each for shard in self._shards for each in (shard.primary, *shard.in_sync, *shard.joining)}
        return {address for each in workers if (address := self._addresses.get(each))}

    def redirect(self, shard_id: int, address: str) -> bool:
        """Route a shard's requests to `address`. Return False if the redirect shows that the table is stale.

        It is stale if the shard was already redirected elsewhere, and so has moved again or was split. It is also stale
        if the address is unknown, because the new worker may have joined together with new masters.
        """
        before = self._redirects.get(shard_id, address)
        self._redirects[shard_id] = address
        self._targets.clear()
        return before == address and address in self._addresses.values()

    def clear_redirects(self) -> None:
        """Discard all redirects."""
        self._redirects.clear()
        self._targets.clear()


class ShardMapCache(TableCache):
    """Holds and refreshes the current table. Bound to one event loop."""

    def __init__(self, masters: Masters) -> None:
        super().__init__(SHARD_MAP, masters.digests, pause_s=FETCH_PAUSE_S)
        self._masters = masters
        self._table: ShardTable | None = None
        self._slow_fetches = 0
        self._backoff_until_s = -1e9
        self._digest_at_fetch = b""
        """The leader's shard map digest when the last fetch began. A different digest ends the backoff."""
        self.fetches = 0
        """The number of fetches so far."""

    @property
    def cached(self) -> ShardTable | None:
        """The last table, or None before the first fetch."""
        return self._table

    async def table(self, timeout_s: float) -> ShardTable:
        """Return the cached table, fetching it on first use. Raises the same errors as `refresh`."""
        check_not_forked()
        return self._table if self._table is not None else await self.refresh(timeout_s)

    async def poll(self, timeout_s: float) -> ShardTable:
        """Like `refresh`, for callers that are only waiting and have no evidence that the table is stale."""
        if self._table is not None:
            digest = self._digests.announced(SHARD_MAP)
            self._digest = digest if self._table.generation >= int.from_bytes(digest) else b""
            if not self.is_due():
                return self._table
        return await self.refresh(timeout_s)

    async def poll_workers(self, timeout_s: float) -> set[str]:
        """Return the addresses of the workers that have replicas. Raises the same errors as `poll`.

        While shards move, the map changes many times a second. If every instance followed it, the masters would send
        it to each of them once a second, just when they are busiest.
        """
        digest = self._digests.announced(SHARD_WORKERS)
        if self._table is None or not digest:
            table = await self.poll(timeout_s)
            return table.worker_addresses()
        table = self._table
        confirmed_until_s = self._digests.next_poll_s(SHARD_WORKERS, digest, self._fetched_at_s, interval_s=0)
        has_changed = table.generation < int.from_bytes(digest)
        if has_changed or asyncio.get_running_loop().time() >= confirmed_until_s:
            table = await self.refresh(timeout_s)
        return table.worker_addresses()

    async def wait_for_workers(self, interval_s: float) -> None:
        """After `poll_workers`, wait for at least `interval_s`, and then until it may return other addresses."""
        digest = self._digests.announced(SHARD_WORKERS)
        is_current = self._table is not None and self._table.generation >= int.from_bytes(digest)
        held_digest = digest if is_current else b""  # An empty one matches no announcement.
        never = asyncio.Event()
        await self._digests.wait_for_poll(SHARD_WORKERS, held_digest, interval_s, wanted=never)

    async def refresh(self, timeout_s: float) -> ShardTable:
        """Fetch a new table, or wait for the fetch in progress. While backing off, return the cached table.

        Raises:
            DefiniteError: The fetch failed or timed out. A caller that has already sent a change must not pass this on.
            IndefiniteError: The client was closed.
        """
        fetch = self.start_fetch()
        try:
            async with asyncio.timeout(max(timeout_s, 0.001)):
                await shield(fetch)
        except TimeoutError:
            masters = ", ".join(self._masters.addresses)
            if not self._masters.is_connected:
                raise Unreachable(f"no master is reachable; tried {masters}") from None
            raise Expired(f"timed out after {timeout_s:g} s fetching the shard map from {masters}") from None
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if not fetch.cancelled() or (task is not None and task.cancelling()):
                raise
            raise IndefiniteError("the client was closed") from None
        assert self._table is not None
        return self._table

    async def _fetch(self) -> None:
        digest = self._digests.announced(SHARD_MAP)
        is_backing_off = asyncio.get_running_loop().time() < self._backoff_until_s and digest == self._digest_at_fetch
        if self._table is None or not is_backing_off:
            self._digest_at_fetch = digest
            await super()._fetch()

    async def _update(self) -> None:
        try:
            table, _ = await read_or_stale(self._masters, self._read, is_first=self._table is None)
        finally:
            self._update_backoff(asyncio.get_running_loop().time())
        if self._table is None or table.generation >= self._table.generation:
            self._table = table
            self._pause_s = FETCH_PAUSE_S + len(table) / SHARDS_PER_PAUSE_S

    def _update_backoff(self, now_s: float) -> None:
        self._slow_fetches = self._slow_fetches + 1 if now_s - self._fetched_at_s > SLOW_FETCH_S else 0
        if self._slow_fetches > 1:
            delay_s = backoff_s(self._slow_fetches - 1, SLOW_FETCH_S, BACKOFF_S_MAX)
            self._backoff_until_s = now_s + delay_s * random.uniform(0.5, 1.0)

    async def _read(self, consistency: Consistency, timeout_s: float) -> ShardTable:
        self.fetches += 1
        request = cluster_pb2.ListShardsRequest(consistency=consistency, with_addresses=True)
        shards = await self._masters.call(lambda link: link.cluster.ListShards, request, timeout_s)
        if shards.masters and (self._table is None or shards.generation >= self._table.generation):
            self._masters.learn(shards.masters)
        return ShardTable(shards.shards, shards.addresses, shards.generation)
