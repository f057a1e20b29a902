"""Render tables, without truncating anything.

On a terminal they have at most 100 columns. Messages and lists may wrap; IDs never do. If the columns still do not fit,
each row becomes a block of lines. In a pipe or a file, each row is one line of any length, for `grep` and `awk`.
"""

from __future__ import annotations

import io
import sys
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass, replace

from coordinator.common.console.output import Block, join_lines, join_sections, safe
from coordinator.common.model.escaping import escape

WIDTH = 100
GAP = "  "
WRAPPED_WIDTH_MIN = 16
"""The minimum width of a wrapping column."""


@dataclass(frozen=True, slots=True)
class Column:
    """A table column."""

    title: str
    wrap: bool = False
    """Whether cells may span several lines."""
    right: bool = False
    """Whether to align cells to the right, as for numbers."""


def is_for_terminal() -> bool:
    """Return whether output must fit `WIDTH`. Otherwise nothing wraps."""
    return sys.stdout.isatty()


def table(columns: Sequence[Column], rows: Sequence[Sequence[str]]) -> str:
    """Render a header and rows."""
    columns = [replace(column, title=escape(column.title)) for column in columns]
    header = [column.title for column in columns]
    if not is_for_terminal():
        return _one_line_each(columns, [header, *rows])
    rows = [[safe(cell) for cell in row] for row in rows]
    widths = _widths(columns, rows)
    if widths is None:
        return _blocks(columns, rows)
    return _render(columns, [header, *rows], widths)


def facts(pairs: Sequence[tuple[str, str]]) -> str:
    """Render name-value pairs, one per line, with the values aligned and wrapped."""
    if not is_for_terminal():
        return _one_line_each((Column(""), Column("")), pairs)
    pairs = [(escape(name), safe(value)) for name, value in pairs]
    name_width = max((_cell_len(name) for name, _ in pairs), default=0)
    value_width = max(WRAPPED_WIDTH_MIN, WIDTH - name_width - len(GAP))
    # An overlong word may be an ID or a path, so it widens its own row instead of being split.
    return join_lines(
        *(
            _render((Column(""), Column("")), [pair], (name_width, max(value_width, _longest_word(pair[1]))))
            for pair in pairs
        )
    )


def paragraph(text: str, first: str = "") -> str:
    """Wrap text between words, with `first` as a prefix and a matching hanging indent."""
    text, first = safe(text), escape(first)
    indent = " " * len(first)
    width = WIDTH if is_for_terminal() else sys.maxsize
    lines = textwrap.wrap(
        text, width, initial_indent=first, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
    return join_lines(*lines)


def _cell_len(text: str) -> int:
    """Return how many columns of a terminal the text fills."""
    if text.isascii() and text.isprintable():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def _one_line_each(columns: Sequence[Column], rows: Sequence[Sequence[str]]) -> str:
    rows = [[escape(cell) for cell in row] for row in rows]  # Unlike `safe`, this escapes the newlines of a block too.
    widths = [max((_cell_len(row[index]) for row in rows), default=0) for index in range(len(columns))]
    lines = [GAP.join(_pad(*cell) for cell in zip(columns, row, widths, strict=True)) for row in rows]
    return join_lines(*(line.rstrip() for line in lines))


def _longest_word(text: str) -> int:
    return max(map(_cell_len, text.split()), default=0)


def _widths(columns: Sequence[Column], rows: Sequence[Sequence[str]]) -> list[int] | None:
    """Choose column widths that split no word, or return None if there are none. rich alone would truncate."""
    cells = [[column.title, *(row[index] for row in rows)] for index, column in enumerate(columns)]
    natural = [max(map(_cell_len, column)) for column in cells]
    longest_word = [_longest_word(" ".join(column)) for column in cells]
    over = sum(natural) + len(GAP) * (len(columns) - 1) - WIDTH
    # Shrink the widest column first, so that a short list stays on one line beside a long sentence.
    while over > 0:
        shrinkable = [
            index
            for index, column in enumerate(columns)
            if column.wrap and natural[index] > max(WRAPPED_WIDTH_MIN, longest_word[index])
        ]
        if not shrinkable:
            return None
        widest = max(shrinkable, key=lambda index: natural[index])
        natural[widest] -= 1
        over -= 1
    return natural


def _render(columns: Sequence[Column], rows: Sequence[Sequence[str]], widths: Sequence[int]) -> str:
    lines = []
    for row in rows:
        cells = list(zip(columns, row, widths, strict=True))
        if all(_cell_len(cell) <= width and cell.isprintable() for _, cell, width in cells):
            # rich lays out about a thousand rows per second, and a cluster may have 65,536 shards.
            lines.append(GAP.join(_pad(*cell) for cell in cells))
        else:
            lines += _wrap_row(columns, row, widths)
    return join_lines(*(line.rstrip() for line in lines))


def _wrap_row(columns: Sequence[Column], row: Sequence[str], widths: Sequence[int]) -> list[str]:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    grid = Table.grid()
    for column, width in zip(columns, widths, strict=True):
        grid.add_column(width=width, justify="right" if column.right else "left", overflow="fold")
        grid.add_column(width=len(GAP))
    grid.add_row(*(Text(text) for cell in row for text in (cell, "")))  # Text disables markup in user data.
    output = io.StringIO()
    Console(file=output, width=sum(widths) + len(GAP) * len(widths), force_terminal=False).print(grid)
    return output.getvalue().splitlines()


def _pad(column: Column, cell: str, width: int) -> str:
    padding = " " * (width - _cell_len(cell))
    return padding + cell if column.right else cell + padding


def _blocks(columns: Sequence[Column], rows: Sequence[Sequence[str]]) -> str:
    titles = [column.title for column in columns]
    return join_sections(*(facts(list(zip(titles, row, strict=True))) for row in rows)) or Block(GAP.join(titles))
