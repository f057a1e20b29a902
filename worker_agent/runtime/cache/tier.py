"""A lower cache tier: a store behind a circuit breaker and a write-behind queue."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from functools import cached_property

from coordinator.common.model.clock import Clock
from coordinator.common.runtime.shielding import shield
from worker_agent.common.cache.stores import CacheStore
from worker_agent.runtime.cache.encryption import PREFIX_CHARS, Cipher

TIMEOUT_S = 2.0
PROBE_INTERVAL_S = 0.5
QUEUED_WRITES_MAX = 128
_EXPIRY_BYTES = 8


_log = logging.getLogger(__name__)


class Tier:
    """Never raises. After a failure the store is skipped until a background probe succeeds."""

    def __init__(self, name: str, store: CacheStore, ttl_s: float) -> None:
        self.name = name
        self.ttl_s = ttl_s
        self._store = store
        self._queued: deque[Callable[[], Awaitable[object]]] = deque()
        self._writer: asyncio.Task[None] | None = None
        self._probe: asyncio.Task[None] | None = None

    @property
    def is_up(self) -> bool:
        """Whether the store is in use."""
        return self._probe is None

    async def get(self, key: str) -> bytes | None:
        """Return a value, or None if it is missing or the store is down."""
        return await self._call(lambda: self._store.get(key))

    async def put(self, key: str, value: bytes, ttl_s: float, *, behind: bool = False) -> None:
        """Store a value. With `behind`, return at once unless the queue is full."""
        await self._write(lambda: self._store.put(key, value, ttl_s), behind)

    async def delete(self, key: str, *, behind: bool) -> None:
        """Delete a value. See `put`."""
        await self._write(lambda: self._store.delete(key), behind)

    async def lock(self, key: str, ttl_s: float, value: bytes = b"") -> bool | None:
        """Create a key unless it exists. Return whether it was created, or None if the store is down."""
        return await self._call(lambda: self._store.put(key, value, ttl_s, if_absent=True))

    async def close(self) -> None:
        """Finish the queued writes and disconnect."""
        if self._writer:
            await self._writer
        probe = self._probe
        if probe:
            probe.cancel()
            await asyncio.wait([probe])
        with contextlib.suppress(Exception):
            await asyncio.wait_for(self._store.close(), TIMEOUT_S)

    async def _write(self, operation: Callable[[], Awaitable[object]], behind: bool) -> None:
        if not behind and not self._writer:
            await self._call(operation)
            return
        # Writes stay in order, so that a load's lock is released only after its value is stored.
        self._queued.append(operation)
        self._writer = self._writer or asyncio.create_task(self._drain(), context=contextvars.Context())
        if not behind or len(self._queued) >= QUEUED_WRITES_MAX:
            await shield(self._writer)

    async def _drain(self) -> None:
        while self._queued:
            await self._call(self._queued.popleft())
        self._writer = None

    async def _call[T](self, operation: Callable[[], Awaitable[T]]) -> T | None:
        if not self.is_up:
            return None
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await operation()
        except Exception as error:
            # A new context sends the warning to the worker's log instead of the current task's.
            self._probe = self._probe or asyncio.create_task(self._recover(error), context=contextvars.Context())
            return None

    async def _recover(self, error: Exception) -> None:
        # libpq quotes a URL that it cannot parse, which could reveal the password.
        detail = "" if type(error).__name__ == "ProgrammingError" else " ".join(str(error).split())
        _log.warning("skipping cache tier %s until it recovers: %s %s", self.name, type(error).__name__, detail)
        while self._probe:
            await asyncio.sleep(PROBE_INTERVAL_S)
            with contextlib.suppress(Exception):
                async with asyncio.timeout(TIMEOUT_S):
                    await self._store.put("probe", b"", 1)
                self._probe = None
        _log.info("cache tier %s has recovered", self.name)


class UserTier:
    """One user's part of a server's `Tier`. Without the user's key, its entries can only be counted or deleted."""

    def __init__(self, tier: Tier, user_key: str, clock: Clock) -> None:
        self.name = tier.name
        self.ttl_s = tier.ttl_s
        self._tier = tier
        self._user_key = user_key
        self._clock = clock

    async def get(self, key: str) -> bytes | None:
        """Return a value, unless it is forged or the server has kept it beyond its expiry."""
        data = self._cipher.decrypt(key, await self._tier.get(self._name(key)))
        if not data:
            return None
        expires_ms = int.from_bytes(data[:_EXPIRY_BYTES])
        return data[_EXPIRY_BYTES:] if expires_ms > self._clock.wall_ms() else None

    async def put(self, key: str, value: bytes, ttl_s: float, *, behind: bool = False) -> None:
        """See `Tier.put`."""
        await self._tier.put(self._name(key), self._encrypt(key, value, ttl_s), ttl_s, behind=behind)

    async def delete(self, key: str, *, behind: bool) -> None:
        """See `Tier.delete`."""
        await self._tier.delete(self._name(key), behind=behind)

    async def lock(self, key: str, ttl_s: float) -> bool | None:
        """See `Tier.lock`. A forged lock counts as an outage, so that it cannot block the user's loads."""
        is_held = await self._tier.lock(self._name(key), ttl_s, self._encrypt(key, b"", ttl_s))
        return None if is_held is False and await self.get(key) is None else is_held

    @cached_property
    def _cipher(self) -> Cipher:
        return Cipher(self._user_key)

    def _name(self, key: str) -> str:
        return key[:PREFIX_CHARS] + self._cipher.hash(key)  # An erasure finds the prefix without the key.

    def _encrypt(self, key: str, value: bytes, ttl_s: float) -> bytes:
        expires_ms = self._clock.wall_ms() + round(1000 * ttl_s)
        return self._cipher.encrypt(key, expires_ms.to_bytes(_EXPIRY_BYTES) + value)
