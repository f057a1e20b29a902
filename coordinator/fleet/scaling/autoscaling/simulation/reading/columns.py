"""Choose the columns with the time and the load. Where several could be meant, the operator must name one."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Sequence
from dataclasses import replace

from coordinator.fleet.scaling.autoscaling.simulation.reading import names
from coordinator.fleet.scaling.autoscaling.simulation.reading.dates import is_clock, is_date, is_instant
from coordinator.fleet.scaling.autoscaling.simulation.reading.model import Column, Table, TraceError
from coordinator.fleet.scaling.autoscaling.simulation.reading.numbers import has_quantities

_LISTED_MAX = 10
_JITTER_SHARE = 0.05


def find_time_columns(table: Table, wanted: str) -> list[Column]:
    """Return the column with the time, or those with the date and the time of day. Raises TraceError."""
    if wanted:
        column = _find_named(table, table.columns, wanted, kind="time", option="--time-column")
    else:
        column = _find_time(table)
    if ":" in column.first or not is_date(column.first):
        return [column]
    clocks = [each for each in table.columns if is_clock(each.first)]
    clocks = [each for each in clocks if names.is_time(each.name)] or clocks
    if len(clocks) > 1:
        raise TraceError(table.first_line, f"each of {_list(clocks)} can be the time of day; delete all but one")
    return [column, *clocks]


def join(columns: Sequence[Column]) -> Column:
    """Return one column with the text of several."""
    if len(columns) == 1:
        return columns[0]
    rows = zip(*(column.cells for column in columns), strict=True)
    return replace(columns[0], cells=[" ".join(cells) for cells in rows])


def find_load_column(
    table: Table, wanted: str, *, time_columns: Sequence[Column], times: Sequence[float]
) -> Column | None:
    """Return the column with the load, or None for a request log. Raises TraceError."""
    others = [column for column in table.columns if column not in time_columns]
    if wanted:
        load: Column | None = _find_named(table, others, wanted, kind="load", option="--column")
    else:
        load = _find_load(table, [column for column in others if not _is_filler(table, column)], times)
    if load:
        _refuse_several_series([column for column in others if column is not load])
    return load


def _find_named(table: Table, columns: Sequence[Column], wanted: str, *, kind: str, option: str) -> Column:
    found = [column for column in columns if column.name.lower() == wanted.strip().lower()]
    found = found or [column for column in columns if str(column.number) == wanted]
    if not found:
        raise TraceError(
            table.first_line, f"there is no {kind} column {wanted!r}; the columns are {_list(table.columns)}"
        )
    if len(found) > 1:
        numbers = " or ".join(str(column.number) for column in found)
        raise TraceError(table.first_line, f"several columns are named {wanted!r}; give {option} a number: {numbers}")
    return found[0]


def _find_time(table: Table) -> Column:
    # Beside "@timestamp", a field "time" with small numbers is a duration.
    found = [column for column in table.columns if names.is_time(column.name) and is_instant(column.first)]
    found = found or [column for column in table.columns if _may_be_time(column)]
    if len(found) == 1:
        return found[0]
    if found:
        raise TraceError(table.first_line, f"the time is ambiguous; choose one of {_list(found)} with --time-column")
    is_bare_pair = len(table.columns) <= 2 and not table.has_header
    if is_bare_pair or _is_time_and_load(table):
        return table.columns[0]
    raise TraceError(
        table.first_line,
        f'no column is named "time" or holds dates; choose one of {_list(table.columns)} with --time-column',
    )


def _is_time_and_load(table: Table) -> bool:
    """Return whether a table has two columns, and the name of either shows that the first is the time."""
    if len(table.columns) != 2:
        return False
    first, second = table.columns
    if names.is_offset(first.name):
        return True
    if names.is_index(first.name) or names.is_identifier(first.name) or _counts_rows(first):
        return False
    return names.is_value(second.name) or names.is_load(second.name)


def _counts_rows(column: Column) -> bool:
    return any(all(cell == str(row) for row, cell in enumerate(column.cells, start)) for start in (0, 1))


def _may_be_time(column: Column) -> bool:
    if names.is_time(column.name) or is_date(column.first):
        return True
    # Any large number looks like Unix time, so its name or its position must agree.
    return is_instant(column.first) and (column.number == 1 or names.mentions_time(column.name))


def _is_filler(table: Table, column: Column) -> bool:
    """Return whether a column only numbers the rows, or comes from a separator at the end of each."""
    is_index = table.has_header and column.number == 1 and names.is_index(column.name)
    return is_index or not (column.name or column.first)


def _find_load(table: Table, others: Sequence[Column], times: Sequence[float]) -> Column | None:
    named = [column for column in others if names.is_value(column.name)]
    named = named or [column for column in others if names.is_load(column.name)]
    if len(named) == 1:
        return named[0]

    # Requests do not arrive like clockwork, so such a file is a series whose column was not named.
    is_regular = _is_regular(times)
    if len(others) == 1 and not names.is_identifier(others[0].name):
        if names.describes_request(others[0].name) and not is_regular:
            raise _unclear_load(table, others)
        return others[0]
    numeric = [column for column in others if not names.describes_request(column.name) and has_quantities(column)]
    if is_regular and len(numeric) == 1:
        has_only_labels = all(len(set(column.cells)) == 1 for column in others if column is not numeric[0])
        if has_only_labels:
            return numeric[0]
    is_on_minutes = all(time_s % 60 == 0 for time_s in times)
    has_series = any(names.is_series(column.name) for column in others)
    # A number that never changes is a label, unless the file has another sign of a series.
    may_be_loads = [column for column in numeric if is_on_minutes or has_series or len(set(column.cells)) > 1]
    if named or may_be_loads or (is_regular and others):
        raise _unclear_load(table, named or numeric or others)
    return None


def _unclear_load(table: Table, choices: Sequence[Column]) -> TraceError:
    return TraceError(
        table.first_line,
        f"choose one of {_list(choices)} as the load with --column, or use --requests if each row is a request",
    )


def _is_regular(times: Sequence[float]) -> bool:
    """Return whether most intervals between the distinct times are about equal."""
    distinct = sorted(set(times))
    intervals = [later - earlier for earlier, later in itertools.pairwise(distinct)]
    if not intervals:
        return False
    step_s = statistics.median_low(intervals)
    # A busy log with whole seconds has every second in it, most of them several times.
    if len(distinct) < len(times) and (step_s <= 1 or len(intervals) == 1):
        return False
    if step_s < 1 - _JITTER_SHARE:
        return False
    equal = sum(abs(interval_s - step_s) <= _JITTER_SHARE * step_s for interval_s in intervals)
    return equal > len(intervals) / 2


def _refuse_several_series(others: Sequence[Column]) -> None:
    for column in others:
        if not names.is_series(column.name) or has_quantities(column):
            continue
        first = column.first
        for row, cell in enumerate(column.cells):
            if cell and not names.is_same(cell, first):
                raise column.error(
                    row,
                    f"column '{column.name}' starts a second series, {column.quote(row)}; "
                    "export only one, or their sum, or use --requests for a request log",
                )


def _list(columns: Sequence[Column]) -> str:
    labels = [column.label[:120] for column in columns[:_LISTED_MAX]]
    if len(columns) > _LISTED_MAX:
        labels.append(f"and {len(columns) - _LISTED_MAX:,} more")
    return ", ".join(labels)
