"""The cache as a handler sees it."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Awaitable, Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.keys import check_key
from coordinator.common.model.options import DAY_S
from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX
from worker_agent.common.cache.private import key_prefix
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.runtime.blocking import BlockingView, blocking
from worker_agent.runtime.cache.tiered import TieredCache, Versions
from worker_agent.runtime.unawaited import must_be_awaited
from worker_agent.runtime.values.payloads import ANY_TYPE

TTL_S_MAX = 366 * DAY_S
_SHARED = ""
_NO_USER = None
"""The scopes of keys that belong to no user. Any other scope is a user's name."""

_enclosing_loads: ContextVar[Iterable[str]] = ContextVar("cache loads", default=())
"""The hashed keys whose loaders led to the current call."""


@must_be_awaited("ctx.cache")
@dataclass(frozen=True, repr=False)
class Cache:
    """Values for the later tasks of the same user. Changes apply at once, even if the task later fails.

    Tasks without a user have one cache among them. For values that every user may see, use `shared`.

    A value keeps its types, like the result of a step. One whose class a deployment has removed counts as a miss.
    """

    _tiers: TieredCache
    _versions: Versions
    _settings: SdkSettings
    _user: str
    _user_key: str
    _run_loader: Callable[[str, Callable[[], Any]], Awaitable[Any]]
    _admit: Callable[[str], str]
    """See `Replay.admit`."""
    _is_shared: bool = False
    _loader_scope: str = ""
    """Goes into the name of a loader. Journals have that name, so it does not follow from where the value is kept."""

    @property
    def shared(self) -> Cache:
        """The cache that the tasks of all users, and those without one, read and change.

        Examples:
            ```python
            weather = await ctx.cache.shared.get_or_load(f"weather/{city}", lambda: fetch_weather(city), ttl_s=600)
            ```
        """
        return replace(self, _is_shared=True, _loader_scope="")

    @property
    def private(self) -> Cache:
        """The same entries as `ctx.cache`, but a task without a user gets InvalidRequest."""
        if not self._user:
            raise InvalidRequest("ctx.cache.private needs a user; submit the task with one")
        return replace(self, _is_shared=False, _loader_scope=self._user)

    async def get(self, key: str, default: Any = None) -> Any:
        """Return a copy of a value.

        Args:
            key: The key.
            default: What to return on a miss.
        """
        text = await self._store.get(self._versions, self._digest(key))
        if text is None:
            return default
        try:
            return ANY_TYPE.decode(self._admit(text))
        except ValueError:  # Another version of the app has stored it.
            return default

    async def get_or_load(self, key: str, loader: Callable[[], Any], ttl_s: float | None = None) -> Any:
        """Return a value. On a miss, call an async or plain `loader` and cache its result.

        Concurrent callers share one load. An exception reaches only the caller whose loader raised it.

        Args:
            key: The key.
            loader: A function without arguments.
            ttl_s: The value's lifetime in seconds. Default: `cache.persistent_ttl_s`.

        Raises:
            InvalidRequest: The result cannot be stored, or the loader asks for its own key.

        Examples:
            ```python
            inbox = await ctx.cache.get_or_load("inbox", lambda: fetch_inbox(ctx.user), ttl_s=60)
            ```
        """
        digest = self._digest(key)
        if digest in _enclosing_loads.get():
            raise InvalidRequest(f"the loader of cache key {key!r} would wait for itself; give each load its own key")

        loader_name = f"cache loader {self._hash(self._loader_scope, key)}"

        async def load() -> str:
            token = _enclosing_loads.set(enclosing := {*_enclosing_loads.get(), digest})
            try:
                return self._encode(key, await self._run_loader(loader_name, loader))
            finally:
                enclosing.clear()  # An asyncio task that the loader started keeps this context.
                _enclosing_loads.reset(token)

        text = await self._store.get_or_load(self._versions, digest, load, self._ttl_s(ttl_s))
        try:
            return ANY_TYPE.decode(self._admit(text))
        except ValueError:  # Another version of the app has stored it.
            text = await load()
            await self._store.set(self._versions, digest, text, self._ttl_s(ttl_s))
            return ANY_TYPE.decode(self._admit(text))

    async def set(self, key: str, value: Any, ttl_s: float | None = None) -> None:
        """Replace a value. Other processes stop serving the old one within a second.

        Args:
            key: The key.
            value: Anything that a step can return.
            ttl_s: The value's lifetime in seconds. Default: `cache.persistent_ttl_s`.

        Raises:
            CoordinatorError: The cluster did not confirm the invalidation, so the old value may still be served.
        """
        await self._store.set(self._versions, self._digest(key), self._encode(key, value), self._ttl_s(ttl_s))

    async def delete(self, key: str) -> None:
        """Invalidate a value, including one that is being loaded. See `set` for the delay and errors.

        Args:
            key: The key.
        """
        await self._store.delete(self._versions, self._digest(key))

    @cached_property
    def _store(self) -> TieredCache:
        if self._is_shared or not self._user:
            return self._tiers
        return self._tiers.encrypted(self._user_key)

    def _digest(self, key: str) -> str:
        check_key(key, "cache key")
        if self._is_shared:
            return self._hash(_SHARED, key)
        return self._hash(self._user or _NO_USER, key)

    def _hash(self, scope: str | None, key: str) -> str:
        name = json.dumps([self._settings.cluster_name, scope, key])
        prefix = key_prefix(self._settings, scope) if scope else ""
        return prefix + hashlib.blake2b(name.encode(), digest_size=16).hexdigest()

    def _encode(self, key: str, value: Any) -> str:
        text, _ = ANY_TYPE.store(value, f"the value of cache key {key!r}", ROW_INLINE_BYTES_MAX)
        return text

    def _ttl_s(self, ttl_s: float | None) -> float:
        if ttl_s is None:
            return self._settings.cache.persistent_ttl_s
        if not isinstance(ttl_s, int | float) or not 0 < ttl_s <= TTL_S_MAX:
            raise InvalidRequest(f"ttl_s must be a number above 0 and at most {TTL_S_MAX}, got {ttl_s!r}")
        return ttl_s


class BlockingCache(BlockingView[Cache]):
    """The blocking form of `Cache`."""

    @property
    def shared(self) -> BlockingCache:
        """See `Cache.shared`."""
        return BlockingCache(self._target.shared, self._loop)

    @property
    def private(self) -> BlockingCache:
        """See `Cache.private`."""
        return BlockingCache(self._target.private, self._loop)

    get = blocking(Cache.get)
    get_or_load = blocking(Cache.get_or_load)
    set = blocking(Cache.set)
    delete = blocking(Cache.delete)
