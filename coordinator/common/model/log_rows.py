"""Read a log from its user's hidden rows, in a shard or in a backup. Pure.

worker_agent/cluster/state/logs.py describes the rows, and writes them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from typing import Protocol

from coordinator.api.v1.state_log_pb2 import LogHead, LogRow
from coordinator.api.v1.state_pb2 import LogPage, LogRange
from coordinator.common.model.keys import LOG_PREFIX
from coordinator.common.model.logs import PAGE_ENTRIES_MAX

TOTALS, HEAD, ROWS, TRASH = (LOG_PREFIX + name for name in ("totals", "head/", "rows/", "trash/"))
PAGE_BYTES = 1 << 20
"""A page ends after the entry that reaches this size."""


class Row(Protocol):
    """One key of one user."""

    @property
    def key(self) -> str: ...

    @property
    def value(self) -> bytes: ...


class RowReader(Protocol):
    """Reads users' rows, including the hidden ones. Keys are in UTF-8 byte order."""

    def get(self, user: str, keys: Sequence[str]) -> Sequence[Row]:
        """Return the rows for the keys that exist, in request order."""

    def keys(self, user: str, limit: int, prefix: str = "", from_key: str = "") -> Sequence[str]:
        """Return the first `limit` keys with a prefix, from `from_key` on."""

    def scan(self, user: str, from_key: str, prefix: str, limit: int) -> Sequence[Row]:
        """Return the first `limit` rows with a prefix, from `from_key` on."""


def log_head_key(key: str) -> str:
    """Return the key of the LogHead of the log under a state key."""
    return HEAD + hashlib.blake2b(key.encode(), digest_size=16).hexdigest()  # The key itself may leave no room.


def log_rows_prefix(log_id: int) -> str:
    """Return the prefix of a log's rows."""
    return f"{ROWS}{log_id:012x}/"


def log_row_key(log_id: int, end: int) -> str:
    """Return the key of the row whose entries end before a position."""
    return f"{log_rows_prefix(log_id)}{end:012x}"


def read_page(reader: RowReader, user: str, key: str, wanted: LogRange) -> LogPage | None:
    """Return a page of a log, or None if the key holds no log."""
    if not (found := reader.get(user, [log_head_key(key)])):
        return None
    head = LogHead.FromString(found[0].value)
    end = min(head.end, wanted.end) if wanted.HasField("end") else head.end
    start = max(head.first, end - wanted.last if wanted.HasField("last") else wanted.start)
    page = LogPage(id=head.id, first=head.first, end=head.end, start=start)
    count, size_bytes = min(end - start, wanted.limit, PAGE_ENTRIES_MAX), 0
    if count <= 0:
        return page
    step = min(count, 1 + PAGE_BYTES // head.row_bytes_max)
    for item in _scan(reader, user, log_row_key(head.id, start + 1), log_rows_prefix(head.id), step):
        row = LogRow.FromString(item.value)
        for value in row.values[start + len(page.values) - row.end :]:
            page.values.append(value)
            size_bytes += len(value)
            if len(page.values) == count or size_bytes >= PAGE_BYTES:
                return page
    return page


def _scan(reader: RowReader, user: str, from_key: str, prefix: str, step: int) -> Iterator[Row]:
    while True:
        yield from (items := reader.scan(user, from_key, prefix, step))
        if len(items) < step:
            return
        from_key = items[-1].key + "\0"
