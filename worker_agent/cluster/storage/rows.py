"""Write entries, per-user totals and request ids to a store's tables, maintaining the digests and counts.

The higher version of a row always wins. Applying the log, reapplying it and merging copied chunks are therefore
idempotent and can interleave in any order. This requires tombstones for as long as a copy may deliver an older row.
`keeps_tombstones` retains them; otherwise they are purged.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from coordinator.api.v1 import replication_pb2
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.model.keys import GENERATION_KEY, PURGE_KEY, SYSTEM_PREFIX, SYSTEM_USER_PREFIX, is_reserved
from coordinator.common.model.shard import SPLIT_BYTES
from worker_agent.cluster.storage.codec import (
    add_digests,
    from_stored,
    request_digest,
    row_digest,
    size_digest,
    to_stored,
    user_hash,
)
from worker_agent.cluster.storage.database import Meta, execute_batched
from worker_agent.cluster.storage.files import corruption_error

TOMBSTONES_DROPPED_MAX = 1_000
"""Tombstones purged per call, so that the cleanup after a move does not stall writes."""

_GENERATION_KEY = GENERATION_KEY.encode()
_PURGE_KEY = PURGE_KEY.encode()

Change = tuple[int, bytes, bytes, int, bytes | None]
"""Stored hash, user, key, version, value; a tombstone has no value."""
RowKey = tuple[int, bytes, bytes]
"""Primary key and sort order of a row: stored hash, user, and key or request id."""
ExistingRow = tuple[int, int | None, int]
"""Version, value length and digest of a stored row. The length is None for a tombstone."""

# CROSS JOIN forces a primary key lookup per row; IN would scan the whole table.
_EXISTING_ROWS = (
    "WITH wanted(hash, user, key) AS (VALUES {})"
    " SELECT entries.user, entries.key, version, length(value), digest FROM wanted CROSS JOIN entries"
    " ON entries.hash = wanted.hash AND entries.user = wanted.user AND entries.key = wanted.key"
)
_SIZES_OF = (
    "WITH wanted(hash, user) AS (VALUES {})"
    " SELECT users.hash, users.user, keys, bytes, digest, proof FROM wanted CROSS JOIN users"
    " ON users.hash = wanted.hash AND users.user = wanted.user"
)
_PUT = (
    "INSERT INTO entries(hash, user, key, version, value, digest) VALUES {}"
    " ON CONFLICT(hash, user, key) DO UPDATE SET version = excluded.version, value = excluded.value,"
    " digest = excluded.digest"
)
_REMOVE = (
    "WITH wanted(hash, user, key) AS (VALUES {})"
    " DELETE FROM entries WHERE rowid IN (SELECT entries.rowid FROM wanted CROSS JOIN entries"
    " ON entries.hash = wanted.hash AND entries.user = wanted.user AND entries.key = wanted.key)"
)
_USERS_BETWEEN = "(hash, user) >= (?, ?) AND (hash, user) <= (?, ?)"
_SIZES_BETWEEN = f"SELECT hash, user, keys, bytes, digest, proof FROM users WHERE {_USERS_BETWEEN}"
_PUT_SIZE = (
    "INSERT INTO users(hash, user, keys, bytes, digest, proof) VALUES {}"
    " ON CONFLICT(hash, user) DO UPDATE SET keys = excluded.keys, bytes = excluded.bytes,"
    " digest = excluded.digest, proof = excluded.proof"
)
# Digests are summed in 32-bit halves to avoid overflow. Each is stored minus 2^63.
_SUMS = "coalesce(sum(digest >> 32), 0), coalesce(sum(digest & 4294967295), 0)"
_SUM_OF_USERS = f"SELECT count(*), coalesce(sum(keys), 0), coalesce(sum(bytes), 0), {_SUMS} FROM users"
_SUM_OF_KEYS = (
    f"SELECT count(*), coalesce(sum(length(key) + length(value)), 0), {_SUMS} FROM main.entries"
    " WHERE hash = ? AND user = ? AND key >= ? AND (hash, user, key) <= (?, ?, ?) AND value IS NOT NULL"
)
_TOMBSTONES_BETWEEN = (
    "SELECT count(*) FROM main.entries WHERE value IS NULL"
    " AND (hash, user, key) >= (?, ?, ?) AND (hash, user, key) <= (?, ?, ?)"
)
# An attached chunk (chunks.py) is untrusted, so cast its columns to the expected types.
CHUNK_ENTRIES = (
    "(SELECT rowid, CAST(hash AS INTEGER) AS hash, CAST(user AS BLOB) AS user, CAST(key AS BLOB) AS key,"
    " CAST(version AS INTEGER) AS version, CAST(value AS BLOB) AS value, CAST(digest AS INTEGER) AS digest"
    " FROM chunk.entries)"
)
CHUNK_REQUESTS = (
    "(SELECT CAST(hash AS INTEGER) AS hash, CAST(user AS BLOB) AS user, CAST(request_id AS BLOB) AS request_id,"
    " CAST(version AS INTEGER) AS version, CAST(time_ms AS INTEGER) AS time_ms, CAST(digest AS INTEGER) AS digest"
    " FROM chunk.requests)"
)
_MERGE_ENTRIES = (
    "INSERT INTO main.entries(hash, user, key, version, value, digest)"
    f" SELECT hash, user, key, version, value, digest FROM {CHUNK_ENTRIES} WHERE true"
    " ON CONFLICT(hash, user, key) DO UPDATE SET version = excluded.version, value = excluded.value,"
    " digest = excluded.digest WHERE excluded.version > version"
)
_ADD_REQUESTS = (
    f"INSERT INTO main.requests SELECT * FROM {CHUNK_REQUESTS} WHERE true ON CONFLICT(hash, user, request_id) DO "
)
_UPDATE_IF_NEWER = (
    "UPDATE SET version = excluded.version, time_ms = excluded.time_ms, digest = excluded.digest"
    " WHERE excluded.version > version"
)
_ADD_SIZES = (
    "INSERT INTO main.users SELECT hash, user, keys, bytes, digest, size_proof(hash, user, keys, bytes, digest) FROM ("
    "SELECT hash, user, keys, bytes,"
    " ((high + (low >> 32) + ((keys + 1) & 1) * 2147483648) << 32) | (low & 4294967295) AS digest FROM ("
    "SELECT hash, user, count(*) AS keys, sum(length(key) + length(value)) AS bytes,"
    " sum(digest >> 32) AS high, sum(digest & 4294967295) AS low FROM main.entries"
    " WHERE (hash, user, key) >= (?, ?, ?) AND (hash, user, key) <= (?, ?, ?) AND value IS NOT NULL"
    " GROUP BY hash, user)) WHERE true ON CONFLICT(hash, user) DO NOTHING"
)
_REMOVE_SIZE = "DELETE FROM users WHERE hash = ? AND user = ?"
_ADD_REQUEST = "INSERT OR IGNORE INTO requests(hash, user, request_id, version, time_ms, digest) VALUES {}"
_UPDATE_REQUEST = (
    "UPDATE requests SET version = ?4, time_ms = ?5, digest = ?6"
    " WHERE hash = ?1 AND user = ?2 AND request_id = ?3 AND version < ?4"
)
_OLDEST_REQUESTS = (
    "SELECT hash, user, request_id, time_ms FROM requests ORDER BY time_ms, version, hash, user, request_id LIMIT ?"
)
_REMOVE_REQUEST = "DELETE FROM requests WHERE hash = ? AND user = ? AND request_id = ?"
_TOMBSTONES = "SELECT hash, user, key FROM entries WHERE value IS NULL ORDER BY hash, user, key LIMIT ?"
_MEDIAN_USER = "SELECT hash FROM users ORDER BY hash LIMIT 1 OFFSET ?"
_MAYBE_RESERVED = "SELECT user FROM users WHERE user >= ? OR user BETWEEN ? AND ?"
_USER_AT_BYTE = (
    "SELECT hash, user, bytes, through - bytes FROM (SELECT *, sum(bytes) OVER (ORDER BY hash, user) AS through"
    " FROM users) WHERE through > ? LIMIT 1"
)


def count_reserved_users(connection: sqlite3.Connection) -> int:
    """Count the store's reserved user ids, under which the cluster stores its own data."""
    prefix = SYSTEM_USER_PREFIX.encode()
    found = connection.execute(_MAYBE_RESERVED, (SYSTEM_PREFIX.encode(), prefix, prefix + b"\xff"))
    # A corrupt name is left to the scrubber, so that the shard still reports.
    return sum(is_reserved(user.decode(errors="replace")) for (user,) in found)


def find_median(connection: sqlite3.Connection, path: Path, meta: Meta) -> tuple[int, str]:
    """Return the key hash at which to split a non-empty store, and the user with most of its bytes or "".

    See `median_hash` and `dominant_user` of StoreStats for the exact rules.
    """
    is_large = meta.bytes > SPLIT_BYTES
    query, middle = (_USER_AT_BYTE, meta.bytes // 2) if is_large else (_MEDIAN_USER, meta.users // 2)
    if (found := connection.execute(query, (middle,)).fetchone()) is None:
        raise corruption_error(path, "the users table does not add up to the stored totals")
    median, dominant_user = from_stored(found[0]), ""
    if is_large:
        _, user, own_bytes, bytes_before = found
        # Cutting right beside the user means that two splits leave a large one alone in its range for good.
        median += bytes_before < meta.bytes - bytes_before - own_bytes
        dominant_user = user.decode() if own_bytes > middle else ""
    return median if meta.users >= 2 else 0, dominant_user


def sum_users(
    connection: sqlite3.Connection, between: tuple[int | bytes, ...] | None = None
) -> tuple[int, int, int, int]:
    """Return the total `(users, rows, bytes, digest)`, optionally over an inclusive range of (hash, user)."""
    where = f" WHERE {_USERS_BETWEEN}" if between else ""
    users, rows, size_bytes, high, low = connection.execute(_SUM_OF_USERS + where, between or ()).fetchone()
    return users, rows, size_bytes, add_digests((high << 32) + low, users << 63)


@dataclass(slots=True)
class UserTotals:
    """One user's running totals, and their values before the transaction. Digests are unsigned."""

    keys: int = 0
    bytes: int = 0
    digest: int = 0
    keys_before: int = 0
    bytes_before: int = 0
    digest_before: int = 0

    def change(self, keys: int, size_bytes: int, digest: int) -> None:
        """Add the given deltas, which may be negative."""
        self.keys += keys
        self.bytes += size_bytes
        self.digest = add_digests(self.digest, digest)


class Tables:
    """Updates the tables within one transaction. The caller must persist the updated `meta`."""

    def __init__(self, connection: sqlite3.Connection, path: Path, meta: Meta, *, keeps_tombstones: bool) -> None:
        self._connection = connection
        self._path = path
        self._keeps_tombstones = keeps_tombstones
        self.meta = meta
        self.has_erased = False
        """Whether the effects have completed the erasure of a user."""

    def put_effects(self, effects: Iterable[tuple[int, replication_pb2.Effects]]) -> None:
        """Apply `(sequence, effects)` pairs, given in log order. `put_requests` stores their request ids."""
        latest: dict[tuple[bytes, bytes], Change] = {}
        for sequence, record in effects:
            user = record.user.encode()
            stored_hash = user_hash(user)
            for effect in record.effects:
                key = effect.key.encode()
                value = effect.value if effect.HasField("value") else None
                latest[user, key] = (stored_hash, user, key, sequence, value)
                if key == _GENERATION_KEY and not UserGeneration.FromString(value or b"").is_erasing:
                    self.note_erasure(user, sequence)
                elif key == _PURGE_KEY:
                    self.note_erasure(b"", sequence)
        existing: dict[tuple[bytes, bytes], ExistingRow] = {}
        for user, key, *found in execute_batched(
            self._connection, _EXISTING_ROWS, [change[:3] for change in latest.values()]
        ):
            existing[user, key] = (found[0], found[1], found[2])
        users = list(dict.fromkeys(change[:2] for change in latest.values()))
        sizes = {
            (stored_hash, user): self._size(user, *size)
            for stored_hash, user, *size in execute_batched(self._connection, _SIZES_OF, users)
        }
        self._put(latest.values(), existing, sizes)

    def note_erasure(self, user: bytes, sequence: int) -> None:
        """Record that an erased user's bytes must be purged from the file, including the log through `sequence`.

        An empty `user` stands for any user.
        """
        self._connection.execute("INSERT OR REPLACE INTO unpurged VALUES (?, ?)", (user, sequence))
        self.has_erased = True

    def erase(self, user: str, generation: int) -> None:
        """Delete a user's rows and store the user's new generation. Writes no log record, so the position is kept."""
        name, applied = user.encode(), self.meta.applied
        keys = self._connection.execute("SELECT key FROM entries WHERE hash = ? AND user = ?", (user_hash(name), name))
        deletions = [replication_pb2.Effect(key=key) for (key,) in keys]
        row = replication_pb2.Effect(key=GENERATION_KEY, value=UserGeneration(number=generation).SerializeToString())
        self.put_effects([(applied + 1, replication_pb2.Effects(user=user, effects=deletions))])
        self.put_effects([(applied, replication_pb2.Effects(user=user, effects=[row]))])

    def merge(self, bounds: tuple[RowKey, RowKey] | None) -> None:
        """Merge an attached chunk (chunks.py), given the keys of its first and last entry.

        Raises ValueError if a row lacks a required column or has the wrong user hash.
        """
        try:
            if bounds is not None:
                self._merge_entries(*bounds)
            self._merge_requests()
        except sqlite3.IntegrityError as error:
            raise ValueError(f"chunk contains invalid rows: {error}") from error

    def _merge_entries(self, first: RowKey, last: RowKey) -> None:
        connection, between, users = self._connection, (*first, *last), (*first[:2], *last[:2])
        # Most users are new, and SQLite computes their totals. The rest were written during the copy or began in the
        # previous chunk. For those, subtract their rows in the chunk's range before merging and add them back after.
        sizes = {
            (stored_hash, user): self._size(user, *size)
            for stored_hash, user, *size in connection.execute(_SIZES_BETWEEN, users)
        }
        tombstones = -self._count_tombstones(between)
        for row_key, size in sizes.items():
            keys, size_bytes, digest = self._sum_of_keys(row_key, first, last)
            size.change(-keys, -size_bytes, -digest)
        connection.execute(_MERGE_ENTRIES)
        for row_key, size in sizes.items():
            size.change(*self._sum_of_keys(row_key, first, last))
        self._put_sizes(sizes, tombstones + self._count_tombstones(between))
        if connection.execute(_ADD_SIZES, between).rowcount > 0:
            self._count_added([size for size in sizes.values() if size.keys > 0], sum_users(connection, users))

    def _count_added(self, counted: Sequence[UserTotals], totals: tuple[int, int, int, int]) -> None:
        """Add the totals of a range of users to `meta`, excluding the users that are already `counted`."""
        users, rows, size_bytes, digest = totals
        meta = self.meta
        self.meta = replace(
            meta, users=meta.users + users - len(counted),
            rows=meta.rows + rows - sum(size.keys for size in counted),
            bytes=meta.bytes + size_bytes - sum(size.bytes for size in counted),
            digest=to_stored(add_digests(from_stored(meta.digest), digest - sum(size.digest for size in counted))),
        )  # fmt: skip

    def _count_tombstones(self, between: tuple[int | bytes, ...]) -> int:
        count: int = self._connection.execute(_TOMBSTONES_BETWEEN, between).fetchone()[0]
        return count

    def _sum_of_keys(self, row_key: tuple[int, bytes], first: RowKey, last: RowKey) -> tuple[int, int, int]:
        """Return one user's key count, bytes and digest between two row keys, inclusive."""
        from_key = first[2] if row_key == first[:2] else b""
        keys, size_bytes, high, low = self._connection.execute(_SUM_OF_KEYS, (*row_key, from_key, *last)).fetchone()
        return keys, size_bytes, add_digests((high << 32) + low, keys << 63)

    def _merge_requests(self) -> None:
        connection, meta = self._connection, self.meta
        count, newest_ms = connection.execute(f"SELECT count(*), max(time_ms) FROM {CHUNK_REQUESTS}").fetchone()
        if not count:
            return
        added = connection.execute(_ADD_REQUESTS + "NOTHING").rowcount
        if added < count:
            connection.execute(_ADD_REQUESTS + _UPDATE_IF_NEWER)
        self.meta = replace(meta, requests=meta.requests + added, newest_ms=max(meta.newest_ms, newest_ms))

    def put_requests(self, requests: Iterable[tuple[bytes, bytes, int, int]]) -> None:
        """Store `(user, request id, version, time_ms)` rows, which deduplicate retried writes."""
        rows = [
            (user_hash(user), user, request_id, version, time_ms,
             to_stored(request_digest(user, request_id, version, time_ms)))
            for user, request_id, version, time_ms in requests
        ]  # fmt: skip
        if not rows:
            return
        changes_before = self._connection.total_changes
        execute_batched(self._connection, _ADD_REQUEST, rows)
        added = self._connection.total_changes - changes_before
        if added < len(rows):
            self._connection.executemany(_UPDATE_REQUEST, rows)
        newest_ms = max(self.meta.newest_ms, max(row[4] for row in rows))
        self.meta = replace(self.meta, requests=self.meta.requests + added, newest_ms=newest_ms)

    def expire_requests(self, remembered_ms: int, requests_kept: int, limit: int) -> None:
        """Delete up to `limit` of the oldest request ids that exceed the count limit or, in log time, the age limit."""
        count, oldest_ms = self.meta.requests, self.meta.newest_ms - remembered_ms
        if not count:
            return
        found = self._connection.execute(_OLDEST_REQUESTS, (1,)).fetchone()
        if count <= requests_kept and (found is None or found[3] > oldest_ms):
            return
        expired: list[tuple[int, bytes, bytes]] = []
        for stored_hash, user, request_id, time_ms in self._connection.execute(_OLDEST_REQUESTS, (limit,)).fetchall():
            if time_ms > oldest_ms and count - len(expired) <= requests_kept:
                break
            expired.append((stored_hash, user, request_id))
        self._connection.executemany(_REMOVE_REQUEST, expired)
        self.meta = replace(self.meta, requests=count - len(expired))

    def drop_tombstones(self) -> None:
        """Purge up to TOMBSTONES_DROPPED_MAX tombstones, unless they must be kept."""
        if self._keeps_tombstones or not self.meta.tombstones:
            return
        expired = self._connection.execute(_TOMBSTONES, (TOMBSTONES_DROPPED_MAX,)).fetchall()
        execute_batched(self._connection, _REMOVE, expired)
        self.meta = replace(self.meta, tombstones=self.meta.tombstones - len(expired))

    def _put(
        self,
        changes: Iterable[Change],
        existing: dict[tuple[bytes, bytes], ExistingRow],
        sizes: dict[tuple[int, bytes], UserTotals],
    ) -> None:
        """Write `changes`. `existing` and `sizes` must include every stored row and user that the changes touch."""
        puts: list[tuple[int, bytes, bytes, int, bytes | None, int]] = []
        removals: list[tuple[int, bytes, bytes]] = []
        tombstones = 0
        for stored_hash, user, key, version, value in changes:
            found = existing.get((user, key))
            if found is not None and found[0] >= version:
                continue
            size = sizes.get((stored_hash, user)) or sizes.setdefault((stored_hash, user), UserTotals())
            if found is not None and found[1] is not None:
                size.change(-1, -len(key) - found[1], -from_stored(found[2]))
            elif found is not None:
                tombstones -= 1
            if value is None and not self._keeps_tombstones:
                if found is not None:
                    removals.append((stored_hash, user, key))
                continue
            digest = row_digest(user, key, version, value)
            if value is not None:
                size.change(1, len(key) + len(value), digest)
            else:
                tombstones += 1
            puts.append((stored_hash, user, key, version, value, to_stored(digest)))
        execute_batched(self._connection, _REMOVE, removals)
        execute_batched(self._connection, _PUT, puts)
        self._put_sizes(sizes, tombstones)

    def _size(self, user: bytes, keys: int, size_bytes: int, digest: int, checksum: int) -> UserTotals:
        if size_digest(user, keys, size_bytes, from_stored(digest)) != from_stored(checksum):
            raise corruption_error(self._path, f"the size of user {user!r} does not match its checksum")
        return UserTotals(keys, size_bytes, from_stored(digest), keys, size_bytes, from_stored(digest))

    def _put_sizes(self, sizes: dict[tuple[int, bytes], UserTotals], tombstones: int) -> None:
        users, rows, total_bytes, digest = self.meta.users, self.meta.rows, self.meta.bytes, self.meta.digest
        puts: list[tuple[int, bytes, int, int, int, int]] = []
        removals: list[tuple[int, bytes]] = []
        for (stored_hash, user), size in sizes.items():
            if (size.keys, size.bytes, size.digest) == (size.keys_before, size.bytes_before, size.digest_before):
                continue
            rows += size.keys - size.keys_before
            total_bytes += size.bytes - size.bytes_before
            digest = to_stored(add_digests(from_stored(digest), size.digest - size.digest_before))
            users += (size.keys > 0) - (size.keys_before > 0)
            if size.keys > 0:
                checksum = to_stored(size_digest(user, size.keys, size.bytes, size.digest))
                puts.append((stored_hash, user, size.keys, size.bytes, to_stored(size.digest), checksum))
            elif size.keys_before:
                removals.append((stored_hash, user))
        self._connection.executemany(_REMOVE_SIZE, removals)
        execute_batched(self._connection, _PUT_SIZE, puts)
        self.meta = replace(
            self.meta, users=users, rows=rows, bytes=total_bytes, digest=digest,
            tombstones=self.meta.tombstones + tombstones,
        )  # fmt: skip
