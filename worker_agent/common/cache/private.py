"""Find and delete one user's private cache entries. Their keys share a prefix in every tier."""

from __future__ import annotations

import asyncio
import hashlib
import json
from contextlib import suppress
from pathlib import Path

from coordinator.common.model.errors import BackendUnavailable, ConfigError
from worker_agent.common.cache.stores import CacheStore, DiskStore, PostgresStore, RedisStore
from worker_agent.common.protocol.settings import SdkSettings

PRIVATE = "user-"
ERASE_TIMEOUT_S = 50.0
"""Redis has to scan all its keys."""


def key_prefix(settings: SdkSettings, user: str) -> str:
    """Return the start of the keys of a user's private entries."""
    name = json.dumps([settings.cluster_name, user])
    return f"{PRIVATE}{hashlib.blake2b(name.encode(), digest_size=16).hexdigest()}"


def disk_path(settings: SdkSettings) -> Path:
    """Return the file of a worker's own tier."""
    return Path(settings.directory, "cache", "entries.db")


def _open_stores(settings: SdkSettings, is_disk_only: bool) -> dict[str, CacheStore]:
    options = settings.cache
    stores: dict[str, CacheStore] = {}
    for name, store, url in (
        ("redis", RedisStore, options.redis_url),
        ("postgres", PostgresStore, options.postgres_url),
    ):
        if url and not is_disk_only:
            with suppress(ConfigError):  # A worker without the library has not used the tier.
                stores[name] = store(url)
    if disk_path(settings).exists():
        stores["disk"] = DiskStore(disk_path(settings), options.disk_bytes_max)
    return stores


async def erase_entries(settings: SdkSettings, user: str, *, is_disk_only: bool = False) -> None:
    """Delete a user's entries from the lower tiers that this worker uses. Raises BackendUnavailable."""
    stores = await asyncio.to_thread(_open_stores, settings, is_disk_only)  # Imports are slow.
    problems = []

    async def erase(name: str, store: CacheStore) -> None:
        try:
            await asyncio.wait_for(store.delete_prefix(key_prefix(settings, user)), ERASE_TIMEOUT_S)
        except Exception as error:  # Its message may quote a password.
            problems.append(f"cache tier {name} failed with {type(error).__name__}")
        finally:
            with suppress(Exception):
                await store.close()

    await asyncio.gather(*(erase(*each) for each in stores.items()))
    if problems:
        raise BackendUnavailable(", and ".join(problems))
