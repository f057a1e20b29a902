"""The rows of one LangGraph thread, and their stored form. No I/O."""

from __future__ import annotations

import base64
import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import takewhile
from typing import Any, Literal, NamedTuple

import ormsgpack

from worker_agent.integrations.langgraph.pieces import Pieces, Ref

CHECKPOINT, METADATA, VALUE = "__checkpoint__", "__metadata__", "__value__"
"""Names in `Row.refs`. The other names in a checkpoint's row are its channels."""


class Row(NamedTuple):
    """One fact about a thread. A later row with the same key replaces it.

    | kind       | id           | info                                                                          |
    | checkpoint | checkpoint   | parent                                                                        |
    | write      | checkpoint   | task path, task, index, channel                                               |
    | transcript | transcript   | base, parent transcript                                                       |
    | answers    | a tool call  | whether it has stopped at a question of its own                               |
    | result     | a tool call  | whether it has used `@task`s                                                  |
    | run        | a run        | holder, whether that is serial; empty if the run has ended and cut off no node |
    """

    kind: Literal["checkpoint", "write", "transcript", "answers", "result", "run"]
    namespace: str
    id: str
    info: list[Any]
    refs: dict[str, Ref]


class ThreadIndex:
    """An index of rows. Their order counts, not that of the checkpoint ids, which come from the workers' clocks."""

    def __init__(self, pieces: Pieces, rows: Iterable[Row] = ()) -> None:
        self.pieces = pieces
        self.rows: list[Row] = []
        self.checkpoints: dict[tuple[str, str], Row] = {}
        self.latest: dict[str, Row] = {}
        """The newest checkpoint of each namespace."""
        self.run: Row | None = None
        """The newest row of kind run."""
        self._others: defaultdict[tuple[str, str, str], list[Row]] = defaultdict(list)
        self.add(rows)

    def add(self, rows: Iterable[Row]) -> None:
        """Append rows."""
        for row in rows:
            self.rows.append(row)
            if row.kind == "run":
                self.run = row
            if row.kind != "checkpoint":
                self._others[row.kind, row.namespace, row.id].append(row)
                continue
            if (row.namespace, row.id) not in self.checkpoints or self.latest[row.namespace].id == row.id:
                self.latest[row.namespace] = row
            self.checkpoints[row.namespace, row.id] = row

    def find(self, kind: str, namespace: str, row_id: str) -> list[Row]:
        """Return the rows with a key, oldest first. Not for checkpoints."""
        return self._others.get((kind, namespace, row_id), [])

    def since(self, row: Row) -> list[Row]:
        """Return the rows that follow one."""
        return [*takewhile(lambda each: each is not row, reversed(self.rows))][::-1]

    def writes(self, checkpoint: Row) -> list[Row]:
        """Return the pending writes of a checkpoint in LangGraph's order. Only special channels can be overwritten."""
        by_index: dict[tuple[str, int], Row] = {}
        for row in self.find("write", checkpoint.namespace, checkpoint.id):
            _, task_id, index, _ = row.info
            if index < 0 or (task_id, index) not in by_index:
                by_index[task_id, index] = row
        return sorted(by_index.values(), key=lambda row: row.info[:3])


def pack(rows: Iterable[Row], pieces: Mapping[bytes, bytes], extra: Any) -> str:
    """Return rows, pieces and other plain data as compressed text."""
    plain = [[[*row[:4], {name: list(ref) for name, ref in row.refs.items()}] for row in rows], list(pieces.items())]
    return base64.b64encode(zlib.compress(ormsgpack.packb([*plain, extra]), 1)).decode()


def unpack(text: str) -> tuple[list[Row], dict[bytes, bytes], Any]:
    """Reverse `pack`."""
    rows, pieces, extra = ormsgpack.unpackb(zlib.decompress(base64.b64decode(text)))
    return (
        [Row._make([*row[:4], {name: Ref(*ref) for name, ref in row[4].items()}]) for row in rows],
        dict(pieces),
        extra,
    )
