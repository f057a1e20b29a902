"""The storage behind the lower cache tiers. Stores hold expiring bytes and know nothing about invalidation."""

from __future__ import annotations

import asyncio
import contextlib
import math
import queue
import sqlite3
import time
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Protocol, cast

from coordinator.common.model.extras import requires_extra

CONNECTIONS_MAX = 4
"""Connections from one handler process to one server."""
LOCK_TIMEOUT_S = 5.0
"""How long a write to the disk waits for other processes. Python's default for SQLite's own lock is the same."""
LOCK_POLL_S = 0.002
SWEEP_EVERY = 100
"""A SQL store deletes expired rows once in this many writes."""


class CacheStore(Protocol):
    """A key-value store with expiry. Any method may raise or hang while the store is down."""

    async def get(self, key: str) -> bytes | None:
        """Return a key's unexpired value."""

    async def put(self, key: str, value: bytes, ttl_s: float, *, if_absent: bool = False) -> bool:
        """Store a value, and return whether it was stored."""

    async def delete(self, key: str) -> None:
        """Delete a key if it exists."""

    async def delete_prefix(self, prefix: str) -> None:
        """Delete the keys that continue a prefix with a hexadecimal digit."""

    async def close(self) -> None:
        """Close the connections."""


class RedisStore:
    """One Redis string per key."""

    def __init__(self, url: str) -> None:
        with requires_extra("redis", "cache.redis_url"):
            from redis.asyncio import BlockingConnectionPool, Redis
        self._redis = Redis.from_pool(BlockingConnectionPool.from_url(url, max_connections=CONNECTIONS_MAX))

    async def get(self, key: str) -> bytes | None:
        return cast(bytes | None, await self._redis.get(f"fleet_cache:{key}"))

    async def put(self, key: str, value: bytes, ttl_s: float, *, if_absent: bool = False) -> bool:
        return bool(await self._redis.set(f"fleet_cache:{key}", value, px=math.ceil(1000 * ttl_s), nx=if_absent))

    async def delete(self, key: str) -> None:
        await self._redis.delete(f"fleet_cache:{key}")

    async def delete_prefix(self, prefix: str) -> None:
        async for key in self._redis.scan_iter(f"fleet_cache:{prefix}*", count=1000):
            await self._redis.unlink(key)

    async def close(self) -> None:
        await self._redis.aclose()


_SCHEMA = """
CREATE TABLE IF NOT EXISTS fleet_cache (key TEXT PRIMARY KEY, expires_s FLOAT NOT NULL, value BYTEA NOT NULL);
CREATE INDEX IF NOT EXISTS fleet_cache_expiry ON fleet_cache (expires_s);
"""
_PUT = """
INSERT INTO fleet_cache VALUES (?, ?, ?) ON CONFLICT (key)
DO UPDATE SET expires_s = excluded.expires_s, value = excluded.value WHERE fleet_cache.expires_s <= ?
"""
_EVICT = """
DELETE FROM fleet_cache WHERE key IN (SELECT key FROM fleet_cache WHERE expires_s <= ? ORDER BY expires_s LIMIT ?)
"""


class _SqlStore(ABC):
    """One row per key. Statements run in threads: SQLite has no async API, and psycopg's does not work on Windows."""

    def __init__(self, connections_max: int) -> None:
        self._threads = ThreadPoolExecutor(connections_max, "cache")
        self._idle: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._writes = 0
        self._is_closed = False

    async def get(self, key: str) -> bytes | None:
        row = await self._run("SELECT value FROM fleet_cache WHERE key = ? AND expires_s > ?", key, time.time())
        return row[0] if row else None

    async def put(self, key: str, value: bytes, ttl_s: float, *, if_absent: bool = False) -> bool:
        now_s = time.time()
        self._writes += 1
        if self._writes % SWEEP_EVERY == 1:
            await self._run(_EVICT, now_s, 2 * SWEEP_EVERY)
        return bool(await self._run(_PUT, key, now_s + ttl_s, value, now_s if if_absent else math.inf))

    async def delete(self, key: str) -> None:
        await self._run("DELETE FROM fleet_cache WHERE key = ?", key)

    async def delete_prefix(self, prefix: str) -> None:
        # A range uses the index. Some collations put other keys into it, which LIKE leaves out.
        statement = "DELETE FROM fleet_cache WHERE key > ? AND key < ? AND key LIKE ?"
        await self._run(statement, prefix, f"{prefix}g", f"{prefix}%")

    async def close(self) -> None:
        self._is_closed = True
        self._threads.shutdown(wait=False, cancel_futures=True)
        self._disconnect()

    @abstractmethod
    def _connect(self) -> Any:
        """Return a connection in autocommit mode."""

    @abstractmethod
    def _prepare(self, connection: Any) -> None:
        """Configure a new connection, and create the table if necessary."""

    @abstractmethod
    def _execute(self, connection: Any, statement: str, parameters: tuple[object, ...]) -> Any:
        """Run a statement with ? placeholders and return its cursor."""

    async def _run(self, statement: str, *parameters: object) -> Any:
        """Return the first row of a query, or the number of rows that a write changed."""
        return await asyncio.wrap_future(self._threads.submit(self._run_blocking, statement, parameters))

    def _run_blocking(self, statement: str, parameters: tuple[object, ...]) -> Any:
        try:
            connection = self._idle.get_nowait()
            is_new = False
        except queue.Empty:
            connection = self._connect()
            is_new = True
        try:
            if is_new:
                self._prepare(connection)
            cursor = self._execute(connection, statement, parameters)
            result = cursor.fetchone() if cursor.description else cursor.rowcount
        except Exception:
            connection.close()
            self._disconnect()  # After a server restart, the idle connections are broken too.
            raise
        self._idle.put(connection)
        if self._is_closed:
            self._disconnect()
        return result

    def _disconnect(self) -> None:
        with contextlib.suppress(queue.Empty):
            while True:
                self._idle.get_nowait().close()


class PostgresStore(_SqlStore):
    """The table fleet_cache in a PostgreSQL database."""

    def __init__(self, url: str) -> None:
        with requires_extra("postgres", "cache.postgres_url"):
            import psycopg
        super().__init__(CONNECTIONS_MAX)
        self._open = psycopg.connect
        self._url = url

    def _connect(self) -> Any:
        # The TCP options free a thread whose server has vanished.
        return self._open(self._url, autocommit=True, connect_timeout=5, keepalives_idle=5, tcp_user_timeout=10_000)

    def _prepare(self, connection: Any) -> None:
        connection.execute("SET synchronous_commit = off")  # A lost write is only a miss.
        if connection.execute("SELECT to_regclass('fleet_cache')").fetchone()[0] is None:
            # Without the lock, concurrent CREATE TABLE IF NOT EXISTS statements can fail.
            connection.execute(f"SELECT pg_advisory_xact_lock(hashtext('fleet_cache')); {_SCHEMA}")

    def _execute(self, connection: Any, statement: str, parameters: tuple[object, ...]) -> Any:
        return connection.execute(statement.replace("?", "%s"), parameters, binary=True)


class DiskStore(_SqlStore):
    """A SQLite file that the handler processes of one worker share. A corrupt file is discarded.

    Every statement but a SELECT holds a file lock. SQLite's own locks let one process write while another checkpoints,
    which before 3.51.3 can lose a committed transaction (the WAL-reset bug).
    """

    def __init__(self, path: Path, bytes_max: int) -> None:
        super().__init__(1)
        self._path = path
        self._bytes_max = bytes_max

    async def delete_prefix(self, prefix: str) -> None:
        had_keys = await self._run("SELECT 1 FROM fleet_cache WHERE key > ? AND key < ?", prefix, f"{prefix}g")
        await super().delete_prefix(prefix)
        if had_keys:
            await self._run("VACUUM")  # secure_delete misses the stale copies of rows that have moved between pages.
        if (await self._run("PRAGMA wal_checkpoint(TRUNCATE)"))[0]:
            raise TimeoutError("another process keeps the write-ahead log in use")

    def _connect(self) -> Any:
        self._path.parent.mkdir(0o700, parents=True, exist_ok=True)
        return sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)

    def _prepare(self, connection: Any) -> None:
        # SQLite does not wait for its own lock when two processes enable WAL at once.
        with self._write_lock():
            connection.executescript(f"PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; {_SCHEMA}")
        connection.execute("PRAGMA secure_delete = ON")

    def _execute(self, connection: Any, statement: str, parameters: tuple[object, ...]) -> Any:
        if statement.startswith("SELECT"):
            return connection.execute(statement, parameters)
        with self._write_lock():
            if statement == _PUT:
                self._make_room(connection)
            return connection.execute(statement, parameters)

    def _write_lock(self) -> contextlib.AbstractContextManager[object]:
        from filelock import FileLock  # Slow to import, and most apps never get here.

        return FileLock(f"{self._path}.lock").acquire(timeout=LOCK_TIMEOUT_S, poll_interval=LOCK_POLL_S)

    def _make_room(self, connection: Any) -> None:
        def used_bytes() -> int:
            names = ("page_count", "freelist_count", "page_size")
            pages, free, page_bytes = (int(connection.execute(f"PRAGMA {name}").fetchone()[0]) for name in names)
            return (pages - free) * page_bytes

        while used_bytes() > self._bytes_max:
            if not connection.execute(
                "DELETE FROM fleet_cache WHERE rowid = (SELECT min(rowid) FROM fleet_cache)"
            ).rowcount:
                break

    def _run_blocking(self, statement: str, parameters: tuple[object, ...]) -> Any:
        try:
            return super()._run_blocking(statement, parameters)
        except sqlite3.DatabaseError as error:
            if error.sqlite_errorname.startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB")):
                for suffix in ("", "-wal", "-shm"):
                    Path(f"{self._path}{suffix}").unlink(missing_ok=True)
            raise
