"""The tiered cache on a real disk, Redis and PostgreSQL. Each TieredCache stands for one handler process."""

import asyncio
import contextlib
import secrets
import sqlite3
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest
from filelock import FileLock

from coordinator.common.config.sdk import CacheSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.clock import ManualClock
from tests.support.faults.freezing import freeze
from tests.support.raft.cluster import until
from tests.support.servers.brokers import RedisServer
from tests.support.servers.postgres import PostgresServer
from worker_agent.base import metrics
from worker_agent.common.cache.private import erase_entries, key_prefix
from worker_agent.common.cache.stores import DiskStore
from worker_agent.common.protocol.settings import CacheTuning, SdkSettings
from worker_agent.runtime.cache.tiered import STALE_S_MAX, TieredCache

DAY_S = 86_400


class Fleet:
    """Creates caches that share key versions, a clock and a disk."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.clock = ManualClock()
        self.settings = CacheSettings()
        self.tuning = CacheTuning()
        self.is_available = True
        self.caches: list[TieredCache] = []
        self._versions: dict[str, int] = {}

    def process(self, **options: Any) -> TieredCache:
        config = ClusterConfig(cache=replace(self.settings, **options))
        settings = SdkSettings.from_config(config, self.directory)
        self.caches.append(TieredCache(settings, self.clock))
        return self.caches[-1]

    async def cache_version(self, key: str) -> tuple[int | None, CacheTuning]:
        version = self._versions.setdefault(key, secrets.randbits(64))
        await asyncio.sleep(0)
        return version if self.is_available else None, self.tuning

    async def cache_invalidate(self, key: str) -> tuple[int, CacheTuning]:
        self._versions[key] = secrets.randbits(64)
        return self._versions[key], self.tuning

    async def find(self, cache: TieredCache, key: str = "key") -> tuple[str, int] | None:
        """Return a value and the level of the tier that served it, according to the metrics."""
        metrics.drain()
        text = await cache.get(self, key)
        percent = {name: total for _, name, total, _ in metrics.drain()}
        assert percent["cache_hit_percent"] == 100 * (text is not None)
        return None if text is None else (text, next(n for n in (1, 2, 3) if percent.get(f"cache_l{n}_hit_percent")))


class Loader:
    """Counts its calls, and returns once it is released."""

    def __init__(self, text: str, is_released: bool = True) -> None:
        self.text = text
        self.calls = 0
        self.released = asyncio.Event()
        if is_released:
            self.released.set()

    async def __call__(self) -> str:
        self.calls += 1
        await self.released.wait()
        if self.text == "error":
            raise LookupError
        return self.text


@pytest.fixture
async def fleet(tmp_path: Path) -> AsyncIterator[Fleet]:
    yield (fleet := Fleet(tmp_path))
    for cache in fleet.caches:
        await cache.close()


@pytest.fixture(params=["disk", *(pytest.param(name, marks=pytest.mark.full) for name in ("redis", "postgres"))])
def level(request: pytest.FixtureRequest, fleet: Fleet) -> int:
    """Put each store directly below the memory tier, and return its level."""
    if request.param != "disk":
        fleet.settings = CacheSettings(**{f"{request.param}_url": request.getfixturevalue(request.param).url})
    return 2 if request.param == "redis" else 3


async def test_falsy_values_hit_in_every_tier(fleet: Fleet, level: int) -> None:
    """A second process finds each value in the lower tier, and then in its memory."""
    writer, reader = fleet.process(), fleet.process()
    for text in ("0", "false", '""', "[]", "null"):
        await writer.set(fleet, text, text, DAY_S)
        assert [await fleet.find(reader, text) for _ in range(2)] == [(text, level), (text, 1)]


async def test_erasing_a_user_deletes_only_that_users_entries(fleet: Fleet, level: int) -> None:
    """The versions stay the same here, so a miss shows that the entry is gone."""
    cache, settings = fleet.process(), SdkSettings.from_config(ClusterConfig(cache=fleet.settings), fleet.directory)
    keys = [key_prefix(settings, user) + digit * 32 for user in ("ann", "bob") for digit in "0f"]
    for key in keys:
        await cache.set(fleet, key, "1", DAY_S)
    await erase_entries(settings, "ann")
    cache.forget(key_prefix(settings, "ann"))
    assert [await cache.get(fleet, key) for key in keys] == [None, None, "1", "1"]
    assert await fleet.find(fleet.process(), keys[-1]) == ("1", level)


@pytest.mark.parametrize("write_behind", [False, True])
async def test_stampede(fleet: Fleet, level: int, write_behind: bool) -> None:
    """Three hundred callers in three processes cause one load."""
    fleet.tuning, load = CacheTuning(write_behind=write_behind), Loader("1", is_released=False)
    caches = [fleet.process() for _ in range(3)]
    readers = asyncio.gather(*(cache.get_or_load(fleet, "key", load, DAY_S) for cache in caches * 100))
    await until(lambda: load.calls)
    load.released.set()
    assert (set(await readers), load.calls) == ({"1"}, 1)


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_waiter_takes_over_a_failed_load(fleet: Fleet, is_cancelled: bool) -> None:
    """One caller's error or cancellation does not reach the others."""
    cache, failing, working = fleet.process(), Loader("error", is_released=False), Loader("1")
    first = asyncio.create_task(cache.get_or_load(fleet, "key", failing, DAY_S))
    others = asyncio.gather(*(cache.get_or_load(fleet, "key", working, DAY_S) for _ in range(5)))
    await until(lambda: failing.calls)
    if is_cancelled:
        first.cancel()
    failing.released.set()
    assert (set(await others), working.calls) == ({"1"}, 1)
    assert first.cancelled() or isinstance(first.exception(), LookupError)


async def test_the_lease_of_a_dead_process_expires(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another process loads once the first one stops renewing its lease."""
    monkeypatch.setattr("worker_agent.runtime.cache.tiered.LOAD_LEASE_S", 0.2)
    dying, stuck = fleet.process(), Loader("error", is_released=False)
    loading = asyncio.create_task(dying.get_or_load(fleet, "key", stuck, DAY_S))
    await until(lambda: stuck.calls)
    await dying.close()
    assert await fleet.process().get_or_load(fleet, "key", Loader("1"), DAY_S) == "1"
    loading.cancel()
    await asyncio.wait([loading])


@pytest.mark.parametrize("is_reloaded", [False, True])
async def test_invalidation_during_a_load(fleet: Fleet, level: int, is_reloaded: bool) -> None:
    """The slow result is not stored, and a later reader does not wait for it."""
    cache, other, slow = fleet.process(), fleet.process(), Loader("old", is_released=False)
    loading = asyncio.create_task(cache.get_or_load(fleet, "key", slow, DAY_S))
    await until(lambda: slow.calls)
    await other.delete(fleet, "key")
    if is_reloaded:
        assert await cache.get_or_load(fleet, "key", Loader("new"), DAY_S) == "new"
    slow.released.set()
    assert await loading == "old"
    assert {await each.get(fleet, "key") for each in (cache, other)} == {"new" if is_reloaded else None}


async def test_staleness_bound(fleet: Fleet, level: int) -> None:
    """A change is visible at once in its own process, and after the bound in others."""
    writer, reader = fleet.process(), fleet.process()
    await writer.set(fleet, "key", "old", DAY_S)
    assert {await each.get(fleet, "key") for each in (writer, reader) * 2} == {"old"}
    await writer.set(fleet, "key", "new", DAY_S)
    assert await fleet.find(writer) == ("new", 1)
    fleet.clock.advance(STALE_S_MAX)
    assert await fleet.find(reader) == ("new", level)


async def test_promotion_keeps_the_expiry(fleet: Fleet, level: int) -> None:
    """An entry with 20 of its 300 seconds left lives in memory for 20 seconds."""
    await fleet.process().set(fleet, "key", "1", 300)
    reader = fleet.process()
    for seconds, expected in ((280, ("1", level)), (19.9, ("1", 1)), (0.1, None)):
        fleet.clock.advance(seconds)
        assert await fleet.find(reader) == expected


@pytest.mark.full
async def test_three_tiers_with_default_lifetimes(fleet: Fleet, redis: RedisServer, postgres: PostgresServer) -> None:
    """Entries live for 60 s, 300 s and a day, and are promoted through all tiers."""
    cache = fleet.process(redis_url=redis.url, postgres_url=postgres.url)
    await cache.set(fleet, "key", "1", 2 * DAY_S)
    for seconds, expected in ((59, 1), (1, 2), (220, 2), (19, 1), (1, 3), (60, 2), (DAY_S - 361, 3)):
        fleet.clock.advance(seconds)
        assert await fleet.find(cache) == ("1", expected)
    fleet.clock.advance(1)
    assert await fleet.find(cache) is None


async def test_unavailable_versions(fleet: Fleet) -> None:
    """A process that cannot check versions serves nothing, but still loads."""
    cache = fleet.process()
    await cache.set(fleet, "key", "old", DAY_S)
    fleet.is_available = False
    assert await cache.get_or_load(fleet, "key", Loader("new"), DAY_S) == "new"
    assert await fleet.find(cache) is None


@pytest.mark.full
@pytest.mark.parametrize("name", ["redis", "postgres"])
@pytest.mark.parametrize("fault", ["stopped", "frozen"])
async def test_outage(
    fleet: Fleet, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture, name: str, fault: str
) -> None:
    """A failed tier is skipped. When it returns with its old data, it serves only what was not invalidated."""
    caplog.set_level("INFO")
    server = request.getfixturevalue(name)
    fleet.settings = CacheSettings(**{f"{name}_url": server.url})
    cache = fleet.process()
    for key in ("kept", "deleted", "changed"):
        await cache.set(fleet, key, "old", DAY_S)
    with contextlib.ExitStack() as outage:
        if fault == "stopped":
            server.stop()
            outage.callback(server.start)
        else:
            for process in (parent := psutil.Process(server.process_id), *parent.children()):
                freeze(process.pid)
                outage.callback(process.resume)
        assert await cache.get_or_load(fleet, "loaded", Loader("1"), DAY_S) == "1"
        await cache.delete(fleet, "deleted")
        await cache.set(fleet, "changed", "new", DAY_S)
    await until(lambda: f"{name} has recovered" in caplog.text)
    fleet.clock.advance(60)
    for reader in (cache, fleet.process()):
        assert await fleet.find(reader, "kept") == ("old", 2 if name == "redis" else 3)
        assert await reader.get(fleet, "deleted") is None
        assert await reader.get(fleet, "changed") != "old"
    assert "hunter2" not in caplog.text


@pytest.mark.full
async def test_compression(fleet: Fleet, redis: RedisServer) -> None:
    """The switch shrinks what Redis receives, and processes without it can read that. Corrupt data is a miss."""
    fleet.settings, fleet.tuning, text = CacheSettings(redis_url=redis.url), CacheTuning(compress=True), "1" * 10_000
    await fleet.process().set(fleet, "key", text, DAY_S)
    assert redis.call("STRLEN", "fleet_cache:key") < 1_000
    fleet.tuning = CacheTuning()
    assert await fleet.find(fleet.process()) == (text, 2)
    redis.call("SETRANGE", "fleet_cache:key", 30, "junk")
    assert await fleet.find(fleet.process()) == (text, 3)


async def test_memory_factor(fleet: Fleet) -> None:
    """The memory tier grows and shrinks at run time."""
    cache = fleet.process(memory_entries_max=2)
    for factor, expected in ((1, 3), (2, 1), (1, 3)):
        fleet.tuning = CacheTuning(memory_factor=factor)
        for key in "abcd":
            await cache.set(fleet, key, "1", DAY_S)
        assert await fleet.find(cache, "a") == ("1", expected)


async def test_write_behind(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    """A write returns while the disk is busy, hides the old value at once, and is flushed on close."""
    cache, reader = fleet.process(), fleet.process()
    await reader.set(fleet, "key", "old", DAY_S)
    fleet.tuning = CacheTuning(write_behind=True)
    with contextlib.closing(sqlite3.connect(fleet.directory / "cache/entries.db")) as blocker:
        blocker.execute("BEGIN IMMEDIATE")
        await cache.set(fleet, "key", "new", DAY_S)
        assert await fleet.find(reader) is None
    await cache.close()
    assert await fleet.find(reader) == ("new", 3)
    assert "skipping" not in caplog.text


async def test_disk_is_bounded_and_survives_corruption(tmp_path: Path) -> None:
    """A corrupt file is replaced, and the oldest entries make room."""
    path = tmp_path / "entries.db"
    path.write_bytes(b"junk" * 1_000)
    store = DiskStore(path, bytes_max=1 << 20)
    with pytest.raises(sqlite3.DatabaseError):
        await store.get("key")
    for number in range(50):
        await store.put(str(number), bytes(100_000), DAY_S)
    assert [await store.get("0"), await store.get("45")] == [None, bytes(100_000)]
    await store.close()
    assert path.stat().st_size < 1.2 * (1 << 20)


async def test_only_reads_of_the_disk_overlap_another_writer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A write during another process's checkpoint can be lost in SQLite before 3.51.3."""
    monkeypatch.setattr("worker_agent.common.cache.stores.LOCK_TIMEOUT_S", 0.01)
    store = DiskStore(tmp_path / "entries.db", bytes_max=1 << 20)
    await store.put("key", b"value", DAY_S)
    with FileLock(tmp_path / "entries.db.lock"):
        assert await store.get("key") == b"value"
        with pytest.raises(TimeoutError):
            await store.delete("key")
    await store.delete("key")
    assert await store.get("key") is None
    await store.close()


@pytest.mark.full
async def test_another_key_may_not_read_forge_or_block_private_entries(fleet: Fleet, redis: RedisServer) -> None:
    """The intruder has the server's URL and the key of another user."""
    fleet.settings, key = CacheSettings(redis_url=redis.url), "user-" + "0" * 64
    await fleet.process().encrypted("ann").set(fleet, key, '"mail"', DAY_S)
    (fleet.directory / "cache").rename(fleet.directory / "other")
    (name,) = redis.call("KEYS", "fleet_cache:user-*")
    assert await fleet.find(fleet.process().encrypted("ann"), key) == ('"mail"', 2)
    assert await fleet.find(fleet.process().encrypted("eve"), key) is None
    assert await fleet.find(fleet.process(), key) is None
    redis.call("SET", name, "forged")
    cache, loader = fleet.process().encrypted("ann"), Loader("1", is_released=False)
    loading = asyncio.create_task(cache.get_or_load(fleet, key, loader, DAY_S))
    await until(lambda: loader.calls == 1)
    loading.cancel()
    names = redis.call("KEYS", "fleet_cache:user-*")
    await asyncio.wait([loading])
    for name in names:  # One of them is the lease.
        redis.call("SET", name, "forged")
    assert await fleet.process().encrypted("ann").get_or_load(fleet, key, Loader("2"), DAY_S) == "2"
