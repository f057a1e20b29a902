"""Convert between replication.proto messages and the values used by replicas and stores."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from xxhash import xxh3_64_intdigest

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import Monotonic, WallMs
from worker_agent.cluster.replication.interface import ReplicaRole, ShardView
from worker_agent.cluster.storage.interface import CopyChunk, Digest, LogRecord, StorePosition

RECORD_OVERHEAD_BYTES = 32
"""Approximate wire size of a record without its payload."""


def to_us(moment: Monotonic) -> int:
    """Convert to microseconds, rounding down so that leases expire early rather than late."""
    return max(int(moment * 1e6), 0)


def record_bytes(record: LogRecord) -> int:
    """Estimate a record's wire size."""
    return len(record.payload) + RECORD_OVERHEAD_BYTES


def records_to_proto(records: Iterable[LogRecord]) -> list[replication_pb2.Record]:
    """Encode records for an Append."""
    return [
        replication_pb2.Record(
            sequence=record.sequence, epoch=record.epoch, time_unix_ms=record.time_ms, payload=record.payload
        )
        for record in records
    ]


def record_from_proto(record: replication_pb2.Record) -> LogRecord:
    """Decode a log record."""
    return LogRecord(record.sequence, record.epoch, WallMs(record.time_unix_ms), record.payload)


def fill_digest(append: replication_pb2.Append, digest: Digest) -> None:
    """Set the primary's digest in an Append."""
    append.has_digest, append.digest_sequence = True, digest.sequence
    append.digest, append.digest_rows = digest.value, digest.rows


def digest_from_proto(append: replication_pb2.Append) -> Digest | None:
    """Return the digest in an Append, or None if it has none."""
    if not append.has_digest:
        return None
    return Digest(append.digest_sequence, append.digest, append.digest_rows)


def position_to_proto(position: StorePosition, sent_at_us: int) -> replication_pb2.ReplicaPosition:
    """Encode a store's position as the response to a probe."""
    message = replication_pb2.ReplicaPosition(
        last_sequence=position.last,
        last_epoch=position.last_epoch,
        applied_sequence=position.applied,
        is_complete=position.is_complete,
        sent_at_us=sent_at_us,
    )
    if not position.is_complete:
        message.copy_start_sequence = position.copy_start
        message.copy_cursor = position.copy_cursor
    return message


def fill_chunk(message: replication_pb2.CopyChunk, chunk: CopyChunk, start: int, start_epoch: int) -> None:
    """Encode a chunk and its checksum into `message`."""
    message.start_sequence = start
    message.start_epoch = start_epoch
    message.cursor = chunk.cursor
    message.next_cursor = chunk.next_cursor
    message.is_last = chunk.is_last
    message.read_at_sequence = chunk.read_at
    message.rows = chunk.rows
    message.row_count = chunk.count
    message.checksum = xxh3_64_intdigest(chunk.rows)


def chunk_from_proto(chunk: replication_pb2.CopyChunk) -> CopyChunk | None:
    """Decode a chunk, or return None if its checksum does not match."""
    if xxh3_64_intdigest(chunk.rows) != chunk.checksum:
        return None
    return CopyChunk(
        chunk.cursor, chunk.next_cursor, chunk.is_last, chunk.read_at_sequence, chunk.row_count, chunk.rows
    )


@dataclass(frozen=True, slots=True)
class ReceivedHandoff:
    """A received Handoff message: the primary of `epoch` has stopped permanently."""

    epoch: int
    last: int
    """Sequence number of the old primary's last log record."""
    last_epoch: int
    """Epoch of the old primary's last log record."""
    holders: tuple[str, ...]
    """All in-sync workers if each has the whole log on disk, which is then committed. Otherwise empty."""
    successor: str
    """The next primary; empty if the masters choose it."""
    leases: Mapping[str, Monotonic]
    """Expiry times of the transferred leases by granting worker, on the successor's clock."""

    def view_of_successor(self, view: ShardView) -> ShardView:
        """Return the successor's view after the cutover. `view` may be older than the handoff."""
        return replace(
            view, epoch=self.epoch + 1, role=ReplicaRole.PRIMARY, primary=self.successor, in_sync=self.holders,
            joining=(), handoff_to="",
        )  # fmt: skip


def handoff_from_proto(epoch: int, handoff: replication_pb2.Handoff) -> ReceivedHandoff:
    """Decode a Handoff message received in `epoch`."""
    leases = {node_id: Monotonic(until_us / 1e6) for node_id, until_us in handoff.lease_until_us.items()}
    return ReceivedHandoff(
        epoch, handoff.last_sequence, handoff.last_epoch, tuple(handoff.holders), handoff.successor, leases
    )
