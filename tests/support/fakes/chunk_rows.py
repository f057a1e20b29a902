"""Convert between a copy chunk and a list of rows, for the model store and for tests that inspect chunks."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from typing import cast

from worker_agent.cluster.storage.chunks import TABLES, attached
from worker_agent.cluster.storage.codec import (
    TABLE_ENTRIES,
    TABLE_REQUESTS,
    request_digest,
    row_digest,
    to_stored,
    user_hash,
)

Row = tuple[int, bytes, bytes, int, bytes | int | None]
"""Table, user, key or request id, version, and the value (None for a tombstone) or the time."""


def pack_rows(rows: Iterable[Row]) -> bytes:
    """Pack rows, given in store order, into a chunk as the store would."""
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection, attached(connection) as make_image:
        for statement in (*TABLES, "BEGIN"):
            connection.execute(statement)
        for table, user, key, version, value in rows:
            if table == TABLE_ENTRIES:
                assert not isinstance(value, int)
                name, digest = "entries", row_digest(user, key, version, value)
            else:
                assert isinstance(value, int)
                name, digest = "requests", request_digest(user, key, version, value)
            connection.execute(
                f"INSERT INTO chunk.{name} VALUES (?, ?, ?, ?, ?, ?)",
                (user_hash(user), user, key, version, value, to_stored(digest)),
            )
        connection.execute("COMMIT")
        return make_image()


def unpack_rows(packed: bytes) -> list[Row]:
    """Return a chunk's rows in store order."""
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection, attached(connection, packed):
        return [
            cast(Row, (table, *row))
            for table, name in ((TABLE_ENTRIES, "entries"), (TABLE_REQUESTS, "requests"))
            for _, *row, _ in connection.execute(f"SELECT * FROM chunk.{name} ORDER BY rowid").fetchall()
        ]
