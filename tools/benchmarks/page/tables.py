"""Markdown tables with one value in each cell. A value that misses its target is bold."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from tools.benchmarks.page.selection import Selection

NOT_RUN = "Not run."


@dataclass(frozen=True, slots=True)
class Target:
    """The range of good values, including its ends."""

    low: float | None = None
    high: float | None = None

    def is_missed_by(self, value: float) -> bool:
        """Return whether a value is outside the range."""
        return (self.low is not None and value < self.low) or (self.high is not None and value > self.high)

    def __str__(self) -> str:
        if self.high is None:
            return "" if self.low is None else f"≥ {cell(self.low)}"
        if self.low is None:
            return f"≤ {cell(self.high)}" if self.high else "0"
        return f"{cell(self.low)} to {cell(self.high)}"


ANY = Target()
ZERO = Target(high=0)


@dataclass(frozen=True, slots=True)
class Figure:
    """A row with one value."""

    label: str
    value: float | None
    target: Target = ANY


@dataclass(frozen=True, slots=True)
class Column:
    """One of our metrics, for each of several cases."""

    label: str
    metric: str
    target: Target = ANY
    params: Mapping[str, object] = field(default_factory=dict)


def cell(value: float | None, target: Target = ANY) -> str:
    """Format a value with at least three significant digits."""
    if value is None:
        return ""
    if math.isinf(value):
        text = "∞"
    elif abs(value) >= 100:
        text = f"{value:,.0f}"
    else:
        text = f"{value:.3g}"
    return f"**{text}**" if target.is_missed_by(value) else text


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format the rows that have more than a label."""
    filled = [row for row in rows if any(row[1:])]
    if not filled:
        return NOT_RUN
    return "\n".join(f"| {' | '.join(row)} |" for row in [headings, ["---"] * len(headings), *filled])


def figure_table(figures: Iterable[Figure]) -> str:
    """Format the figures that were measured."""
    rows = [[each.label, cell(each.value, each.target), str(each.target)] for each in figures if each.value is not None]
    return table(["Measure", "Result", "Target"], rows)


def case_table(heading: str, cases: Mapping[str, Selection], columns: Sequence[Column]) -> str:
    """Format a row for each case."""
    headings = [each.label if each.target == ANY else f"{each.label} (target {each.target})" for each in columns]
    rows = []
    for label, case in cases.items():
        cells = [cell(case.value(each.metric, **each.params), each.target) for each in columns]
        rows.append([label, *cells])
    return table([heading, *headings], rows)
