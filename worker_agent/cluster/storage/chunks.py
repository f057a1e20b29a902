"""Build and validate the chunks in which a store is copied to another replica.

A chunk is the serialized image of a small SQLite database, so one statement moves thousands of rows without leaving
SQLite. Passing rows through Python objects took four times as long and held the GIL throughout. The sender verifies
each row against its digest. The receiver relies on the chunk's checksum and computes its own totals.

Images are untrusted. Before using one, the receiver checks its schema and pages, and that its rows have the right
types, are in order and belong to this shard.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory

from worker_agent.cluster.storage.codec import (
    CURSOR_END,
    ROW_BYTES,
    TABLE_ENTRIES,
    TABLE_REQUESTS,
    make_cursor,
    read_cursor,
    request_digest,
    row_digest,
    to_stored,
    user_hash,
)
from worker_agent.cluster.storage.database import Meta, read_meta
from worker_agent.cluster.storage.files import corruption_error
from worker_agent.cluster.storage.interface import CopyChunk
from worker_agent.cluster.storage.rows import CHUNK_ENTRIES, CHUNK_REQUESTS, RowKey

TABLES = (
    "CREATE TABLE chunk.entries(hash, user, key, version, value, digest)",
    "CREATE TABLE chunk.requests(hash, user, request_id, version, time_ms, digest)",
)
"""The schema of a chunk. Rows are inserted in store order; indexed tables would take twice as long."""

# Turning off query_only is safe, because the store's file is opened read-only.
_BEGIN = (
    "PRAGMA query_only=OFF", "PRAGMA chunk.journal_mode=OFF", "PRAGMA chunk.synchronous=OFF", *TABLES, "BEGIN",
)  # fmt: skip
_IS_IN_MEMORY = hasattr(sqlite3.Connection, "serialize")
"""SQLite before 3.36 cannot serialize in memory and needs a temporary file."""

_AFTER_ALL = (float("inf"), b"", b"")
"""A row key that sorts after every real row."""
_BETWEEN = "(hash, user, {0}) > (?, ?, ?) AND (hash, user, {0}) <= (?, ?, ?)"
# SQLite scans the rows and calls `ends` on each until it returns true.
_END = "SELECT hash, user, {0} FROM main.{1} WHERE (hash, user, {0}) > (?, ?, ?) AND ends({2}) ORDER BY 1, 2, 3 LIMIT 1"
_PACK = "INSERT INTO chunk.{1} SELECT {2} FROM main.{1} WHERE " + _BETWEEN + " ORDER BY hash, user, {0}"
_ENTRIES = ("key", "entries", "hash, user, key, version, value, digest")
_REQUESTS = ("request_id", "requests", "hash, user, request_id, version, time_ms, digest")

_BOUNDS = (
    f"SELECT hash, user, key FROM {CHUNK_ENTRIES}"
    " WHERE rowid IN ((SELECT min(rowid) FROM chunk.entries), (SELECT max(rowid) FROM chunk.entries)) ORDER BY rowid"
)
_INVALID_ENTRIES = (
    f"SELECT count(*) FROM {CHUNK_ENTRIES} WHERE (version BETWEEN 1 AND ?"
    " AND (hash, user, key) >= (?, ?, ?) AND (hash, user, key) <= (?, ?, ?)) IS NOT TRUE"
)
_INVALID_REQUESTS = (
    f"SELECT count(*) FROM {CHUNK_REQUESTS} WHERE (version BETWEEN 1 AND ?"
    " AND hash BETWEEN ? AND ? AND hash = user_hash(user)) IS NOT TRUE"
)


@contextmanager
def attached(connection: sqlite3.Connection, image: bytes = b"") -> Iterator[Callable[[], bytes]]:
    """Attach `image` as the database `chunk`, and yield a function that serializes that database."""
    if image and _IS_IN_MEMORY:
        _check_schema_is_readable(image)
    # On Windows, SQLite cannot open a NamedTemporaryFile.
    with nullcontext() if _IS_IN_MEMORY else TemporaryDirectory(prefix="chunk-") as directory:
        file = None if directory is None else Path(directory, "chunk")
        if file is not None:
            file.write_bytes(image)
        connection.execute("ATTACH ? AS chunk", (str(file or ":memory:"),))
        try:
            if file is None and image:
                connection.deserialize(image, name="chunk")
            yield (lambda: connection.serialize(name="chunk")) if file is None else file.read_bytes
        finally:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
            connection.execute("DETACH chunk")


def _check_schema_is_readable(image: bytes) -> None:
    """Try the image on a disposable connection. Recent SQLite versions cannot detach a database with a bad schema."""
    with closing(sqlite3.connect(":memory:")) as scratch:
        scratch.execute("ATTACH ':memory:' AS chunk")
        scratch.deserialize(image, name="chunk")
        scratch.execute("SELECT 1 FROM chunk.sqlite_master LIMIT 0")


class _ChunkBoundary:
    """Finds the last row of a chunk, verifying the rows on the way."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_left = bytes_max
        self.is_corrupt = False

    def is_entry(
        self, stored_hash: int, user: bytes, key: bytes, version: int, value: bytes | None, digest: int
    ) -> bool:
        """Return whether this entry ends the chunk, because it uses up the byte budget or is corrupt."""
        self._bytes_left -= ROW_BYTES + len(user) + len(key) + (0 if value is None else len(value))
        self.is_corrupt = to_stored(row_digest(user, key, version, value)) != digest or user_hash(user) != stored_hash
        return self._bytes_left <= 0 or self.is_corrupt

    def is_request(
        self, stored_hash: int, user: bytes, request_id: bytes, version: int, time_ms: int, digest: int
    ) -> bool:
        """Return whether this request row ends the chunk, as in `is_entry`."""
        self._bytes_left -= ROW_BYTES + len(user) + len(request_id)
        expected = to_stored(request_digest(user, request_id, version, time_ms))
        self.is_corrupt = expected != digest or user_hash(user) != stored_hash
        return self._bytes_left <= 0 or self.is_corrupt


def read_chunk(connection: sqlite3.Connection, path: Path, cursor: bytes, bytes_max: int) -> CopyChunk:
    """Read the rows after `cursor`: at least one, if any remain. Raises CorruptData, or ValueError for a bad cursor."""
    first_table, *start = read_cursor(cursor)
    count, next_cursor, end = 0, CURSOR_END, _ChunkBoundary(bytes_max)
    with attached(connection) as make_image:
        for statement in _BEGIN:
            connection.execute(statement)
        read_at = read_meta(connection, path).applied
        for table, names, is_end in (
            (TABLE_ENTRIES, _ENTRIES, end.is_entry), (TABLE_REQUESTS, _REQUESTS, end.is_request),
        ):  # fmt: skip
            if table < first_table or next_cursor != CURSOR_END:
                continue
            connection.create_function("ends", 6, is_end)
            row_key = connection.execute(_END.format(*names), start).fetchone()
            if end.is_corrupt:
                raise corruption_error(
                    path, f"{names[0]} {row_key[2]!r} of user {row_key[1]!r} does not match its checksum"
                )
            if row_key is not None:
                next_cursor = make_cursor(table, *row_key)
            count += connection.execute(_PACK.format(*names), (*start, *(row_key or _AFTER_ALL))).rowcount
            start = [to_stored(0), b"", b""]
        connection.execute("COMMIT")
        return CopyChunk(cursor, next_cursor, next_cursor == CURSOR_END, read_at, count, make_image())


@contextmanager
def open_chunk(connection: sqlite3.Connection, chunk: CopyChunk, meta: Meta) -> Iterator[tuple[RowKey, RowKey] | None]:
    """Validate and attach a chunk. Yields the keys of its first and last entry, or None if it has no entries.

    Raises ValueError if it is not a valid chunk of this shard.
    """
    with ExitStack() as stack:
        try:
            stack.enter_context(attached(connection, chunk.rows))
            ends = _check(connection, chunk.read_at, meta)
        except (sqlite3.Error, OverflowError, UnicodeDecodeError) as error:
            raise ValueError(f"chunk cannot be read: {error}") from error
        yield (ends[0], ends[-1]) if ends else None


def _check(connection: sqlite3.Connection, read_at: int, meta: Meta) -> list[RowKey]:
    # Check the schema first, because it determines which pages quick_check examines.
    schema = [sql for (sql,) in connection.execute("SELECT sql FROM chunk.sqlite_master").fetchall()]
    if schema != [table.replace("chunk.", "") for table in TABLES]:
        raise ValueError("chunk has an unexpected schema")
    if (found := connection.execute("PRAGMA chunk.quick_check(1)").fetchone()[0]) != "ok":
        raise ValueError(f"chunk is corrupt: {found}")
    ends: list[RowKey] = connection.execute(_BOUNDS).fetchall()
    invalid = connection.execute(_INVALID_REQUESTS, (read_at, meta.lo, meta.through)).fetchone()[0]
    if ends:
        invalid += connection.execute(_INVALID_ENTRIES, (read_at, *ends[0], *ends[-1])).fetchone()[0]
    for _, user, _ in (end for end in ends if not meta.lo <= (end[0] or 0) <= meta.through):
        raise ValueError(f"chunk contains user {user!r}, who does not belong to this shard")
    if invalid:
        raise ValueError(f"chunk contains {invalid} invalid rows for this shard")
    return ends
