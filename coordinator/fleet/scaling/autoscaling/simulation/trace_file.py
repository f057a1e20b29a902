"""Read CSV or JSON Lines as rows of strings, with the time in the first column. trace.py interprets them."""

from __future__ import annotations

import csv
import json
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from coordinator.common.model.errors import InvalidRequest

_TIME_FIELDS = ("timestamp", "time")


class TraceRow(NamedTuple):
    """A row of data, with its line number for error messages."""

    line: int
    cells: list[str]


class TraceFile(NamedTuple):
    """The names of the columns, and at least two rows."""

    header: list[str]
    rows: list[TraceRow]


def read_trace_file(path: Path) -> TraceFile:
    """Read a file in either format. Raises InvalidRequest."""
    try:
        with path.open(encoding="utf-8-sig", errors="replace", newline="") as file:
            is_json = file.read(1_024).lstrip().startswith("{")
            file.seek(0)
            return _read_json_lines(path, file) if is_json else _read_csv(path, file)
    except OSError as error:
        raise InvalidRequest(f"cannot read {path}: {error.strerror}") from None


def _read_csv(path: Path, lines: Iterable[str]) -> TraceFile:
    """Read CSV. Without a header, the columns are numbered from 1."""
    reader = csv.reader(lines, strict=True)
    try:
        rows = [TraceRow(reader.line_num, [cell.strip() for cell in cells]) for cells in reader if cells]
    except csv.Error as error:
        raise InvalidRequest(f"{path}:{reader.line_num}: invalid CSV: {error}") from None
    header: list[str] = []
    if rows:
        first_cell = rows[0].cells[0]
        if not first_cell[:1].isdigit():  # Every format of a time starts with a digit.
            header = rows.pop(0).cells
    if len(rows) < 2:
        raise InvalidRequest(f"{path}:{reader.line_num + 1}: a trace needs at least two rows of data")
    if not header:
        header = [str(index + 1) for index in range(len(rows[0].cells))]
    return TraceFile(header, rows)


def _read_json_lines(path: Path, lines: Iterable[str]) -> TraceFile:
    """Read JSON Lines. The fields of the first object are the columns."""
    header: list[str] = []
    rows = []
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            record = json.loads(line)
        except ValueError, RecursionError:
            record = None
        if not record or not isinstance(record, dict):
            raise InvalidRequest(f"{path}:{number}: invalid JSON Lines; write one object with a time on each line")
        if not header:
            time_fields = [name for name in record if name.lower() in _TIME_FIELDS]
            header = time_fields + [name for name in record if name not in time_fields]
        cells = ["" if record.get(name) is None else str(record[name]) for name in header]
        rows.append(TraceRow(number, cells))
    if len(rows) < 2:
        raise InvalidRequest(f"{path}:{rows[0].line + 1}: a trace needs at least two rows of data")
    return TraceFile(header, rows)
