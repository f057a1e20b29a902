"""Read a store's applied state on the event loop, concurrently with the writer thread.

Each call sees a consistent state, as do all calls inside one `transaction`. Rows are verified against their digests
before they are returned.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from worker_agent.cluster.storage.codec import (
    fingerprint_key,
    from_stored,
    request_digest,
    row_digest,
    size_digest,
    to_stored,
    user_hash,
)
from worker_agent.cluster.storage.database import connect_reader, execute_batched, read_meta, translate_errors
from worker_agent.cluster.storage.files import corruption_error, describe_row
from worker_agent.cluster.storage.interface import StateItem, UserSize
from worker_agent.cluster.storage.key_index import FROM_INDEX, IndexedKey, check_indexed

_GET = "SELECT version, value, digest FROM entries WHERE hash = ? AND user = ? AND key = ?"
# Read the pages that a write would change: the key's row or, for a new key, the end of the table.
_PROBE = (
    "WITH wanted(hash, user, key) AS (VALUES {})"
    " SELECT max(coalesce(version, (SELECT max(rowid) FROM entries))) FROM wanted"
    " LEFT JOIN entries ON entries.hash = wanted.hash AND entries.user = wanted.user AND entries.key = wanted.key"
)
_SCAN = (
    "SELECT key, version, value, digest FROM entries"
    " WHERE hash = ? AND user = ? AND key >= ? AND key < ? AND value IS NOT NULL ORDER BY key LIMIT ?"
)
_SCAN_BACK = _SCAN.replace("ORDER BY key", "ORDER BY key DESC")
_RANGE = "FROM entries WHERE hash = ? AND user = ? AND key >= ? AND key < ? AND length(value) IS NOT NULL"
_KEYS = f"SELECT key {_RANGE} ORDER BY key LIMIT ?"
_RANGE_SIZE = f"SELECT count(*), coalesce(sum(length(key) + length(value)), 0) {_RANGE}"
_SIZE = "SELECT keys, bytes, digest, proof FROM users WHERE hash = ? AND user = ?"
_USERS = "SELECT user, keys, bytes, digest, proof FROM users WHERE (hash, user) > (?, ?) ORDER BY hash, user LIMIT ?"
_DESCRIBE_ROWS = (
    "WITH wanted(number, hash, user, key) AS (VALUES {})"
    " SELECT number, length(value), keys, bytes, users.digest, proof FROM wanted"
    " LEFT JOIN users ON users.hash = wanted.hash AND users.user = wanted.user"
    " LEFT JOIN entries ON entries.hash = wanted.hash AND entries.user = wanted.user AND entries.key = wanted.key"
)
_SCAN_INDEX = f"SELECT key, user {FROM_INDEX} AND (key, user) > (?, ?) AND key < ? ORDER BY key, user LIMIT ?"
_SCAN_INDEX_BACK = (
    f"SELECT key, user {FROM_INDEX} AND (key, user) < (?, ?) AND key >= ? ORDER BY key DESC, user DESC LIMIT ?"
)
_REQUEST = "SELECT version, time_ms, digest FROM requests WHERE hash = ? AND user = ? AND request_id = ?"
_FINGERPRINT = (
    "SELECT request_id, time_ms, digest FROM requests"
    " WHERE hash = ? AND user = ? AND request_id BETWEEN ? AND ? AND version = ?"
)


class StoreReader:
    """The SQLite implementation of `Reader`. Not thread-safe. The store closes it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection = connect_reader(path)
        self.snapshots = 0
        """Number of readers from `snapshot` that are still open."""

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Make the enclosed reads see the state as of the first one. Reentrant."""
        if self._connection.in_transaction:
            yield
            return
        with translate_errors(self._path):
            self._connection.execute("BEGIN")
        try:
            yield
        except BaseException:
            with suppress(sqlite3.Error):  # After corruption this can fail too, which must not replace the first error.
                self._connection.execute("ROLLBACK")
            raise
        with translate_errors(self._path):
            self._connection.execute("COMMIT")

    @contextmanager
    def snapshot(self) -> Iterator[StoreReader]:
        """Open a separate reader that does not see later writes. The write-ahead log grows until it is closed."""
        with translate_errors(self._path):
            reader = StoreReader(self._path)
        self.snapshots += 1
        try:
            with closing(reader), reader.transaction():
                reader.applied()  # SQLite takes the snapshot at the first read.
                yield reader
        finally:
            self.snapshots -= 1

    @contextmanager
    def disconnected(self) -> Iterator[None]:
        """Close the connection for a block that replaces the file."""
        self.close()
        try:
            yield
        finally:
            self._connection = connect_reader(self._path)

    def keys(self, user: str, limit: int, prefix: str = "", from_key: str = "") -> list[str]:
        """Return a user's first `limit` keys with the given prefix from `from_key` on, without their values."""
        name, start = user.encode(), prefix.encode()
        where = (user_hash(name), name, max(start, from_key.encode()), start + b"\xff", limit)
        with translate_errors(self._path):
            return [key.decode() for (key,) in self._connection.execute(_KEYS, where)]

    def size_before(self, user: str, end_key: str) -> UserSize:
        """Return the count and size of a user's keys that sort before `end_key`."""
        name = user.encode()
        with translate_errors(self._path):
            where = (user_hash(name), name, b"", end_key.encode())
            return UserSize(*self._connection.execute(_RANGE_SIZE, where).fetchone())

    def get(self, user: str, keys: Sequence[str]) -> list[StateItem]:
        """Return the items for the keys that exist, in request order."""
        name = user.encode()
        stored_hash = user_hash(name)
        with translate_errors(self._path):
            if len(keys) == 1:
                return self._get(stored_hash, name, keys)
            with self.transaction():
                return self._get(stored_hash, name, keys)

    def _get(self, stored_hash: int, user: bytes, keys: Sequence[str]) -> list[StateItem]:
        items: list[StateItem] = []
        for key in keys:
            encoded = key.encode()
            row = self._connection.execute(_GET, (stored_hash, user, encoded)).fetchone()
            if row is not None:
                self._check(user, encoded, *row)
                if row[1] is not None:
                    items.append(StateItem(key, row[1], row[0]))
        return items

    def scan(self, user: str, from_key: str, prefix: str, limit: int, skipped: Collection[str] = ()) -> list[StateItem]:
        """Return up to `limit` items with the given prefix, from `from_key` on in byte order, except `skipped` keys."""
        start = prefix.encode()
        # 0xff never occurs in UTF-8, so prefix + 0xff sorts after every key with that prefix.
        return self._scan(_SCAN, user, (max(start, from_key.encode()), start + b"\xff"), limit, skipped)

    def scan_back(
        self, user: str, before_key: str, prefix: str, limit: int, skipped: Collection[str] = ()
    ) -> list[StateItem]:
        """Like `scan`, but return the items that precede `before_key`, the last one first."""
        start = prefix.encode()
        return self._scan(_SCAN_BACK, user, (start, min(before_key.encode(), start + b"\xff")), limit, skipped)

    def _scan(
        self, query: str, user: str, bounds: tuple[bytes, bytes], limit: int, skipped: Collection[str]
    ) -> list[StateItem]:
        name = user.encode()
        items: list[StateItem] = []
        with translate_errors(self._path):
            where = (user_hash(name), name, *bounds, limit + len(skipped))
            with closing(self._connection.execute(query, where)) as rows:
                for key, version, value, digest in rows:
                    if len(items) == limit:
                        break
                    if not skipped or str(key, "utf-8") not in skipped:
                        self._check(name, key, version, value, digest)
                        items.append(StateItem(key.decode(), value, version))
        return items

    def scan_index(
        self, prefix: str, limit: int, *, after: IndexedKey | None = None, is_reversed: bool = False
    ) -> list[IndexedKey]:
        """Return up to `limit` `(key, user)` pairs with a key prefix, across all users. See `Reader.scan_index`."""
        check_indexed(prefix)
        start = prefix.encode()
        end = start + b"\xff"
        cursor = (after.key.encode(), after.user.encode()) if after else None
        if is_reversed:
            query = _SCAN_INDEX_BACK
            bounds = (*min(cursor or (end, b""), (end, b"")), start)
        else:
            query = _SCAN_INDEX
            bounds = (*max(cursor or (start, b""), (start, b"")), end)
        with translate_errors(self._path):
            rows = self._connection.execute(query, (*bounds, limit)).fetchall()
            return [IndexedKey(str(key, "utf-8"), str(user, "utf-8")) for key, user in rows]

    def total_bytes(self) -> int:
        """Return the size of all users' keys and values."""
        with translate_errors(self._path):
            return read_meta(self._connection, self._path).bytes

    def describe_rows(
        self, wanted: Sequence[tuple[str, str]]
    ) -> tuple[dict[str, tuple[int, int]], dict[tuple[str, str], int]]:
        """Look up `(user, key)` pairs. Returns `(keys, bytes)` by user and the value's length by live row."""
        keys = [
            (number, user_hash(name := user.encode()), name, key.encode()) for number, (user, key) in enumerate(wanted)
        ]
        sizes, rows = {}, {}
        with translate_errors(self._path):
            for number, length, *size in execute_batched(self._connection, _DESCRIBE_ROWS, keys):
                if size[0] is not None and wanted[number][0] not in sizes:
                    self._check_size(keys[number][2], *size)
                    sizes[wanted[number][0]] = (size[0], size[1])
                if length is not None:
                    rows[wanted[number]] = length
        return sizes, rows

    def _check(self, user: bytes, key: bytes, version: int, value: bytes | None, digest: int) -> None:
        if row_digest(user, key, version, value) != from_stored(digest):
            raise corruption_error(self._path, f"{describe_row(user, key)} does not match its checksum")

    def size(self, user: str, *, is_exact: bool = True) -> UserSize:
        """Return a user's key count and total size."""
        name = user.encode()
        with translate_errors(self._path):
            row = self._connection.execute(_SIZE, (user_hash(name), name)).fetchone()
            if row is None:
                return UserSize()
            keys, size_bytes, digest, checksum = row
            self._check_size(name, keys, size_bytes, digest, checksum)
            return UserSize(keys, size_bytes)

    def _check_size(self, user: bytes, keys: int, size_bytes: int, digest: int, checksum: int) -> None:
        if size_digest(user, keys, size_bytes, from_stored(digest)) != from_stored(checksum):
            raise corruption_error(self._path, f"the size of user {user!r} does not match its checksum")

    def users(self, after: str, limit: int, from_hash: int = 0) -> list[str]:
        """Return up to `limit` users that have keys, in hash order: after the user `after`, else from `from_hash`."""
        name = after.encode()
        where = (user_hash(name), name) if after else (to_stored(from_hash), b"")
        users: list[str] = []
        with translate_errors(self._path):
            for user, *size in self._connection.execute(_USERS, (*where, limit)).fetchall():
                self._check_size(user, *size)
                users.append(user.decode())
        return users

    def request(self, user: str, request_id: str) -> int | None:
        """Return the version of an earlier write with this request id, or None if it is unknown or expired."""
        name, encoded = user.encode(), request_id.encode()
        with translate_errors(self._path):
            row = self._connection.execute(_REQUEST, (user_hash(name), name, encoded)).fetchone()
            if row is None:
                return None
            version, time_ms, digest = row
            if request_digest(name, encoded, version, time_ms) != from_stored(digest):
                raise corruption_error(self._path, f"request {encoded!r} of user {name!r} does not match its checksum")
            return int(version)

    def fingerprint(self, user: str, request_id: str, version: int) -> bytes:
        """Return the content hash of the write with this request id and version, or b"" if none was stored."""
        name = user.encode()
        prefix = fingerprint_key(request_id, b"")
        with translate_errors(self._path):
            parameters = (user_hash(name), name, prefix, prefix + b"\xff", version)
            row = self._connection.execute(_FINGERPRINT, parameters).fetchone()
            if row is None:
                return b""
            key, time_ms, digest = row
            if request_digest(name, key, version, time_ms) != from_stored(digest):
                raise corruption_error(self._path, f"request {key!r} of user {name!r} does not match its checksum")
            return bytes.fromhex(key.removeprefix(prefix).decode())

    def check_readable(self, user: str, keys: Iterable[str]) -> None:
        """Raise CorruptData if the page for any key is unreadable, since a write to that key could not be applied."""
        name = user.encode()
        stored_hash = user_hash(name)
        with translate_errors(self._path):
            execute_batched(self._connection, _PROBE, [(stored_hash, name, key.encode()) for key in keys])

    def applied(self) -> int:
        """Return the applied sequence that this reader sees."""
        with translate_errors(self._path):
            return read_meta(self._connection, self._path).applied

    def limit_cache(self, pages: int) -> None:
        """Shrink the page cache."""
        with translate_errors(self._path):
            self._connection.executescript(f"PRAGMA cache_size={pages}; PRAGMA shrink_memory")

    def close(self) -> None:
        """Close the connection. Idempotent."""
        try:
            self._connection.close()
        except sqlite3.Error as error:
            raise corruption_error(self._path, str(error)) from error
