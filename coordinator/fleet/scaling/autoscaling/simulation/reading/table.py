"""Split CSV or JSON Lines into columns, without the titles, empty rows and closing remarks around the data."""

from __future__ import annotations

import csv
import io
import itertools
import json
import re
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from coordinator.fleet.scaling.autoscaling.simulation.reading import names
from coordinator.fleet.scaling.autoscaling.simulation.reading.dates import is_date, is_instant
from coordinator.fleet.scaling.autoscaling.simulation.reading.model import Column, Table, TraceError

_HEAD_ROWS = 100
"""How many rows are searched for the separator and the header."""
_JSON_FIELDS_MAX = 200
"""Only the most frequent fields become columns, so that a log with a new key on each line fits in memory."""
_SEPARATORS = "\t;|,"
"""The comma loses a tie, because it also occurs in numbers and dates."""
_SEPARATOR_LINE = re.compile(rf'"?sep=([{_SEPARATORS}])"?[\r\n]*')
_JSON_START = re.compile(r'\s*(?:\[\s*)?(?:\{\s*"|[\[{]\s*$)')
_DIGITS_AND_MARKS = re.compile(r"[+-]?\d[\d\s.,:/TZEe+-]*")
_TOO_SHORT = "a trace needs at least two rows of data"


class _Row(NamedTuple):
    line: int
    cells: list[str]

    @property
    def width(self) -> int:
        """The number of cells up to the last that is not empty."""
        return max(number for number, cell in enumerate(self.cells, 1) if cell)

    @property
    def has_digits(self) -> bool:
        return any(re.search(r"\d", cell) for cell in self.cells)


def read_table(text: str) -> Table:
    """Split a file in either format. Raises TraceError."""
    lines = io.StringIO(text, newline="").readlines()
    # The second line counts too, so that a comment above JSON is reported as such.
    first_lines = itertools.islice(filter(str.strip, lines), 2)
    if any(map(_JSON_START.match, first_lines)):
        return _read_json_lines(lines)
    return _read_csv(lines)


def _read_json_lines(lines: Sequence[str]) -> Table:
    decoder = json.JSONDecoder(parse_int=str, parse_float=str, parse_constant=str)
    records: dict[int, dict[str, object]] = {}
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        records[number] = _parse_record(decoder, line, number)
    if len(records) < 2:
        raise TraceError(len(lines) + 1, _TOO_SHORT)

    numbers = list(records)
    fields = Counter(itertools.chain.from_iterable(records.values()))
    columns = []
    for position, (name, _) in enumerate(fields.most_common(_JSON_FIELDS_MAX), 1):
        cells = [_json_cell(record.get(name)) for record in records.values()]
        columns.append(Column(position, name.strip(), cells, numbers))
    return Table(numbers[0], columns)


def _parse_record(decoder: json.JSONDecoder, line: str, number: int) -> dict[str, object]:
    remedy = "write one object with a time on each line, and nothing else"
    if line.lstrip().startswith("["):
        raise TraceError(number, f"invalid JSON Lines: an array; {remedy} (`jq -c '.[]'` converts an array)")
    try:
        record = decoder.decode(line)
    except json.JSONDecodeError as error:
        found = line[error.pos :].strip()[:30]
        raise TraceError(number, f"invalid JSON Lines at {found!r}: {error.msg}; {remedy}") from None
    except RecursionError:
        raise TraceError(number, "invalid JSON Lines: nested too deeply; delete the nested fields") from None
    if not record or not isinstance(record, dict):
        raise TraceError(number, f"invalid JSON Lines {line.strip()[:60]!r}; {remedy}")
    return record


def _json_cell(value: object) -> str:
    match value:
        case None:
            return ""
        case dict():
            return "{...}"
        case list():
            return "[...]"
        case _:
            return str(value).strip()


def _read_csv(lines: list[str]) -> Table:
    declared = _SEPARATOR_LINE.fullmatch(lines[0]) if lines else None
    if declared:
        separator = declared[1]
        lines = ["\n", *lines[1:]]
    else:
        separator = max(_SEPARATORS, key=lambda each: _rate_separator(lines[:_HEAD_ROWS], each))
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=True)
    try:
        rows = [_Row(reader.line_num, [cell.strip() for cell in cells]) for cells in reader]
    except csv.Error as error:
        raise TraceError(reader.line_num, f"invalid CSV: {error}; check the quotes up to this line") from None

    header, rows = _split_header([row for row in rows if any(row.cells)])
    while rows and not rows[-1].has_digits:  # Such as "The command completed successfully." from typeperf.
        rows.pop()
    if len(rows) < 2:
        raise TraceError(len(lines) + 1, _TOO_SHORT)
    first = header or rows[0]
    _fit_rows(rows, first, separator)
    numbers = [row.line for row in rows]
    columns = []
    for index in range(len(first.cells)):
        name = header.cells[index] if header else ""
        cells = [row.cells[index] for row in rows]
        columns.append(Column(index + 1, name, cells, numbers, is_point_decimal=separator == ","))
    return Table(first.line, columns)


def _rate_separator(lines: Sequence[str], separator: str) -> tuple[int, int]:
    """Return how many lines it splits into data, and how many it splits at all.

    `csv.Sniffer` counts characters instead, so titles and decimal commas mislead it.
    """
    try:
        rows = list(csv.reader(lines, delimiter=separator, skipinitialspace=True))
    except csv.Error:
        return 0, 0
    split_rows = [[cell.strip() for cell in cells] for cells in rows if len(cells) > 1]
    return sum(map(_is_data, split_rows)), len(split_rows)


def _split_header(rows: list[_Row]) -> tuple[_Row | None, list[_Row]]:
    """Return the header, if there is one, and the rows of data below it."""
    head = rows[:_HEAD_ROWS]
    above_data = itertools.takewhile(lambda row: not _is_value(row.cells[0]), head)
    named = [row for row in above_data if any(map(names.is_time, row.cells)) and not _is_data(row.cells)]
    if named:
        header = max(named, key=lambda row: row.width)
        below = rows[rows.index(header) + 1 :]
        has_units_row = bool(below) and not below[0].has_digits
        return header, below[1:] if has_units_row else below

    # No name marks the header, as in CloudWatch's export. It is then the last row above the data.
    start = next((index for index, row in enumerate(head) if any(map(_is_value, row.cells))), 1)
    if start + 1 >= len(rows):
        return None, rows[start:]
    if not _is_data(rows[start].cells) and _is_value(rows[start + 1].cells[0]):
        start += 1  # The numbers in that row are names, such as status codes.
    has_header = start > 0 and len(rows[start - 1].cells) >= rows[start].width
    return rows[start - 1] if has_header else None, rows[start:]


def _is_data(cells: Sequence[str]) -> bool:
    return _is_value(cells[0]) or any(map(is_instant, cells))


def _is_value(cell: str) -> bool:
    """Return whether a cell is a number or a time, even a malformed one: its row must not pass for a title."""
    return _DIGITS_AND_MARKS.fullmatch(cell) is not None or is_date(cell)


def _fit_rows(rows: Sequence[_Row], first: _Row, separator: str) -> None:
    """Pad each row to the length of the first. Only empty cells at the end may be missing or extra."""
    width_min = first.width
    width_max = len(first.cells)
    for row in rows:
        if len(row.cells) == width_max:
            continue
        if len(row.cells) < width_min or row.width > width_max:
            raise TraceError(
                row.line,
                f"expected {width_max} columns as on line {first.line}, found {len(row.cells)}; "
                f"complete or delete the row, or quote the cells that contain {separator!r}",
            )
        row.cells.extend([""] * (width_max - len(row.cells)))
