"""Markdown tables, with one number in a cell. A value that misses its target is bold, and so is a missing one."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

NO_RESULT = "**No result**"
"""record-all fails if the page has this text."""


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
            return f"≤ {cell(self.high)}"
        return f"{cell(self.low)} to {cell(self.high)}"


ANY = Target()
ZERO = Target(high=0)


def cell(value: float | None, target: Target = ANY) -> str:
    """Format a value with at least three significant digits."""
    if value is None:
        return NO_RESULT
    if math.isinf(value):
        text = "∞"
    elif abs(value) >= 100:
        text = f"{value:,.0f}"
    else:
        text = f"{value:.3g}"
    return bold_if(target.is_missed_by(value), text)


def bold_if(is_bad: bool, text: str) -> str:
    """Emphasize a bad result."""
    return f"**{text}**" if is_bad else text


def join_words(words: Sequence[str]) -> str:
    """Join words as a sentence does: "a, b and c"."""
    if len(words) < 2:
        return "".join(words)
    return f"{', '.join(words[:-1])} and {words[-1]}"


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table."""
    return "\n".join(f"| {' | '.join(row)} |" for row in [headings, ["---"] * len(headings), *rows])
