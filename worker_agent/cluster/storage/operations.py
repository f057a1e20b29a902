"""The operations that can be queued for a store, and the events that report their results.

A replica issues the operations without doing any I/O itself, and queue.py runs them.
"""

from __future__ import annotations

from msgspec import Struct

from worker_agent.cluster.storage.interface import CopyChunk, Digest, LogRecord, StorePosition


class SeeEpoch(Struct, frozen=True):
    """`Store.see_epoch`."""

    epoch: int


class AppendRecords(Struct, frozen=True):
    """`Store.append`."""

    records: tuple[LogRecord, ...]


class TruncateLog(Struct, frozen=True):
    """`Store.truncate`."""

    last: int


class ApplyLog(Struct, frozen=True):
    """`Store.apply`; StoreDone carries the latest digest, which may be of an earlier position."""

    up_to: int
    keeps_tombstones: bool
    needs_digest: bool = False
    """Whether it must be that of `up_to`, which costs a flush. Pass the applied position to get only the digest."""


class ReadLog(Struct, frozen=True):
    """`Store.read_log`, for a peer or to learn the local tail's epochs; StoreDone carries the records.

    Fails with KeyError if `first` was compacted. The replica then reissues the operations dropped after it.
    """

    node_id: str
    first: int


class ReadChunk(Struct, frozen=True):
    """`Store.read_chunk` for a peer; StoreDone carries the chunk. The host may throttle it."""

    node_id: str
    cursor: bytes


class BeginCopy(Struct, frozen=True):
    """`Store.begin_copy`."""

    start: int
    start_epoch: int


class MergeChunk(Struct, frozen=True):
    """`Store.merge_chunk`."""

    chunk: CopyChunk


class FinishCopy(Struct, frozen=True):
    """`Store.finish_copy`."""


class TryWrite(Struct, frozen=True):
    """`Store.try_write`."""


StoreOperation = (
    SeeEpoch
    | AppendRecords
    | TruncateLog
    | ApplyLog
    | ReadLog
    | ReadChunk
    | BeginCopy
    | MergeChunk
    | FinishCopy
    | TryWrite
)


class StoreDone(Struct, frozen=True):
    """A store operation succeeded. Except for ReadChunk, operations complete in the order they were issued."""

    operation: StoreOperation
    position: StorePosition
    digest: Digest | None = None
    records: tuple[LogRecord, ...] = ()
    chunk: CopyChunk | None = None


class Flushed(Struct, frozen=True):
    """The store has computed the digest of its applied rows, between two operations."""

    digest: Digest


class StoreFailed(Struct, frozen=True):
    """A store operation failed. Unless it was a ReadChunk, all other pending operations are dropped unstarted.

    If `position` is None, the store cannot report its position and none of its contents can be trusted.
    """

    operation: StoreOperation
    error: Exception
    position: StorePosition | None
