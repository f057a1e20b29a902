"""Scrub a store: read all of its data to detect corruption.

Each call verifies one batch in its own read transaction, beside the writes, and returns a cursor (codec.py).
"""

from __future__ import annotations

import sqlite3
from pathlib import Path

from worker_agent.cluster.storage.codec import (
    ROW_BYTES,
    TABLE_ENTRIES,
    TABLE_REQUESTS,
    from_stored,
    make_cursor,
    read_cursor,
    request_digest,
    row_digest,
    size_digest,
    to_stored,
    user_hash,
)
from worker_agent.cluster.storage.database import read_meta
from worker_agent.cluster.storage.files import CorruptIndex, corruption_error, describe_row
from worker_agent.cluster.storage.key_index import FROM_INDEX, INDEXED_PREFIXES
from worker_agent.cluster.storage.log import log_records
from worker_agent.cluster.storage.rows import UserTotals, sum_users

SCRUB_ROWS = 2_000
"""Rows after which a batch ends."""
SCRUB_BYTES = 4 << 20
"""Bytes after which a batch ends, which take about 10 ms. A batch never ends in the middle of a user."""
_TABLE_LOG = 3
"""Cursor tag for the log, used only by the scrub. The cursor's hash field holds a sequence."""

_REQUESTS = (
    "SELECT hash, user, request_id, version, time_ms, digest FROM requests WHERE (hash, user, request_id) > (?, ?, ?)"
    " ORDER BY hash, user, request_id"
)
# A row's key is stored twice: in the primary key's index (`listed`), and in the table. The join reads both.
_ENTRIES_OF_USERS = (
    "SELECT listed.hash, listed.user, listed.key, stored.version, stored.value, stored.digest,"
    " (stored.hash, stored.user, stored.key) IS (listed.hash, listed.user, listed.key), listed.rowid"
    " FROM entries AS listed LEFT JOIN entries AS stored ON stored.rowid = listed.rowid"
    " WHERE (listed.hash, listed.user) > (?, ?) ORDER BY listed.hash, listed.user, listed.key"
)
_STORED_ROW = "SELECT hash, user, key, version, value, digest FROM entries WHERE rowid = ?"
_USERS = "SELECT hash, user, keys, bytes, digest, proof FROM users WHERE (hash, user) > (?, ?) ORDER BY hash, user"
_INDEX_ENTRY = f"SELECT 1 {FROM_INDEX} AND key = ? AND user = ? AND hash = ?"
_INDEXED_PREFIXES = tuple(prefix.encode() for prefix in INDEXED_PREFIXES)


def scrub(connection: sqlite3.Connection, path: Path, cursor: bytes) -> tuple[bytes, int]:
    """Verify the batch after `cursor` in one read transaction. Returns `(next cursor, bytes verified)`.

    A pass checks the shard totals, the entries against their users' totals and the key index, the requests, and then
    the log. It ends with an empty cursor. `connection` must be new, or its page cache could hide corruption. Raises
    CorruptData, or ValueError for a malformed cursor.
    """
    table, stored_hash, user, key = read_cursor(cursor)
    connection.execute("BEGIN")
    try:
        if not cursor:
            _scrub_totals(connection, path)
        if table == TABLE_ENTRIES:
            return _scrub_users(connection, path, stored_hash, user)
        if table == TABLE_REQUESTS:
            return _scrub_requests(connection, path, (stored_hash, user, key))
        return _scrub_log(connection, path, from_stored(stored_hash))
    finally:
        connection.execute("ROLLBACK")


def is_past_rows(cursor: bytes) -> bool:
    """Return whether a pass has finished or has only the log left to verify."""
    return not cursor or read_cursor(cursor)[0] == _TABLE_LOG


def _scrub_totals(connection: sqlite3.Connection, path: Path) -> None:
    meta = read_meta(connection, path)
    if sum_users(connection) != (meta.users, meta.rows, meta.bytes, from_stored(meta.digest)):
        raise corruption_error(path, "the sums over all users do not match the stored totals")


def _scrub_users(connection: sqlite3.Connection, path: Path, after_hash: int, after_user: bytes) -> tuple[bytes, int]:
    checked = 0
    totals: dict[tuple[int, bytes], UserTotals] = {}
    last_key, rows, is_end = (after_hash, after_user, b""), 0, True
    for stored_hash, user, key, version, value, digest, is_same_key, rowid in connection.execute(
        _ENTRIES_OF_USERS, (after_hash, after_user)
    ):
        if (rows >= SCRUB_ROWS or checked >= SCRUB_BYTES) and (stored_hash, user) != last_key[:2]:
            is_end = False
            break
        if not is_same_key and not _is_row_corrupt(connection, rowid):
            raise CorruptIndex(f"{path}: the index of the primary key does not match a row of user {user!r}")
        is_intact = is_same_key and row_digest(user, key, version, value) == from_stored(digest)
        if not is_intact or user_hash(user) != stored_hash:
            raise corruption_error(path, f"{describe_row(user, key)} does not match its checksum")
        if (stored_hash, user, key) <= last_key:
            raise corruption_error(path, f"{describe_row(user, key)} is out of order")
        last_key, rows = (stored_hash, user, key), rows + 1
        checked += ROW_BYTES + len(user) + len(key) + (0 if value is None else len(value))
        size = totals.setdefault((stored_hash, user), UserTotals())
        if value is not None:
            size.change(1, len(key) + len(value), from_stored(digest))
            is_indexed = key.startswith(_INDEXED_PREFIXES)
            if is_indexed and not connection.execute(_INDEX_ENTRY, (key, user, stored_hash)).fetchone():
                raise CorruptIndex(f"{path}: a row of user {user!r} is missing from the key index")
    for stored_hash, user, keys, size_bytes, digest, checksum in connection.execute(_USERS, (after_hash, after_user)):
        if not is_end and (stored_hash, user) > last_key[:2]:
            break
        size = totals.pop((stored_hash, user), UserTotals())
        if (keys, size_bytes, digest) != (size.keys, size.bytes, to_stored(size.digest)) or not keys:
            raise corruption_error(path, f"the rows of user {user!r} do not match the stored digest")
        if size_digest(user, keys, size_bytes, size.digest) != from_stored(checksum):
            raise corruption_error(path, f"the size of user {user!r} does not match its checksum")
    for (_, user), size in totals.items():
        if size.keys:
            raise corruption_error(path, f"the rows of user {user!r} have no stored digest")
    if is_end:
        return make_cursor(TABLE_REQUESTS, to_stored(0), b"", b""), checked
    return make_cursor(TABLE_ENTRIES, last_key[0], last_key[1], b""), checked


def _is_row_corrupt(connection: sqlite3.Connection, rowid: int) -> bool:
    """Return whether the table has a row with this rowid that does not match its checksum. It uses no index."""
    row = connection.execute(_STORED_ROW, (rowid,)).fetchone()
    if row is None:
        return False
    stored_hash, user, key, version, value, digest = row
    return row_digest(user, key, version, value) != from_stored(digest) or user_hash(user) != stored_hash


def _scrub_requests(
    connection: sqlite3.Connection, path: Path, last_key: tuple[int, bytes, bytes]
) -> tuple[bytes, int]:
    rows = checked = 0
    for stored_hash, user, request_id, version, time_ms, digest in connection.execute(_REQUESTS, last_key):
        if rows >= SCRUB_ROWS:
            return make_cursor(TABLE_REQUESTS, *last_key), checked
        if request_digest(user, request_id, version, time_ms) != from_stored(digest) or user_hash(user) != stored_hash:
            raise corruption_error(path, f"request {request_id!r} of user {user!r} does not match its checksum")
        if (stored_hash, user, request_id) <= last_key:
            raise corruption_error(path, f"request {request_id!r} of user {user!r} is out of order")
        last_key, rows = (stored_hash, user, request_id), rows + 1
        checked += ROW_BYTES + len(user) + len(request_id)
    return make_cursor(_TABLE_LOG, to_stored(0), b"", b""), checked


def _scrub_log(connection: sqlite3.Connection, path: Path, after: int) -> tuple[bytes, int]:
    rows = checked = 0
    for record in log_records(connection, path, after + 1):
        after, rows = record.sequence, rows + 1
        checked += ROW_BYTES + len(record.payload)
        if rows >= SCRUB_ROWS or checked >= SCRUB_BYTES:
            return make_cursor(_TABLE_LOG, to_stored(after), b"", b""), checked
    return b"", checked
