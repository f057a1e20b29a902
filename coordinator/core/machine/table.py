"""Generic replicated tables for features.

A `Table` object is a typed handle and holds no data. Rows are immutable values in `State.tables`, so a refused command
rolls back by dropping its draft.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message

from coordinator.core.machine.draft import Draft
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.state import Change, State

_EMPTY: Map[Any, Any] = Map()


@dataclass(frozen=True)
class _NamedMap[Key, Row]:
    name: str

    def of(self, source: State | Draft) -> Map[Key, Row]:
        """Return the rows in a state or draft."""
        return source.tables.get(self.name, _EMPTY)

    def store(self, draft: Draft, rows: Map[Key, Row]) -> None:
        """Replace all rows in a draft without emitting change events."""
        if rows:
            draft.tables = draft.tables.set(self.name, rows)
        elif self.name in draft.tables:
            draft.tables = draft.tables.delete(self.name)

    def with_rows(self, state: State, rows: Map[Key, Row]) -> State:
        """Return a copy of the state with all rows replaced."""
        draft = Draft(state, state.index, state.time_ms, "")
        self.store(draft, rows)
        return draft.finish()


@dataclass(frozen=True)
class Table[Key, Row](_NamedMap[Key, Row]):
    """Rows by key, saved in the repeated field of the `Snapshot` message that has the table's name."""

    key: Callable[[Row], Key]
    to_proto: Callable[[Row], Message]
    from_proto: Callable[[Any], Row]
    changed: Callable[[Any, Any], Change]
    """The `RowChanged` subclass that notifies controllers of a changed row. Called with (old row, new row)."""
    sorted_keys: Callable[[State], Iterable[Key]] | None = None
    """For large tables: yields keys in order from an index, because one long sort holds the GIL and stalls Raft."""

    def put(self, draft: Draft, row: Row) -> None:
        """Insert or replace a row and emit a change event, unless the row is unchanged."""
        rows, key = self.of(draft), self.key(row)
        before = rows.get(key)
        if row != before:
            self.store(draft, rows.set(key, row))
            draft.changes.append(self.changed(before, row))

    def delete(self, draft: Draft, key: Key) -> None:
        """Delete a row and emit a change event, unless there is no such row."""
        rows = self.of(draft)
        if key in rows:
            self.store(draft, rows.delete(key))
            draft.changes.append(self.changed(rows[key], None))

    def sorted_rows(self, state: State) -> Iterator[Row]:
        """Yield the rows in key order."""
        rows = self.of(state)
        if self.sorted_keys is None:
            return iter(rows.values())
        return (rows[key] for key in self.sorted_keys(state))


@dataclass(frozen=True)
class Index[Key, Row](_NamedMap[Key, Row]):
    """A map derived from tables. Handlers keep it current with `store`; it is not saved in snapshots."""

    build: Callable[[State], Mapping[Key, Row]]
    """Computes the index from scratch, after a snapshot is loaded and for validation."""
