"""Parse a column of times: written dates, Unix time, offsets from the start, or Excel's day numbers."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from coordinator.common.model.options import DAY_S
from coordinator.fleet.scaling.autoscaling.simulation.reading import names
from coordinator.fleet.scaling.autoscaling.simulation.reading.dates import ORDERS, is_clock, parse_date, parse_iso
from coordinator.fleet.scaling.autoscaling.simulation.reading.model import Column
from coordinator.fleet.scaling.autoscaling.simulation.reading.numbers import is_number, read_numbers

DURATION_S_MAX = 366 * DAY_S
TIME_FORMATS = (*ORDERS, "seconds", "excel")
_UNITS_BY_SIZE = ((1e17, "nanoseconds", 1e-9), (1e14, "microseconds", 1e-6), (1e11, "milliseconds", 1e-3))
"""The smallest number that is read in each unit. It is in 1973. In the next larger unit, it would be in 5138."""
_UNIX_TIME_MIN = 1e9  # 2001
_EXCEL_DAYS_AT_EPOCH = 25_569
_EXCEL_DAYS_MAX = 73_051  # 2100
_ROUNDED_BY_EXCEL = re.compile(r"\d(?:[.,]\d{1,5})?E\+(?:09|1\d)")
_DIGITS_OF_DATE = re.compile(r"20\d{6}(?:\d\d){0,3}")
_REMEDY = (
    "write every time in one notation, such as 2026-03-04 15:00 or Unix seconds, and delete rows that are not data"
)


class Times(NamedTuple):
    """The times of a column."""

    seconds: list[float]
    notation: str
    """How they were read, for display."""


def read_times(column: Column, *, time_format: str, decimal_mark: str) -> Times:
    """Parse the times in the one notation that fits them all. Raises TraceError.

    Args:
        time_format: The operator's choice, if any: one of TIME_FORMATS, or "milliseconds".
    """
    if "" in column.cells:
        raise column.error(column.cells.index(""), "invalid time ''; give the row a time, or delete it")
    if is_number(column.first):
        times = _read_numeric(column, time_format, decimal_mark)
    else:
        times = _read_dates(column, time_format)
    row = _first_distant_row(times.seconds)
    if row is not None:
        raise column.error(
            row, f"time {column.quote(row)} is over a year from the first row; correct it, or use a shorter trace"
        )
    return times


def _first_distant_row(seconds: Sequence[float]) -> int | None:
    return next((row for row, time_s in enumerate(seconds) if not abs(time_s - seconds[0]) <= DURATION_S_MAX), None)


def _read_numeric(column: Column, time_format: str, decimal_mark: str) -> Times:
    if _ROUNDED_BY_EXCEL.fullmatch(column.first):
        raise column.error(
            0, f"time {column.quote(0)} has lost digits; format the column as a number, and save it again"
        )
    numbers = read_numbers(column, column.cells, decimal_mark=decimal_mark, kind="time", remedy=_REMEDY)
    if time_format == "excel":
        # A day's fraction is rarely exact: 0.041667 is 29 ms past one o'clock.
        return Times([round((days - _EXCEL_DAYS_AT_EPOCH) * DAY_S, 0) for days in numbers], "Excel's dates")
    unit = names.time_unit(time_format)
    if unit is None:
        dates = _read_digits_as_dates(column.cells)
        if dates:
            return Times(dates, "year-first dates")
        unit = _find_unit(column, numbers)
    unit_name, unit_s = unit
    return Times([number * unit_s for number in numbers], unit_name)


def _find_unit(column: Column, numbers: Sequence[float]) -> tuple[str, float]:
    """Return the unit of numeric times, and its length in seconds. Raises TraceError."""
    sized_name, sized_s = _unit_by_size(numbers[0])
    named = names.time_unit(column.name)
    if named is None:
        _refuse_days(column, numbers)
        return sized_name, sized_s
    if numbers[0] < _UNIX_TIME_MIN:
        return named
    # Above Unix time, "minute" says how the rows were grouped. But a finer unit can be a machine's uptime.
    named_name, named_s = named
    if named_s < sized_s:
        raise column.error(
            0,
            f"time {column.quote(0)} can be Unix time in {sized_name}, but its column is named for {named_name}; "
            'rename the column to "time" if it is Unix time, or else count the times from 0',
        )
    return sized_name, sized_s


def _read_digits_as_dates(cells: Sequence[str]) -> list[float] | None:
    """Parse times such as 202603041500, if every cell is one."""
    seconds = []
    for cell in cells:
        time_s = parse_iso(f"{cell[:8]}T{cell[8:] or '00'}") if _DIGITS_OF_DATE.fullmatch(cell) else None
        if time_s is None:
            return None
        seconds.append(time_s)
    return seconds


def _refuse_days(column: Column, numbers: Sequence[float]) -> None:
    """Refuse numbers that can be Excel's dates, or its times of day."""
    is_date = min(numbers) >= _EXCEL_DAYS_AT_EPOCH and max(numbers) <= _EXCEL_DAYS_MAX
    is_time_of_day = 0 < max(numbers) < 1
    if is_date or is_time_of_day:
        raise column.error(
            0,
            f"time {column.quote(0)} can be in Excel's days or in seconds; "
            "add --time-format excel or --time-format seconds",
        )


def _unit_by_size(number: float) -> tuple[str, float]:
    for number_min, name, unit_s in _UNITS_BY_SIZE:
        if number >= number_min:
            return name, unit_s
    return "seconds", 1.0


def _read_dates(column: Column, time_format: str) -> Times:
    attempts = {order: _parse_while_valid(column.cells, order) for order in _possible_orders(column, time_format)}
    complete = {order: seconds for order, seconds in attempts.items() if len(seconds) == len(column.cells)}
    if not complete:
        row = max(map(len, attempts.values()))
        remedy = _REMEDY
        if is_clock(column.cells[row]):
            remedy = "add its date, as in 2026-03-04 15:00"
        elif time_format in ORDERS:
            remedy = f"check --time-format {time_format}, {_REMEDY}"
        raise column.error(row, f"invalid time {column.quote(row)}; {remedy}")
    if names.is_performance_monitor(column.name) and "month-first" in complete:
        # It writes US dates in every locale.
        return Times(complete["month-first"], "month-first dates")

    orders = [order for order in complete if _first_distant_row(complete[order]) is None] or list(complete)[:1]
    # Within one day, every order gives the same load.
    offsets = {tuple(round(time_s - complete[order][0], 3) for time_s in complete[order]) for order in orders}
    if len(offsets) > 1:
        choices = " or ".join(f"--time-format {order}" for order in orders)
        raise column.error(0, f"the order of day and month in {column.quote(0)} is ambiguous; add {choices}")
    notation = f"{orders[0]} dates" if len(orders) == 1 else "dates"
    return Times(complete[orders[0]], notation)


def _possible_orders(column: Column, time_format: str) -> Sequence[str]:
    if parse_iso(column.first) is not None:
        return ["year-first"]
    if time_format in ORDERS:
        return [time_format]
    if re.match(r"\d+\.", column.first):  # Where dates have points, the month is in the middle.
        return ["day-first", "year-first"]
    return ORDERS


def _parse_while_valid(cells: Sequence[str], order: str) -> list[float]:
    seconds = []
    for cell in cells:
        time_s = parse_date(cell, order)
        if time_s is None:
            break
        seconds.append(time_s)
    return seconds
