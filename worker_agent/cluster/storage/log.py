"""A store's replication log table: reading, appending, truncating and trimming.

Each record has a CRC-32 over its position, time and payload, which is verified on every read. Functions that modify the
log must be called inside a transaction.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from pathlib import Path

from coordinator.common.model import WallMs
from worker_agent.cluster.storage.codec import record_crc
from worker_agent.cluster.storage.database import execute_batched
from worker_agent.cluster.storage.files import corruption_error
from worker_agent.cluster.storage.interface import LogRecord

SEQUENCE_MAX = (1 << 63) - 1

_READ = "SELECT sequence, epoch, time_ms, payload, crc FROM log WHERE sequence BETWEEN ? AND ? ORDER BY sequence"
_ADD = "INSERT INTO log(sequence, epoch, time_ms, payload, crc) VALUES {}"


def log_bounds(connection: sqlite3.Connection, path: Path, applied: int) -> tuple[int, int, int]:
    """Return `(first sequence, last sequence, applied payload bytes)`. Raises CorruptData if records are missing."""
    first, last, count = connection.execute("SELECT min(sequence), max(sequence), count(*) FROM log").fetchone()
    if not count:
        return applied + 1, applied, 0
    if count != last - first + 1 or first > applied + 1 or last < applied:
        raise corruption_error(
            path, f"the log has {count} records from {first} to {last}, with applied sequence {applied}"
        )
    sizes = "SELECT coalesce(sum(length(payload)), 0) FROM log WHERE sequence <= ?"
    return first, last, connection.execute(sizes, (applied,)).fetchone()[0]


def log_records(
    connection: sqlite3.Connection, path: Path, first: int, last: int = SEQUENCE_MAX
) -> Iterator[LogRecord]:
    """Yield the existing records from `first` to `last`, inclusive. Raises CorruptData for a bad checksum or a gap."""
    previous = 0
    for sequence, epoch, time_ms, payload, crc in connection.execute(_READ, (first, last)):
        record = LogRecord(sequence, epoch, WallMs(time_ms), payload)
        if record_crc(record) != crc or (previous and sequence != previous + 1):
            raise corruption_error(path, f"log record {sequence} does not match its checksum or follows a gap")
        previous = sequence
        yield record


def add_records(connection: sqlite3.Connection, records: Sequence[LogRecord]) -> None:
    """Insert records. The caller must ensure that they are consecutive."""
    execute_batched(
        connection,
        _ADD,
        [(record.sequence, record.epoch, record.time_ms, record.payload, record_crc(record)) for record in records],
    )


def delete_after(connection: sqlite3.Connection, last: int) -> None:
    """Delete the records after `last`."""
    connection.execute("DELETE FROM log WHERE sequence > ?", (last,))


def delete_through(connection: sqlite3.Connection, last: int) -> None:
    """Delete the records up to and including `last`, which must be applied."""
    connection.execute("DELETE FROM log WHERE sequence <= ?", (last,))


def trim(
    connection: sqlite3.Connection, first: int, applied: int, log_bytes: int, *, records_kept: int, bytes_kept: int
) -> tuple[int, int]:
    """Delete the oldest applied records if their count or size exceeds its limit.

    Trims to 7/8 of the limits, so that trimming is infrequent. Returns the new first sequence and the payload bytes of
    the remaining applied records.
    """
    if applied + 1 - first <= records_kept and log_bytes <= bytes_kept:
        return first, log_bytes
    records_kept, bytes_kept = records_kept * 7 // 8, bytes_kept * 7 // 8
    sizes = connection.execute("SELECT length(payload) FROM log WHERE sequence <= ? ORDER BY sequence", (applied,))
    while applied + 1 - first > records_kept or log_bytes > bytes_kept:
        log_bytes -= sizes.fetchone()[0]
        first += 1
    sizes.close()
    connection.execute("DELETE FROM log WHERE sequence < ?", (first,))
    return first, log_bytes
