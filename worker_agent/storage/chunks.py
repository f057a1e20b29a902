"""Copying a store chunk by chunk: what a chunk is, and how one is read.

The rows of a chunk travel as the image of a small SQLite database. So they pass from the sender's tables to the
receiver's inside SQLite, some thousands with one statement: as Python's objects they took four times as long, and all
that time its lock. The sender looks at each row once, to check it against its digest; the receiver trusts what is
as it was sent (by the chunk's checksum), and adds up itself what it has then.

An image that somebody else has made does no harm. Before anything is taken from it, its pages are checked, that it has
just the tables that it should have, and that their rows are of the right types, in order, and of this shard.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from tempfile import NamedTemporaryFile

from worker_agent.storage.codec import (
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
from worker_agent.storage.database import Meta, read_meta
from worker_agent.storage.files import damaged
from worker_agent.storage.interface import CopyChunk
from worker_agent.storage.rows import CHUNK_ENTRIES, CHUNK_REQUESTS, Place

TABLES = (
    "CREATE TABLE chunk.entries(hash, user, key, version, value, digest)",
    "CREATE TABLE chunk.requests(hash, user, request_id, version, time_ms, digest)",
)
"""Of an image; their rows are in the order of the store. Tables with an index of their own would take twice as long."""

# The store's own file is opened for reading only, whatever the connection may write.
_BEGIN = (
    "PRAGMA query_only=OFF", "PRAGMA chunk.journal_mode=OFF", "PRAGMA chunk.synchronous=OFF", *TABLES, "BEGIN",
)  # fmt: skip
_IS_IN_MEMORY = hasattr(sqlite3.Connection, "serialize")
"""SQLite before 3.36 makes images of files only."""

_BEHIND_ALL = (float("inf"), b"", b"")
"""A place that no row has."""
_BETWEEN = "(hash, user, {0}) > (?, ?, ?) AND (hash, user, {0}) <= (?, ?, ?)"
# SQLite goes from row to row by itself, and asks `ends` of each.
_END = "SELECT hash, user, {0} FROM main.{1} WHERE (hash, user, {0}) > (?, ?, ?) AND ends({2}) ORDER BY 1, 2, 3 LIMIT 1"
_PACK = "INSERT INTO chunk.{1} SELECT {2} FROM main.{1} WHERE " + _BETWEEN + " ORDER BY hash, user, {0}"
_ENTRIES = ("key", "entries", "hash, user, key, version, value, digest")
_REQUESTS = ("request_id", "requests", "hash, user, request_id, version, time_ms, digest")

_ENDS = (
    f"SELECT hash, user, key FROM {CHUNK_ENTRIES}"
    " WHERE rowid IN ((SELECT min(rowid) FROM chunk.entries), (SELECT max(rowid) FROM chunk.entries)) ORDER BY rowid"
)
_FAULTY_ENTRIES = (
    f"SELECT count(*) FROM {CHUNK_ENTRIES} WHERE (version BETWEEN 1 AND ?"
    " AND (hash, user, key) >= (?, ?, ?) AND (hash, user, key) <= (?, ?, ?)) IS NOT TRUE"
)
_FAULTY_REQUESTS = (
    f"SELECT count(*) FROM {CHUNK_REQUESTS} WHERE (version BETWEEN 1 AND ?"
    " AND hash BETWEEN ? AND ? AND hash = user_hash(user)) IS NOT TRUE"
)


@contextmanager
def attached(connection: sqlite3.Connection, image: bytes = b"") -> Iterator[Callable[[], bytes]]:
    """Has a database `chunk` beside the connection's own, with what the image has; what it gives makes an image."""
    with nullcontext() if _IS_IN_MEMORY else NamedTemporaryFile(prefix="chunk-") as file:
        if file is not None:
            file.write(image)
            file.flush()
        connection.execute("ATTACH ? AS chunk", (":memory:" if file is None else file.name,))
        try:
            if file is None and image:
                connection.deserialize(image, name="chunk")
            yield (lambda: connection.serialize(name="chunk")) if file is None else Path(file.name).read_bytes
        finally:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
            connection.execute("DETACH chunk")


class _End:
    """Finds the row that a chunk ends with."""

    def __init__(self, bytes_max: int) -> None:
        self._left = bytes_max
        self.is_damaged = False

    def is_entry(self, stored: int, user: bytes, key: bytes, version: int, value: bytes | None, digest: int) -> bool:
        """True for the last one that has room, and for one that is not as it was written."""
        self._left -= ROW_BYTES + len(user) + len(key) + (0 if value is None else len(value))
        self.is_damaged = to_stored(row_digest(user, key, version, value)) != digest or user_hash(user) != stored
        return self._left <= 0 or self.is_damaged

    def is_request(self, stored: int, user: bytes, request_id: bytes, version: int, time_ms: int, digest: int) -> bool:
        """The same for a remembered request."""
        self._left -= ROW_BYTES + len(user) + len(request_id)
        known = to_stored(request_digest(user, request_id, version, time_ms))
        self.is_damaged = known != digest or user_hash(user) != stored
        return self._left <= 0 or self.is_damaged


def read_chunk(connection: sqlite3.Connection, path: Path, cursor: bytes, bytes_max: int) -> CopyChunk:
    """Rows behind the cursor, one at least where there is one. Raises Damaged, and ValueError for a faulty cursor."""
    first_table, *start = read_cursor(cursor)
    count, next_cursor, end = 0, CURSOR_END, _End(bytes_max)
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
            place = connection.execute(_END.format(*names), start).fetchone()
            if end.is_damaged:
                raise damaged(path, f"{names[0]} {place[2]!r} of user {place[1]!r} does not match its checksum")
            if place is not None:
                next_cursor = make_cursor(table, *place)
            count += connection.execute(_PACK.format(*names), (*start, *(place or _BEHIND_ALL))).rowcount
            start = [to_stored(0), b"", b""]
        connection.execute("COMMIT")
        return CopyChunk(cursor, next_cursor, next_cursor == CURSOR_END, read_at, count, make_image())


@contextmanager
def opened(connection: sqlite3.Connection, chunk: CopyChunk, meta: Meta) -> Iterator[tuple[Place, Place] | None]:
    """Has the rows of a chunk in a database `chunk`; gives the places of its first and last entry, None without any.

    Raises ValueError for what is no chunk of this shard.
    """
    with ExitStack() as stack:
        try:
            stack.enter_context(attached(connection, chunk.rows))
            ends = _check(connection, chunk.read_at, meta)
        except (sqlite3.Error, OverflowError, UnicodeDecodeError) as error:
            raise ValueError(f"the rows of a copy cannot be read: {error}") from error
        yield (ends[0], ends[-1]) if ends else None


def _check(connection: sqlite3.Connection, read_at: int, meta: Meta) -> list[Place]:
    # The tables first: what is checked of an image's pages depends on what it calls a table.
    made = [sql for (sql,) in connection.execute("SELECT sql FROM chunk.sqlite_master").fetchall()]
    if made != [table.replace("chunk.", "") for table in TABLES]:
        raise ValueError("the rows of a copy are not packed as a store does it")
    if (found := connection.execute("PRAGMA chunk.quick_check(1)").fetchone()[0]) != "ok":
        raise ValueError(f"the rows of a copy are damaged: {found}")
    ends: list[Place] = connection.execute(_ENDS).fetchall()
    faulty = connection.execute(_FAULTY_REQUESTS, (read_at, meta.lo, meta.through)).fetchone()[0]
    if ends:
        faulty += connection.execute(_FAULTY_ENTRIES, (read_at, *ends[0], *ends[-1])).fetchone()[0]
    for _, user, _ in (end for end in ends if not meta.lo <= (end[0] or 0) <= meta.through):
        raise ValueError(f"a row of a copy is of user {user!r}, who does not belong to this shard")
    if faulty:
        raise ValueError(f"{faulty} rows of a copy are none that a store of this shard makes")
    return ends
