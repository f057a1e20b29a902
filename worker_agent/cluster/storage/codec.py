"""Encodings for a store's hashes, digests and cursors.

Key hashes and digests are unsigned 64-bit numbers, but SQLite integers are signed. `to_stored` subtracts 2^63, which
preserves order. User names and keys are stored as UTF-8 and sorted bytewise.

Each row has a digest: XXH3-64 over the lengths, version, user, key and value. It is verified on every read, so a
flipped bit is never served. The digest of a user or a shard is the sum of its live rows' digests modulo 2^64. That sum
is independent of write order and excludes tombstones.
"""

from __future__ import annotations

import struct
from zlib import crc32

from xxhash import xxh3_64_intdigest

from coordinator.common.model.keys import HASH_SPACE
from worker_agent.cluster.storage.interface import LogRecord

TABLE_ENTRIES = 1
"""Cursor tag for the table of keys and values."""
TABLE_REQUESTS = 2
"""Cursor tag for the table of request ids, which deduplicates retried writes."""
CURSOR_END = b"\xff"
"""The cursor after all rows; the `next_cursor` of a copy's last chunk."""

ROW_BYTES = 16
"""Per-row overhead counted toward a chunk's size."""
_HALF = HASH_SPACE >> 1
_MASK = HASH_SPACE - 1
_ROW_HEAD = struct.Struct("<iiQ")
_SIZE_HEAD = struct.Struct("<QQQ")
_RECORD_HEAD = struct.Struct("<QQq")
_CURSOR_HEAD = struct.Struct(">BQ")
_USER_LENGTH = struct.Struct(">H")
_TIME = struct.Struct(">q")


def to_stored(number: int) -> int:
    """Map an unsigned 64-bit number to a signed one, preserving order."""
    return number - _HALF


def from_stored(stored: int) -> int:
    """Invert `to_stored`."""
    return stored + _HALF


def user_hash(user: bytes) -> int:
    """Return a user's key hash in stored (signed) form."""
    return xxh3_64_intdigest(user) - _HALF


def add_digests(first: int, second: int) -> int:
    """Add modulo 2^64. Pass a negative `second` to subtract."""
    return (first + second) & _MASK


def row_digest(user: bytes, key: bytes, version: int, value: bytes | None) -> int:
    """Return a row's digest. A tombstone (`value` is None) has one too, used only as its checksum."""
    if value is None:
        return xxh3_64_intdigest(_ROW_HEAD.pack(len(user), -1, version) + user + key)
    return xxh3_64_intdigest(_ROW_HEAD.pack(len(user), len(value), version) + user + key + value)


def fingerprint_key(request_id: str, fingerprint: bytes) -> bytes:
    """Return the key of the request row that holds a write's fingerprint. It sorts just after the id's own row."""
    return f"{request_id}:{fingerprint.hex()}".encode()


def request_digest(user: bytes, request_id: bytes, version: int, time_ms: int) -> int:
    """Return the digest of a request row."""
    return row_digest(user, request_id, version, _TIME.pack(time_ms))


def size_digest(user: bytes, keys: int, size_bytes: int, digest: int) -> int:
    """Return the checksum of a user's totals."""
    return xxh3_64_intdigest(_SIZE_HEAD.pack(keys, size_bytes, digest) + user)


def size_proof(stored_hash: int, user: bytes, keys: int, size_bytes: int, digest: int) -> int | None:
    """Return the checksum of a user's totals, for the column `users.proof`. SQLite calls this as an SQL function.

    Returns None if `stored_hash` is not the user's hash.
    """
    return (
        to_stored(size_digest(user, keys, size_bytes, from_stored(digest))) if user_hash(user) == stored_hash else None
    )


def record_crc(record: LogRecord) -> int:
    """Return the CRC-32 of a record's sequence, epoch, time and payload."""
    return crc32(record.payload, crc32(_RECORD_HEAD.pack(record.sequence, record.epoch, record.time_ms)))


def make_cursor(table: int, stored_hash: int, user: bytes, key: bytes) -> bytes:
    """Encode the position just after a row."""
    return _CURSOR_HEAD.pack(table, from_stored(stored_hash)) + _USER_LENGTH.pack(len(user)) + user + key


def read_cursor(cursor: bytes) -> tuple[int, int, bytes, bytes]:
    """Decode a cursor to `(table, stored hash, user, key)`. Empty means the start. Raises ValueError if malformed."""
    if not cursor:
        return TABLE_ENTRIES, to_stored(0), b"", b""
    if cursor == CURSOR_END:
        return TABLE_REQUESTS + 1, to_stored(0), b"", b""
    if len(cursor) < _CURSOR_HEAD.size:
        raise ValueError(f"malformed cursor {cursor!r}")
    table, number = _CURSOR_HEAD.unpack_from(cursor)
    rest = cursor[_CURSOR_HEAD.size :]
    if len(rest) < 2 or len(rest) < 2 + (length := _USER_LENGTH.unpack_from(rest)[0]):
        raise ValueError(f"malformed cursor {cursor!r}")
    return table, to_stored(number), rest[2 : 2 + length], rest[2 + length :]
