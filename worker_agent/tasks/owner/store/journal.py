"""A task's arguments, and its three logs: steps, output and log lines. No I/O.

Entries are numbered from 1, and the task's row has the length of each log. A log row has consecutive entries, and its
key ends with the index of its last one, so a scan after index N starts at the row that has entry N + 1.

Rows with several entries are compressed. A streamed word of 5 bytes is an entry of 60, which mostly repeats the one
before. And the step of a model call repeats the reply in the call's record.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from coordinator.api.v1.journal_pb2 import JournalBatch, TaskRow
from coordinator.api.v1.task_pb2 import JournalEntry
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.store.rows import ARGUMENTS, LINES, OUTPUTS, PAGE_BYTES, RETRACTIONS, STEPS, log_prefix
from worker_agent.tasks.owner.store.tenant import Tenant

INLINE_CHARS = 512
"""The longest arguments that are stored within a task's row.

Longer ones get a row of their own, because a running task's row is rewritten with each step.
"""
ROW_BYTES = 256 << 10
"""The uncompressed size at which a journal row (a JournalBatch) is full, and further entries start a new row."""
TAIL_BYTES = 768
"""The size up to which new entries are merged into a log's last row. Each merge writes the whole row again."""
TAIL_CONTENT_BYTES = 8 << 10
"""The uncompressed size up to which new output is merged into the output log's last row.

Each merge compresses the whole row again.
"""
PAGE_ENTRIES = 1_000
_SCAN_ROWS = 16
_ENTRY_OVERHEAD_BYTES = 2
"""The size of a journal entry's protobuf tag and length. With it, even an empty entry counts towards the limits."""
_INDEX_CHARS = 8


# Arguments


def move_arguments_out(tenant: Tenant, row: TaskRow) -> None:
    """Give a new task's arguments a row of their own."""
    arguments = row.task.arguments.encode()
    tenant.put(log_prefix(row) + ARGUMENTS, arguments)
    row.log_bytes = len(arguments)
    row.task.arguments = ""


def read_arguments(tenant: Tenant, row: TaskRow) -> str:
    """Return a task's arguments."""
    if row.task.arguments:
        return row.task.arguments
    stored = tenant.get(log_prefix(row) + ARGUMENTS)
    return stored.decode() if stored else ""


# Logs


def log_length(row: TaskRow, log: str) -> int:
    """Return the number of stored entries in STEPS, OUTPUTS or LINES."""
    return {STEPS: row.steps, OUTPUTS: row.task.outputs, LINES: row.lines}[log]


def read_log(tenant: Tenant, row: TaskRow, log: str, *, after: int) -> list[bytes]:
    """Return a page of the stored entries that follow index `after`; empty at the end."""
    prefix = log_prefix(row) + log
    length = log_length(row, log)
    entries: list[bytes] = []
    size_bytes = 0
    read_until = after
    while read_until < length and size_bytes < PAGE_BYTES and len(entries) < PAGE_ENTRIES:
        page = tenant.scan(prefix, f"{prefix}{read_until:08x}", min(_SCAN_ROWS, length - read_until))
        if not page:
            break
        for stored in page:
            if size_bytes >= PAGE_BYTES:
                break
            # The first row may start before `after`, so count from its end.
            unread = _index_in(stored.key) - read_until
            batch = decode_batch(stored.value)
            entries += batch.entries[-unread:]
            size_bytes += batch.ByteSize()
            read_until = after + len(entries)
    return entries


def read_outputs(tenant: Tenant, row: TaskRow, *, after: int) -> list[JournalEntry]:
    """Return a page of the stored output entries after index `after`, decoded. They were validated on arrival."""
    return list(map(JournalEntry.FromString, read_log(tenant, row, OUTPUTS, after=after)))


def decode_batch(stored: bytes) -> JournalBatch:
    """Parse a stored journal row, decompressing it if necessary."""
    batch = JournalBatch.FromString(stored)
    return JournalBatch.FromString(zlib.decompress(batch.compressed)) if batch.compressed else batch


def _compress(plain: bytes) -> bytes:
    """Return a serialized JournalBatch in compressed form, or unchanged if compression does not shorten it."""
    compressed = JournalBatch(compressed=zlib.compress(plain, level=1)).SerializeToString()
    return min(plain, compressed, key=len)


def _index_in(key: str) -> int:
    return int(key[-_INDEX_CHARS:], 16)


# Retractions


def put_retraction(tenant: Tenant, row: TaskRow, retraction: JournalEntry, *, index: int) -> None:
    """Store a copy of the output entry with this index, which retracts earlier ones."""
    row.has_retractions = True
    tenant.put(f"{log_prefix(row)}{RETRACTIONS}{index:08x}", retraction.value.encode())


def next_retraction(tenant: Tenant, row: TaskRow, *, after: int) -> int | None:
    """Return the index of the first retraction that follows index `after`."""
    prefix = log_prefix(row) + RETRACTIONS
    page = tenant.scan(prefix, f"{prefix}{after:08x}", 1)
    return _index_in(page[0].key) if page else None


def retracted_indexes(tenant: Tenant, row: TaskRow) -> Iterator[int]:
    """Yield the indexes of all output that a task has retracted."""
    prefix = log_prefix(row) + RETRACTIONS
    after = ""
    while page := tenant.scan(prefix, after):
        for stored in page:
            yield from json.loads(stored.value)
        after = page[-1].key


class _Tail(NamedTuple):
    """The last row of a log."""

    entries: Sequence[bytes]
    saved_bytes: int
    """The number of bytes that compression has saved in this row."""


class UnsavedJournal:
    """What a running attempt has added to its journal, and the owner has only in memory."""

    def __init__(self, tenant: Tenant, row: TaskRow) -> None:
        self._tenant = tenant
        self._row = row
        self.steps: list[bytes] = []
        self.lines: list[bytes] = []
        self.outputs: list[JournalEntry] = []
        self.consumed: list[str] = []
        """The ids of the signals that the handler has taken."""
        self.size_bytes = 0
        """The total size of the `AttemptWrite` messages whose entries are not stored yet."""
        self._tails: dict[str, _Tail] = {}
        """By log (STEPS, OUTPUTS or LINES), its last stored row, while that is small enough to take new entries."""

    def write(self) -> None:
        """Write the logs, and update the task's row to match. The caller must store that row in the same batch."""
        row = self._row
        if self.steps:
            row.steps = self._append(STEPS, row.steps, self.steps)
            self.steps = []
        if self.lines:
            row.lines = self._append(LINES, row.lines, self.lines)
            self.lines = []
        if self.outputs:
            entries = [each.SerializeToString() for each in self.outputs]
            before_bytes = row.log_bytes - row.log_bytes_saved
            row.task.outputs = self._append(OUTPUTS, row.task.outputs, entries)
            if row.task.cluster_version:  # An older task is never trimmed.
                row.output_bytes += row.log_bytes - row.log_bytes_saved - before_bytes
            self.outputs = []
        if self.consumed:
            lifecycle.drop_signals(row, set(self.consumed))
            self.consumed = []
        self.size_bytes = 0

    def _append(self, log: str, length: int, entries: Sequence[bytes]) -> int:
        """Add entries to a log that has `length` of them, and return its new length."""
        prefix = log_prefix(self._row) + log
        tail = self._tails.pop(log, None)
        if tail:
            tail_bytes = sum(map(len, tail.entries))
            # Output shrinks to about a tenth.
            joined_bytes_max = TAIL_CONTENT_BYTES if log == OUTPUTS else TAIL_BYTES
            if tail_bytes + sum(map(len, entries)) <= joined_bytes_max:
                # Delete the last row, and write its entries again with the new ones.
                self._tenant.put(f"{prefix}{length:08x}", None)
                self._row.log_bytes -= tail_bytes + _ENTRY_OVERHEAD_BYTES * len(tail.entries) + len(prefix)
                self._row.log_bytes_saved -= tail.saved_bytes
                length -= len(tail.entries)
                entries = [*tail.entries, *entries]

        start = 0
        size_bytes = 0
        for end, entry in enumerate(entries, 1):
            size_bytes += len(entry) + _ENTRY_OVERHEAD_BYTES
            if size_bytes >= ROW_BYTES or end == len(entries):
                batch = entries[start:end]
                plain = JournalBatch(entries=batch).SerializeToString()
                is_worth_compressing = len(batch) > 1 and size_bytes > TAIL_BYTES
                stored = _compress(plain) if is_worth_compressing else plain
                saved_bytes = max(0, size_bytes - len(stored))
                self._tenant.put(f"{prefix}{length + end:08x}", stored)
                self._row.log_bytes += size_bytes + len(prefix)
                self._row.log_bytes_saved += saved_bytes
                if end == len(entries) and len(stored) < TAIL_BYTES:
                    self._tails[log] = _Tail(batch, saved_bytes)
                start = end
                size_bytes = 0
        return length + len(entries)
