"""Parse a column of numbers, with either decimal mark, grouped digits, and the units of Grafana's formatted data."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from typing import NamedTuple

from coordinator.fleet.scaling.autoscaling.simulation.reading.model import Column

DECIMAL_MARKS = ("point", "comma")
_LOAD_MAX = 1e18
_GAPS = {"", "-", "nan", "na", "n/a", "#n/a", "null", "none", "undefined"}
_MULTIPLIERS = {"k": 1e3, "K": 1e3, "M": 1e6, "Mil": 1e6, "Bil": 1e9}
_EXPONENT = r"(?:[eE][+-]?\d+)?"
_NOTATIONS = {
    "point": re.compile(r"(?P<whole>[+-]?(?:\d*|[1-9]\d{0,2}(?:[,'\s]\d{3})+))(?:\.(?P<part>\d*))?(?P<power>[eE].+)?"),
    "comma": re.compile(r"(?P<whole>[+-]?(?:\d*|[1-9]\d{0,2}(?:[.'\s]\d{3})+))(?:,(?P<part>\d*))?(?P<power>[eE].+)?"),
}
_GROUP_SEPARATOR = re.compile(r"[.,'\s]")
_QUANTITY = re.compile(
    rf"(?P<number>[\d.,'\s+-]*\d\.?{_EXPONENT})\s*"
    rf"(?:(?P<multiplier>{'|'.join(_MULTIPLIERS)})(?:\s+|$))?"
    r"(?P<unit>(?:%|[^\W\d_])\D*)?"
)


class Loads(NamedTuple):
    """The numbers of a load column. NaN marks a gap."""

    values: list[float]
    unit: str
    """What follows each number, such as "req/s". It is usually empty."""


def is_number(text: str) -> bool:
    return any(_parse(text, mark) is not None for mark in DECIMAL_MARKS)


def has_quantities(column: Column) -> bool:
    """Return whether any cell holds a number, with or without a unit."""
    quantities = filter(None, map(_QUANTITY.fullmatch, set(column.cells)))
    return any(is_number(quantity["number"]) for quantity in quantities)


def read_loads(column: Column, decimal_mark: str) -> Loads:
    """Parse loads such as "12.5", "1.234,5" or "1.2K req/s". Raises TraceError."""
    remedy = "use a non-negative number or an empty cell, or --requests for a request log"
    texts = [""] * len(column.cells)
    multipliers = [1.0] * len(column.cells)
    unit: str | None = None
    for row, cell in enumerate(column.cells):
        if cell.lower() in _GAPS:
            continue
        quantity = _QUANTITY.fullmatch(cell)
        if quantity is None:
            raise column.error(row, f"invalid load {column.quote(row)}; {remedy}")
        cell_unit = quantity["unit"] or ""
        if unit is not None and cell_unit != unit:
            raise column.error(
                row,
                f"load {column.quote(row)} is not in the unit of the rows above ({unit or 'none'}); "
                'export plain numbers (in Grafana, turn off "Formatted data")',
            )
        unit = cell_unit
        texts[row] = quantity["number"]
        multipliers[row] = _MULTIPLIERS.get(quantity["multiplier"], 1.0)
    if unit is None:
        raise column.error(0, f"column '{column.label}' has no values; choose another with --column")

    numbers = read_numbers(column, texts, decimal_mark=decimal_mark, kind="load", remedy=remedy)
    values = [number * multiplier for number, multiplier in zip(numbers, multipliers, strict=True)]
    for row, value in enumerate(values):
        if value < 0 or value > _LOAD_MAX:
            raise column.error(row, f"invalid load {column.quote(row)}; {remedy}")
    return Loads(values, unit)


def read_numbers(column: Column, texts: Sequence[str], *, decimal_mark: str, kind: str, remedy: str) -> list[float]:
    """Parse the numbers of a column with the one decimal mark that fits them all. Raises TraceError.

    Args:
        texts: The number in each cell. An empty one gives NaN.
        decimal_mark: The operator's choice, if any.
        kind: What the numbers are, for errors.
        remedy: What an error advises for a cell that is no number.
    """
    doubtful_rows = [
        row for row, text in enumerate(texts) if "," in text or ("." in text and not column.is_point_decimal)
    ]
    marks: Sequence[str] = DECIMAL_MARKS
    if decimal_mark or not doubtful_rows:
        marks = [decimal_mark or "point"]

    attempts = [_parse_while_valid(texts, mark) for mark in marks]
    complete = [numbers for numbers in attempts if len(numbers) == len(texts)]
    if not complete:
        row = max(map(len, attempts))
        if is_number(texts[row]):
            remedy = "use the same decimal mark in every row, and in --decimal-mark"
        raise column.error(row, f"invalid {kind} {column.quote(row)}; {remedy}")
    if len(complete) > 1:
        row = doubtful_rows[0]
        choices = f"{complete[0][row]:g} or {complete[1][row]:g}"
        raise column.error(
            row, f"{kind} {column.quote(row)} can be {choices}; add --decimal-mark point or --decimal-mark comma"
        )
    return complete[0]


def _parse_while_valid(texts: Sequence[str], mark: str) -> list[float]:
    numbers = []
    for text in texts:
        number = _parse(text, mark) if text else math.nan
        if number is None:
            break
        numbers.append(number)
    return numbers


def _parse(text: str, mark: str) -> float | None:
    match = _NOTATIONS[mark].fullmatch(text)
    if match is None:
        return None
    whole = _GROUP_SEPARATOR.sub("", match["whole"])
    try:
        number = float(f"{whole}.{match['part'] or ''}{match['power'] or ''}")
    except ValueError:
        return None
    return number if math.isfinite(number) else None
