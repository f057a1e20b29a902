"""The cache of one handler process.

Every key has a version in the cluster's replicated state. `set` and `delete` change the version before they touch a
tier. A loaded value carries the version that was read before its loader started.

Invariant: an entry is served only if it has the key's current version, as read during the call or, for an entry in
memory, at most STALE_S_MAX earlier. So a slow loader, a delayed write or a tier that missed an invalidation can cause a
miss, but cannot bring back an old value. While the version cannot be read, every lookup misses.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from copy import copy
from dataclasses import dataclass
from typing import Protocol

from cachetools import LRUCache

from coordinator.common.model.clock import Clock, SystemClock
from coordinator.common.runtime.backoff import Backoff
from coordinator.common.runtime.shielding import shield
from worker_agent.base.metrics import record
from worker_agent.common.cache.private import disk_path
from worker_agent.common.cache.stores import DiskStore, PostgresStore, RedisStore
from worker_agent.common.protocol.settings import CacheTuning, SdkSettings
from worker_agent.runtime.cache.entry import CachedValue
from worker_agent.runtime.cache.tier import Tier, UserTier

STALE_S_MAX = 1.0
LOAD_LEASE_S = 5.0
"""How long other processes wait for a load whose process has died."""
ENTRY_CHARS = 64 << 10
"""A value counts as one memory entry per this many characters, which bounds the tier's size in bytes."""
_LEVELS = {"memory": 1, "redis": 2, "postgres": 3, "disk": 3}


class Versions(Protocol):
    """Access to the versions of keys. Each reply also carries the worker's `CacheTuning`."""

    async def cache_version(self, key: str) -> tuple[int | None, CacheTuning]:
        """Return a key's version, or None if it is unavailable."""

    async def cache_invalidate(self, key: str) -> tuple[int, CacheTuning]:
        """Give a key a version that it never had, and return it. Raises CoordinatorError."""


@dataclass(slots=True)
class _MemoryEntry:
    entry: CachedValue
    trusted_until_s: float = -math.inf
    """A new entry is untrusted, because this process may have invalidated the key while the entry was on its way."""


def _weight(held: _MemoryEntry) -> int:
    return 1 + len(held.entry.text) // ENTRY_CHARS


@dataclass(slots=True)
class _Shared:
    """What a cache and its encrypted views replace at run time."""

    tuning: CacheTuning
    memory: LRUCache[str, _MemoryEntry]


class TieredCache:
    """Maps hashed keys to JSON text."""

    def __init__(self, settings: SdkSettings, clock: Clock | None = None) -> None:
        self._settings = options = settings.cache
        self._clock = clock or SystemClock()
        self._shared = _Shared(CacheTuning(), LRUCache(options.memory_entries_max, _weight))
        self._loads: dict[tuple[str, int | None], asyncio.Future[str | None]] = {}
        self._plain = [Tier("redis", RedisStore(options.redis_url), options.redis_ttl_s)] if options.redis_url else []
        if options.postgres_url:
            self._plain.append(Tier("postgres", PostgresStore(options.postgres_url), options.persistent_ttl_s))
        else:
            disk = DiskStore(disk_path(settings), options.disk_bytes_max)
            self._plain.append(Tier("disk", disk, options.persistent_ttl_s))
        self._tiers: Sequence[Tier | UserTier] = self._plain

    def encrypted(self, user_key: str) -> TieredCache:
        """Return a view for one user's private keys. Only this instance can read the disk tier."""
        view = copy(self)
        view._tiers = [tier if tier.name == "disk" else UserTier(tier, user_key, self._clock) for tier in self._plain]
        return view

    async def close(self) -> None:
        """Finish background writes and disconnect."""
        await asyncio.gather(*(tier.close() for tier in self._plain))

    async def get(self, versions: Versions, key: str) -> str | None:
        """Return a value from the highest tier that has it."""
        text, version = await self._read_memory(versions, key)
        if text is None:
            text = await self._read_tiers(key, version)
        if text is None:
            self._count("miss")
        return text

    async def get_or_load(self, versions: Versions, key: str, load: Callable[[], Awaitable[str]], ttl_s: float) -> str:
        """Return a cached value or load it. If a concurrent caller's load fails, one of its waiters takes over."""
        while True:
            text, version = await self._read_memory(versions, key)
            if text is not None:
                return text
            running = self._loads.get((key, version))
            if running is None:
                break
            text = await shield(running)  # None if that load has failed.
            if text is not None:
                self._count("memory")
                return text
        self._loads[key, version] = asyncio.get_running_loop().create_future()
        try:
            text = await self._load(versions, key, version, load, ttl_s)
            return text
        finally:
            self._loads.pop((key, version)).set_result(text)

    async def set(self, versions: Versions, key: str, text: str, ttl_s: float) -> None:
        """Invalidate a key everywhere and store its new value."""
        version = await self._invalidate(versions, key)
        await self._store(key, self._entry(text, version, ttl_s), self._tiers)

    async def delete(self, versions: Versions, key: str) -> None:
        """Invalidate a key everywhere and free its space."""
        await self._invalidate(versions, key)
        for tier in self._tiers:
            await tier.delete(key, behind=self._shared.tuning.write_behind)

    def forget(self, prefix: str) -> None:
        """Drop the keys with a prefix from memory."""
        for key in [key for key in self._shared.memory if key.startswith(prefix)]:
            del self._shared.memory[key]

    async def _read_memory(self, versions: Versions, key: str) -> tuple[str | None, int | None]:
        """Return the valid value in memory, if any, and the key's version."""
        held = self._shared.memory.get(key)
        now_s = self._clock.monotonic()
        if held and now_s < held.trusted_until_s and held.entry.expires_ms > self._clock.wall_ms():
            self._count("memory")
            return held.entry.text, held.entry.version
        version, tuning = await versions.cache_version(key)
        self._tune(tuning)
        current = self._shared.memory.get(key)
        if current is None or not self._is_valid(current.entry, version):
            return None, version
        if current is held:  # The version says nothing about an entry that arrived while it was being read.
            current.trusted_until_s = now_s + STALE_S_MAX
        self._count("memory")
        return current.entry.text, version

    async def _read_tiers(self, key: str, version: int | None) -> str | None:
        """Return a valid value from the lower tiers, and promote it to those above."""
        if version is None:
            return None
        for index, tier in enumerate(self._tiers):
            entry = CachedValue.unpack(await tier.get(key) or b"")
            if entry and self._is_valid(entry, version):
                await self._store(key, entry, self._tiers[:index])
                self._count(tier.name)
                return entry.text
        return None

    async def _load(
        self, versions: Versions, key: str, version: int | None, load: Callable[[], Awaitable[str]], ttl_s: float
    ) -> str:
        if version is None:
            self._count("miss")
            return await load()
        backoff = Backoff(0.01, 0.25)
        while True:
            text = await self._read_tiers(key, version)
            if text is not None:
                return text
            async with self._lease(f"{key}:loading:{version}") as may_load:
                if may_load:
                    # The previous holder may have stored the value since the last read.
                    text = await self._read_tiers(key, version)
                    if text is not None:
                        return text
                    self._count("miss")
                    text = await load()
                    current_version, _ = await versions.cache_version(key)
                    if current_version == version:  # Otherwise it would overwrite a newer entry.
                        await self._store(key, self._entry(text, version, ttl_s), self._tiers)
                    return text
            await asyncio.sleep(backoff.next_s())

    @asynccontextmanager
    async def _lease(self, name: str) -> AsyncIterator[bool]:
        """Hold a lease in the first working tier. Yield False if another process has it.

        The lease only saves work, so it needs no fencing, and a load goes ahead if all tiers are down.
        """
        for tier in self._tiers:
            is_held = await tier.lock(name, LOAD_LEASE_S)
            if is_held is not None:
                break
        if not is_held:
            are_all_down = is_held is None
            yield are_all_down
            return

        async def renew() -> None:
            while True:
                await asyncio.sleep(LOAD_LEASE_S / 3)
                await tier.put(name, b"", LOAD_LEASE_S)

        renewal = asyncio.create_task(renew())
        try:
            yield True
        finally:
            renewal.cancel()
            await tier.delete(name, behind=self._shared.tuning.write_behind)

    async def _invalidate(self, versions: Versions, key: str) -> int:
        try:
            version, tuning = await versions.cache_invalidate(key)
        finally:
            self._shared.memory.pop(key, None)
        self._tune(tuning)
        return version

    async def _store(self, key: str, entry: CachedValue, tiers: Sequence[Tier | UserTier]) -> None:
        now_ms = self._clock.wall_ms()
        self._remember(key, _MemoryEntry(entry.capped(now_ms, self._settings.memory_ttl_s)))
        for tier in tiers:
            capped = entry.capped(now_ms, tier.ttl_s)
            ttl_s = (capped.expires_ms - now_ms) / 1000
            if ttl_s > 0:
                data = capped.pack(self._shared.tuning.compress and tier.name != "disk")
                await tier.put(key, data, ttl_s, behind=self._shared.tuning.write_behind)

    def _remember(self, key: str, held: _MemoryEntry) -> None:
        if _weight(held) <= self._shared.memory.maxsize:
            self._shared.memory[key] = held

    def _entry(self, text: str, version: int, ttl_s: float) -> CachedValue:
        return CachedValue(text, version, self._clock.wall_ms() + round(1000 * ttl_s))

    def _is_valid(self, entry: CachedValue, version: int | None) -> bool:
        return entry.version == version and entry.expires_ms > self._clock.wall_ms()

    def _tune(self, tuning: CacheTuning) -> None:
        self._shared.tuning = tuning
        size = self._settings.memory_entries_max * max(1, self._shared.tuning.memory_factor)
        if size != self._shared.memory.maxsize:
            old = self._shared.memory
            self._shared.memory = LRUCache(size, _weight)
            while old:
                self._remember(*old.popitem())

    def _count(self, source: str) -> None:
        """Record a hit in the tier named `source`, and a miss in each tier above it."""
        record("cache_hit_percent", 100 * (source != "miss"))
        for name in ("memory", *(tier.name for tier in self._tiers)):
            record(f"cache_l{_LEVELS[name]}_hit_percent", 100 * (name == source))
            if name == source:
                break
