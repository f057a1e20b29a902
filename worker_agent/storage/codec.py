"""What a store's rows look like: as numbers in its database, in a copy, and in its digests.

A key hash is an unsigned 64-bit number, SQLite's integers are signed: `to_stored` subtracts 2^63, so that the order
stays. Digests are stored the same way. Names and keys are kept as UTF-8 bytes, which SQLite orders as bytes.

Every row carries a digest of its own, XXH3-64 over lengths, version, user, key and value. It is checked whenever the
row is read, so that a flipped bit is never served, and added up (modulo 2^64) over the live rows it is the digest of a
user and of the shard: equal for equal rows, whatever the order in which they came. Tombstones count for nothing.
"""

from __future__ import annotations

import struct
from zlib import crc32

from xxhash import xxh3_64_intdigest

from coordinator.model.keys import HASH_SPACE
from worker_agent.storage.interface import LogRecord

TABLE_ENTRIES = 1
"""In a cursor: the users' keys."""
TABLE_REQUESTS = 2
"""Remembered requests."""
CURSOR_END = b"\xff"
"""`next_cursor` of a copy's last chunk: behind every row."""

ROW_BYTES = 16
"""What a row adds to the size of a chunk, besides its user, key and value."""
_HALF = HASH_SPACE >> 1
_MASK = HASH_SPACE - 1
_ROW_HEAD = struct.Struct("<iiQ")
_SIZE_HEAD = struct.Struct("<QQQ")
_RECORD_HEAD = struct.Struct("<QQq")
_CURSOR_HEAD = struct.Struct(">BQ")
_USER_LENGTH = struct.Struct(">H")
_TIME = struct.Struct(">q")


def to_stored(number: int) -> int:
    """An unsigned 64-bit number as a signed one that sorts alike."""
    return number - _HALF


def from_stored(stored: int) -> int:
    """The unsigned number again."""
    return stored + _HALF


def user_hash(user: bytes) -> int:
    """Key hash of a user, as stored."""
    return xxh3_64_intdigest(user) - _HALF


def add_digests(first: int, second: int) -> int:
    """Sum modulo 2^64; a negative `second` takes away."""
    return (first + second) & _MASK


def row_digest(user: bytes, key: bytes, version: int, value: bytes | None) -> int:
    """Digest of one row; a tombstone has one too, for checking it alone."""
    if value is None:
        return xxh3_64_intdigest(_ROW_HEAD.pack(len(user), -1, version) + user + key)
    return xxh3_64_intdigest(_ROW_HEAD.pack(len(user), len(value), version) + user + key + value)


def request_digest(user: bytes, request_id: bytes, version: int, time_ms: int) -> int:
    """Digest of one remembered request."""
    return row_digest(user, request_id, version, _TIME.pack(time_ms))


def size_digest(user: bytes, keys: int, size_bytes: int, digest: int) -> int:
    """Digest of one user's size and digest."""
    return xxh3_64_intdigest(_SIZE_HEAD.pack(keys, size_bytes, digest) + user)


def size_proof(stored: int, user: bytes, keys: int, size_bytes: int, digest: int) -> int | None:
    """The same as SQLite's function of all columns of a user's row; none where the hash is not the user's."""
    return to_stored(size_digest(user, keys, size_bytes, from_stored(digest))) if user_hash(user) == stored else None


def record_crc(record: LogRecord) -> int:
    """CRC-32 of a log record with its position."""
    return crc32(record.payload, crc32(_RECORD_HEAD.pack(record.sequence, record.epoch, record.time_ms)))


def make_cursor(table: int, stored_hash: int, user: bytes, key: bytes) -> bytes:
    """Place right behind one row."""
    return _CURSOR_HEAD.pack(table, from_stored(stored_hash)) + _USER_LENGTH.pack(len(user)) + user + key


def read_cursor(cursor: bytes) -> tuple[int, int, bytes, bytes]:
    """Table, stored hash, user and key of a place; the empty cursor is before all. Raises ValueError."""
    if not cursor:
        return TABLE_ENTRIES, to_stored(0), b"", b""
    if cursor == CURSOR_END:
        return TABLE_REQUESTS + 1, to_stored(0), b"", b""
    if len(cursor) < _CURSOR_HEAD.size:
        raise ValueError(f"cursor {cursor!r} was not made by a store")
    table, number = _CURSOR_HEAD.unpack_from(cursor)
    rest = cursor[_CURSOR_HEAD.size :]
    if len(rest) < 2 or len(rest) < 2 + (length := _USER_LENGTH.unpack_from(rest)[0]):
        raise ValueError(f"cursor {cursor!r} was not made by a store")
    return table, to_stored(number), rest[2 : 2 + length], rest[2 + length :]
