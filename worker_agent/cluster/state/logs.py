"""Store a user's logs as hidden rows, and turn appends, trims and deletions into effects. No I/O.

    KEY                 LOG_MARKER, so that a log is listed and counted like any other key
    totals              the user's LogTotals
    head/HASH           the LogHead of the key with this hash
    rows/ID/END         a LogRow; a scan from a position finds the row that contains it
    trash/START         END: the rows from rows/START up to rows/END are no longer part of any log

The primary assigns positions, so appends never conflict. Every change rewrites `totals`, and so waits for the user's
previous one (writes.py). Trimming or deleting only moves the head and adds a range to the trash, which frees the
user's space at once. Each change then sweeps a bounded number of rows, more than it adds, and upkeep.py does the rest.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from coordinator.api.v1.state_log_pb2 import LogHead, LogRow, LogTotals
from coordinator.api.v1.state_pb2 import LogChange, Mutation
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.log_rows import ROWS, TOTALS, TRASH, log_head_key, log_row_key, log_rows_prefix
from coordinator.common.model.logs import LOG_MARKER, holds_log, holds_value
from worker_agent.cluster.storage.interface import Reader, StateItem, UserSize

ENTRY_OVERHEAD_BYTES = 32
"""Added to each entry's size, so that empty entries also reach the user's limit."""
ROW_BYTES = 16 << 10
"""Size up to which appended log entries are packed into one row. Only a row with a single entry is larger."""
SWEEP_ROWS = 128
SWEEP_BYTES = 256 << 10
"""Number and size of the discarded log rows that one write may delete, on top of as much as it writes itself.

The limits bound the write's time on the event loop that serves the shards.
"""
TRIM_BYTES_MAX = 16 << 20
"""Maximum total size of the rows that one write may load to find the new first entries of the logs that it trims."""


def read_totals(reader: Reader, user: str) -> LogTotals | None:
    """Return the totals of a user's logs, or None if the user has no log rows."""
    return next((LogTotals.FromString(item.value) for item in reader.get(user, [TOTALS])), None)


def stored_size(totals: LogTotals | None) -> UserSize:
    """Return the number and size of all the hidden rows of a user's logs."""
    if totals is None:
        return UserSize()
    return UserSize(totals.stored_rows + 1, totals.stored_bytes + len(TOTALS.encode()) + totals.ByteSize())


def has_log(reader: Reader, user: str, keys: Sequence[str]) -> bool:
    """Return whether any of the keys holds a log."""
    return bool(reader.get(user, [log_head_key(key) for key in keys]))


class LogWrite:
    """Computes the hidden rows to store and delete for one write's changes to a user's logs.

    None of the user's pending writes may touch this write's keys or `TOTALS`.
    """

    def __init__(self, reader: Reader, user: str, totals: LogTotals | None) -> None:
        self._reader = reader
        self._user = user
        self._totals = LogTotals()
        self._totals.MergeFrom(totals or self._totals)
        self._live_bytes_before = self._totals.live_bytes
        self._trash: dict[str, str] = {}
        self._loaded_bytes = 0
        self.rows: dict[str, bytes | None] = {}
        """The hidden rows to store, or to delete if None."""

    @property
    def added_bytes(self) -> int:
        """The net bytes of log entries that this write adds to the user's size; negative if it frees space."""
        return self._totals.live_bytes - self._live_bytes_before

    @property
    def has_trash(self) -> bool:
        """Whether rows of trimmed or deleted logs still await deletion after `finish`."""
        return self._totals.trash_ranges > 0

    def apply(self, mutation: Mutation) -> Mutation | None:
        """Apply a mutation of a visible key, and return the put or delete of that key's own row, if any.

        Raises:
            InvalidRequest: It puts a value in a log, or uses a value as a log.
        """
        key = mutation.key
        old = next(iter(self._reader.get(self._user, [log_head_key(key)])), None)
        head = LogHead.FromString(old.value) if old else None
        if head is not None and (mutation.delete or mutation.replaces):
            self._totals.live_bytes -= head.end_offset - head.first_offset
            self._trash[_suffix(log_row_key(head.id, head.first + 1))] = _suffix(log_rows_prefix(head.id + 1))
            head = None
        visible: Mutation | None = mutation
        if not mutation.HasField("log"):
            if head is not None:
                raise holds_log(key)
        elif head is not None:
            self._change(head, mutation.log)
            visible = None
        elif not mutation.replaces and self._reader.keys(self._user, 1, key) == [key]:
            raise holds_value(key)
        elif mutation.log.values:
            head = LogHead(id=max(self._totals.next_id, self._reader.applied() + 1))
            self._totals.next_id = head.id + 1
            self._change(head, mutation.log)
            visible = Mutation(key=key, put=LOG_MARKER)
        else:
            visible = Mutation(key=key, delete=True)
        if old or head is not None:
            self._set(log_head_key(key), old, None if head is None else head.SerializeToString())
        return visible

    def finish(self) -> None:
        """Complete `rows` with a bounded number of deletions of discarded log rows, and with the updated totals."""
        totals, rows_left = self._totals, SWEEP_ROWS + len(self.rows)
        bytes_left = SWEEP_BYTES + sum(len(value or b"") for value in self.rows.values())
        stored: dict[str, StateItem] = {}
        if totals.trash_ranges:
            items = self._reader.scan(self._user, "", TRASH, rows_left)
            items += self._reader.get(self._user, [TRASH + start for start in self._trash])
            stored = {item.key.removeprefix(TRASH): item for item in items}
        ranges = {start: item.value.decode() for start, item in stored.items()} | self._trash
        for start, end in ranges.items():
            is_swept = False
            if rows_left > 0 and bytes_left > 0:
                keys = [key for key in self._reader.keys(self._user, rows_left, ROWS, ROWS + start) if key < ROWS + end]
                is_swept, rows_left = len(keys) < rows_left, rows_left - max(1, len(keys))
                for key in keys:
                    if bytes_left <= 0:
                        is_swept = False
                    elif key not in self.rows:  # Ranges can overlap.
                        (item,) = self._reader.get(self._user, [key])
                        self._set(key, item, None)
                        bytes_left -= len(item.value)
            old = stored.get(start)
            if (old is not None) if is_swept else start in self._trash:
                self._set(TRASH + start, old, None if is_swept else end.encode())
                totals.trash_ranges += (not is_swept) - (old is not None)
        self.rows[TOTALS] = totals.SerializeToString() if totals.stored_rows else None

    def _change(self, head: LogHead, change: LogChange) -> None:
        values, live_bytes = list(change.values), head.end_offset - head.first_offset
        first = max(head.first, min(change.trim_before, head.end))
        if change.HasField("keep"):
            first = max(first, head.end + len(values) - change.keep)
        if first > head.first:
            self._trash[_suffix(log_row_key(head.id, head.first + 1))] = _suffix(log_row_key(head.id, first + 1))
            if first < head.end:
                head.first_offset = self._cut(head, first)
            else:
                values = values[first - head.end :]
                head.end, head.first_offset = first, head.end_offset
            head.first = first
        for batch in _batches(values):
            head.end += len(batch)
            head.end_offset += _size(batch)
            row = LogRow(values=batch, end=head.end, end_offset=head.end_offset).SerializeToString()
            head.row_bytes_max = max(head.row_bytes_max, len(row))
            self._set(log_row_key(head.id, head.end), None, row)
        self._totals.live_bytes += head.end_offset - head.first_offset - live_bytes

    def _cut(self, head: LogHead, first: int) -> int:
        """Remove the entries before position `first` from the row that contains it, and return its offset."""
        (item,) = self._reader.scan(self._user, log_row_key(head.id, first + 1), log_rows_prefix(head.id), 1)
        self._loaded_bytes += len(item.value)
        if self._loaded_bytes > TRIM_BYTES_MAX:
            raise InvalidRequest("the write trims too many logs with large entries; trim fewer at a time")
        row = LogRow.FromString(item.value)
        if dropped := len(row.values) - (row.end - first):
            del row.values[:dropped]
            self._set(item.key, item, row.SerializeToString())
        return row.end_offset - _size(row.values)

    def _set(self, key: str, old: StateItem | None, value: bytes | None) -> None:
        for sign, each in ((-1, old.value if old else None), (1, value)):
            if each is not None:
                self._totals.stored_rows += sign
                self._totals.stored_bytes += sign * (len(key.encode()) + len(each))
        self.rows[key] = value


def _suffix(row_key: str) -> str:
    return row_key.removeprefix(ROWS)


def _size(values: Sequence[bytes]) -> int:
    return sum(map(len, values)) + ENTRY_OVERHEAD_BYTES * len(values)


def _batches(values: list[bytes]) -> Iterator[list[bytes]]:
    start = size_bytes = 0
    for index, value in enumerate(values):
        if index > start and size_bytes + len(value) > ROW_BYTES:
            yield values[start:index]
            start, size_bytes = index, 0
        size_bytes += len(value) + ENTRY_OVERHEAD_BYTES
    if values:
        yield values[start:]
