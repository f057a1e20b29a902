"""The shard storage interfaces and their data types.

A `Store` is used by one thread at a time, while its `Reader` is used concurrently on the event loop. store.py
implements them on disk, and tests/support/fakes/store.py in memory for simulations.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Protocol

from msgspec import Struct

from coordinator.common.model import WallMs
from coordinator.common.model.errors import CoordinatorError
from worker_agent.cluster.storage.key_index import IndexedKey


class LogRecord(Struct, frozen=True):
    """One record of a shard's replication log."""

    sequence: int
    epoch: int
    """Epoch in which it was created. Two logs that share a (sequence, epoch) pair are identical up to that record."""
    time_ms: WallMs
    payload: bytes
    """The change to apply. For user state, a serialized replication_pb2.Effects."""


class Digest(Struct, frozen=True):
    """An order-independent digest of a shard's rows as of `sequence`."""

    sequence: int
    value: int
    rows: int


class StorePosition(Struct, frozen=True):
    """A store's log bounds, applied position and copy progress."""

    epoch_seen: int
    """Highest epoch that this replica has ever revealed to others."""
    first: int
    """Sequence of the oldest retained record, or `last` + 1 if the log is empty."""
    last: int
    last_epoch: int
    applied: int
    """Sequence of the last record applied to the tables."""
    applied_epoch: int
    """Epoch of the record at `applied`."""
    is_complete: bool
    """False while a copy is being received: rows are missing."""
    copy_start: int = 0
    """While incomplete: the sequence at which the copy began, or 0 if none has begun."""
    copy_cursor: bytes = b""
    copy_read_at: int = 0
    """While incomplete: the highest `read_at` of any chunk. The copy cannot finish until `applied` reaches it."""


@dataclass(frozen=True, slots=True)
class CopyChunk:
    """A run of consecutive rows, sent to a replica that is copying the store."""

    cursor: bytes
    next_cursor: bytes
    is_last: bool
    read_at: int
    """Applied sequence of the store when it was read."""
    count: int
    """Number of rows."""
    rows: bytes
    """The rows, in an encoding specific to the store implementation."""


class StateItem(Struct, frozen=True):
    """One key of one user."""

    key: str
    value: bytes
    version: int


class UserSize(Struct, frozen=True):
    """A user's key count and total size."""

    keys: int = 0
    bytes: int = 0


class StoreFull(CoordinatorError):
    """The disk is full. The write had no effect."""

    GRPC_STATUS = "RESOURCE_EXHAUSTED"
    DEFINITE = True


class Reader(Protocol):
    """Reads a store's applied state. Runs on the event loop, so every call must be cheap."""

    def get(self, user: str, keys: Sequence[str]) -> list[StateItem]:
        """Return the items for the keys that exist, in request order."""
        ...

    def transaction(self) -> AbstractContextManager[None]:
        """Make the enclosed reads see one consistent state. Keep it short and do not `await` inside."""
        ...

    def snapshot(self) -> AbstractContextManager[Reader]:
        """Open a separate reader that does not see later writes. It may be held across an `await`."""
        ...

    def users(self, after: str, limit: int, from_hash: int = 0) -> list[str]:
        """Return up to `limit` users that have keys, in hash order: after the user `after`, else from `from_hash`."""
        ...

    def keys(self, user: str, limit: int, prefix: str = "", from_key: str = "") -> list[str]:
        """Return a user's first `limit` keys with the given prefix from `from_key` on, without their values."""
        ...

    def scan(self, user: str, from_key: str, prefix: str, limit: int) -> list[StateItem]:
        """Return up to `limit` items with the given prefix, starting at `from_key`, in UTF-8 byte order."""
        ...

    def scan_back(self, user: str, before_key: str, prefix: str, limit: int) -> list[StateItem]:
        """Return up to `limit` items with the given prefix that precede `before_key`, the last one first."""
        ...

    def scan_index(
        self, prefix: str, limit: int, *, after: IndexedKey | None = None, is_reversed: bool = False
    ) -> list[IndexedKey]:
        """Return up to `limit` keys of any users with the given prefix, ordered by key and user (key_index.py).

        They follow `after`, or precede it if `is_reversed`. Raises ValueError if the prefix is not indexed.
        """
        ...

    def total_bytes(self) -> int:
        """Return an upper bound for the size of all users' keys and values."""
        ...

    def size(self, user: str, *, is_exact: bool = True) -> UserSize:
        """Return a user's key count and total size, or unless `is_exact` an upper bound that is cheaper."""
        ...

    def size_before(self, user: str, end_key: str) -> UserSize:
        """Return the count and size of a user's keys that sort before `end_key`. The cost grows with their number."""
        ...

    def request(self, user: str, request_id: str) -> int | None:
        """Return the version of an earlier write with this request id, or None if it is unknown or expired."""
        ...

    def fingerprint(self, user: str, request_id: str, version: int) -> bytes:
        """Return the content hash of the write with this request id and version, or b"" if none was stored."""
        ...

    def check_readable(self, user: str, keys: Iterable[str]) -> None:
        """Raise CorruptData if the page for any key is unreadable, since a write to that key could not be applied."""
        ...

    def applied(self) -> int:
        """Return the applied sequence that this reader sees."""
        ...


@dataclass(frozen=True, slots=True)
class StoreStats:
    """Size statistics of a store."""

    users: int
    rows: int
    bytes: int
    """Total size of keys and values."""
    median_hash: int
    """Key hash below which half of the users lie, or above SPLIT_BYTES half of the bytes; 0 with fewer than two."""
    log_records: int
    requests: int
    """Number of request ids retained for deduplication."""
    dominant_user: str = ""
    """The user who has more than half of the bytes of a store above SPLIT_BYTES, if any."""
    reserved_users: int = 0
    """How many of `users` are reserved user ids, under which the cluster stores its own data."""


class Store(Protocol):
    """One shard's persistent state. Any call may block. Changes are durable on return unless stated otherwise.

    Methods raise CorruptData for corruption, StoreFull if the disk is full, and OSError for other I/O failures.
    """

    def position(self) -> StorePosition: ...

    def see_epoch(self, epoch: int) -> None:
        """Persist `epoch` if it is the highest seen so far."""

    def append(self, records: Sequence[LogRecord]) -> None:
        """Atomically append consecutive records after `last`, with one fsync."""

    def truncate(self, last: int) -> None:
        """Delete the records after `last`, which must not be below `applied`."""

    def apply(self, up_to: int, *, keeps_tombstones: bool) -> Digest:
        """Apply the log through `up_to` and return the new digest.

        The result is visible at once but durable only with the next append; after power loss it is reapplied. Set
        `keeps_tombstones` while any replica of the shard, including this one, is joining.
        """

    def read_log(self, first: int, *, records_max: int, bytes_max: int) -> list[LogRecord]:
        """Return the records starting at `first`, if any. Raises KeyError if `first` was trimmed."""

    def read_chunk(self, cursor: bytes, *, bytes_max: int) -> CopyChunk:
        """Return the applied rows after `cursor`, including tombstones. An empty cursor means the start."""

    def begin_copy(self, start: int, start_epoch: int) -> None:
        """Delete all rows and records, mark the store incomplete, and set `applied` and `last` to `start`."""

    def merge_chunk(self, chunk: CopyChunk) -> None:
        """Merge copied rows, keeping the higher version of each. Advances `copy_cursor` and `copy_read_at`.

        Durable only with the next append, epoch or `finish_copy`. After power loss the copy resumes at an earlier
        cursor.
        """

    def finish_copy(self) -> None:
        """Mark the store complete."""

    def try_write(self) -> None:
        """Probe the disk with a durable no-op write. Fails if an append would fail or the disk is nearly full."""

    def digest(self) -> Digest:
        """Return the digest of the applied rows."""

    def stats(self) -> StoreStats:
        """Return size statistics. Cheap enough to call every few seconds."""

    def scrub(self, cursor: bytes) -> bytes:
        """Verify the next batch of stored data and return the next cursor. Raises CorruptData.

        A pass starts and ends with an empty cursor.
        """

    def reader(self) -> Reader:
        """Return the shared reader, which is closed with the store."""

    def close(self) -> None: ...
