"""The layout of blobs in their user's hidden keys. Pure.

A blob is a sequence of *parts*. Each part refers to a *chunk* of compressed content, which a user's blobs share. A
chunk is stored in the bucket, or embedded in rows as *pieces*. A *holder* is a key or a task that keeps a blob alive.

    usage             the BlobUsage
    head/ID           a BlobHead
    holder/ID/HASH    a BlobHolder
    part/ID/N         the hash of a chunk
    chunk/HASH        a BlobChunk
    data/HASH/N       a piece of an embedded chunk
    trash/OBJECT      when an object that no chunk names may be deleted from the bucket

They sort after the journals, and do not count towards the user's limits on state.
"""

from __future__ import annotations

import hashlib

from coordinator.api.v1.blob_pb2 import BlobHolder
from coordinator.common.model.keys import BLOB_PREFIX, JOURNAL_PREFIX, key_hash

USAGE = f"{BLOB_PREFIX}usage"
HEAD, HOLDER, PART, CHUNK, DATA, TRASH = (
    f"{BLOB_PREFIX}{name}/" for name in ("head", "holder", "part", "chunk", "data", "trash")
)
SYSTEM_KEYS = 8
"""The number of system keys (pseudo-users) that store the blobs of tasks without a user. Each has one user's quota."""
RELEASES_KEY = f"{JOURNAL_PREFIX}releases"
"""The system key (pseudo-user) that stores the code archives of releases as its named blobs."""
PIECE_BYTES = 16 << 10
"""The most chunk data in one row, for a chunk that is stored in the shard instead of a bucket.

SQLite loads a whole row to compare its key, so large rows would slow down the lookups of their neighbours.
"""


def owner_of(user: str, blob_id: str) -> str:
    """Return the user under whom a blob is stored: `user`, or if that is empty, a system key chosen by the blob id."""
    return user or f"{JOURNAL_PREFIX}{key_hash(blob_id) % SYSTEM_KEYS}"


def holder_row(blob_id: str, holder: BlobHolder, now_ms: int = 0) -> tuple[str, bytes]:
    """Return the storage key and value of the row that protects a blob from garbage collection while `holder` uses it.

    The holder is a state key or a task that refers to the blob. The value is the serialized `BlobHolder`, with `now_ms`
    as the time at which it opened the blob. The key does not depend on that time, so reopening overwrites the row.
    """
    row = BlobHolder(key=holder.key, task_id=holder.task_id, is_temporary=holder.is_temporary)
    key = f"{HOLDER}{blob_id}/{hashlib.blake2b(row.SerializeToString(), digest_size=16).hexdigest()}"
    row.opened_unix_ms = now_ms
    return key, row.SerializeToString()


def part_key(blob_id: str, index: int) -> str:
    """Return the key of the row that maps part number `index` of a blob to the hash of its content chunk."""
    return f"{PART}{blob_id}/{index:010d}"


def piece_keys(chunk_hash: str, size_bytes: int) -> list[str]:
    """Return the row keys for the data of a chunk that is stored in the shard, one for each `PIECE_BYTES`."""
    return [f"{DATA}{chunk_hash}/{index:02d}" for index in range(-(-size_bytes // PIECE_BYTES))]


def piece_rows(chunk_hash: str, data: bytes) -> dict[str, bytes]:
    """Split a chunk's data into pieces of `PIECE_BYTES` for storage in the shard, and return them by row key."""
    keys = piece_keys(chunk_hash, len(data))
    return {key: data[index * PIECE_BYTES : (index + 1) * PIECE_BYTES] for index, key in enumerate(keys)}
