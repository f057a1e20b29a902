"""The operations that can be queued for a store, and the events that report their results.

A replica issues the operations without doing any I/O itself, and queue.py runs them.
"""

from __future__ import annotations

from msgspec import Struct

from worker_agent.cluster.storage.interface import CopyChunk, Digest, LogRecord, StorePosition


class SeeEpoch(Struct, frozen=True):
    """Persist `epoch` if it is the highest seen so far (`Store.see_epoch`)."""

    epoch: int


class AppendRecords(Struct, frozen=True):
    """Durably append records to the replication log (`Store.append`)."""

    records: tuple[LogRecord, ...]


class TruncateLog(Struct, frozen=True):
    """Delete the log records after the sequence `last` (`Store.truncate`)."""

    last: int


class ApplyLog(Struct, frozen=True):
    """Apply the log to the rows, through the sequence `up_to` (`Store.apply`).

    StoreDone carries the latest digest, which may be of an earlier position.
    """

    up_to: int
    keeps_tombstones: bool
    needs_digest: bool = False
    """Whether StoreDone must carry the digest as of `up_to`, which costs a buffer flush.

    To get only the digest, set `up_to` to the sequence that is already applied.
    """


class ReadLog(Struct, frozen=True):
    """`Store.read_log`, for a peer or to learn the local tail's epochs; StoreDone carries the records.

    Fails with KeyError if `first` was compacted. The replica then reissues the operations dropped after it.
    """

    node_id: str
    first: int


class ReadChunk(Struct, frozen=True):
    """Read the rows after `cursor` for a peer that is copying the store (`Store.read_chunk`).

    StoreDone carries the chunk. The shard's host may throttle these reads.
    """

    node_id: str
    cursor: bytes


class BeginCopy(Struct, frozen=True):
    """Empty the store so that it can receive a copy that begins at the sequence `start` (`Store.begin_copy`)."""

    start: int
    start_epoch: int


class MergeChunk(Struct, frozen=True):
    """Merge a chunk of rows copied from another replica into the store (`Store.merge_chunk`)."""

    chunk: CopyChunk


class FinishCopy(Struct, frozen=True):
    """Mark the store complete after it has received a whole copy (`Store.finish_copy`)."""


class TryWrite(Struct, frozen=True):
    """Test whether the disk accepts writes, with a durable no-op write (`Store.try_write`)."""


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
    """The write buffer was flushed to SQLite between two operations. Carries the new digest of the applied rows."""

    digest: Digest


class StoreFailed(Struct, frozen=True):
    """A store operation failed. Unless it was a ReadChunk, all other pending operations are dropped unstarted.

    If `position` is None, the store cannot report its position and none of its contents can be trusted.
    """

    operation: StoreOperation
    error: Exception
    position: StorePosition | None
