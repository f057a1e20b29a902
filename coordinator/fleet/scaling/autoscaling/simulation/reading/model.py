"""A trace file as columns of text."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


class TraceError(Exception):
    """A line of the file is malformed or ambiguous. `read_trace` adds the path."""

    def __init__(self, line: int, problem: str) -> None:
        super().__init__(f"{line}: {problem}")


@dataclass(frozen=True, slots=True, eq=False)
class Column:
    """The cells of one column, without the spaces around them."""

    number: int
    """Its position, from 1."""
    name: str
    """Empty if the file gives none."""
    cells: Sequence[str]
    lines: Sequence[int]
    """The line of each cell."""
    is_point_decimal: bool = True
    """Whether "1.234" needs no other evidence. Spreadsheets that group digits by points do not separate by commas."""

    @property
    def label(self) -> str:
        """What selects the column in an option."""
        return self.name or str(self.number)

    @property
    def first(self) -> str:
        """The first cell that is not empty."""
        return next(filter(None, self.cells), "")

    def quote(self, row: int) -> str:
        """Return a cell for use in a message."""
        return repr(self.cells[row][:60])

    def error(self, row: int, problem: str) -> TraceError:
        return TraceError(self.lines[row], problem)


@dataclass(frozen=True, slots=True)
class Table:
    """Columns of equal length, with at least two rows."""

    first_line: int
    """The line of the header, or else of the first row."""
    columns: Sequence[Column]

    @property
    def has_header(self) -> bool:
        return any(column.name for column in self.columns)
