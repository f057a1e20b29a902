"""The key index: find the rows with a given key prefix among all users of a shard. Pure.

Rows are stored by user, so a question such as "whose timer is due?" would otherwise read every user. A partial SQLite
index has the keys with one of `INDEXED_PREFIXES`, ordered by key and then by user.

SQLite writes it in the same transaction as the rows. So it is in no log record, chunk or backup: every replica, child
of a split and restored shard derives its own. A store without it builds it when it is opened.

An entry has no value and no checksum. Read the value with `Reader.get`, which verifies it. The scrub finds a row that
the index lacks, and a last copy then rebuilds it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from coordinator.common.model import blob_layout
from coordinator.common.model.keys import (
    JOURNAL_PREFIX,
    SCHEDULE_PREFIX,
    SECRET_PREFIX,
    TIMER_PREFIX,
)

INDEXED_PREFIXES = (
    # worker_agent/tasks/owner/store/rows.py describes these.
    f"{JOURNAL_PREFIX}live/",
    f"{JOURNAL_PREFIX}index/",
    f"{JOURNAL_PREFIX}totals",
    f"{JOURNAL_PREFIX}outbox/",
    f"{JOURNAL_PREFIX}resident/",
    TIMER_PREFIX,
    SECRET_PREFIX,
    SCHEDULE_PREFIX,
    blob_layout.HEAD,
    blob_layout.TRASH,
)
INDEX_NAME = "keys_1"
"""Name of the SQLite index. Change it whenever INDEXED_PREFIXES changes, so that existing stores build a new index."""


class IndexedKey(NamedTuple):
    """One entry of the index. The tuples sort like the index, because Python sorts strings like their UTF-8 bytes."""

    key: str
    user: str


def _has_prefix(prefix: str) -> str:
    start = prefix.encode().hex()
    return f"key BETWEEN x'{start}' AND x'{start}ff'"  # 0xff never occurs in UTF-8.


# The CASE keeps the query planner from treating each prefix as a range to scan.
IS_INDEXED = f"CASE WHEN {' OR '.join(map(_has_prefix, INDEXED_PREFIXES))} THEN value IS NOT NULL END"
"""The index's condition. SQLite uses the index only for a query that repeats it."""
INDEX_SCHEMA = f"CREATE INDEX {INDEX_NAME} ON entries(key, user) WHERE {IS_INDEXED};"
FROM_INDEX = f"FROM entries INDEXED BY {INDEX_NAME} WHERE {IS_INDEXED}"


def check_indexed(prefix: str) -> None:
    """Raise ValueError unless the index has all keys with a prefix."""
    if not prefix.startswith(INDEXED_PREFIXES):
        raise ValueError(f"keys with the prefix {prefix!r} are not indexed; add it to INDEXED_PREFIXES")


def select_page(
    entries: Iterable[IndexedKey], prefix: str, limit: int, *, after: IndexedKey | None, is_reversed: bool
) -> list[IndexedKey]:
    """Filter, sort and limit in-memory index entries, as `Reader.scan_index` does with stored ones."""
    check_indexed(prefix)
    found = [each for each in entries if each.key.startswith(prefix)]
    if after and is_reversed:
        found = [each for each in found if each < after]
    elif after:
        found = [each for each in found if each > after]
    return sorted(found, reverse=is_reversed)[:limit]
