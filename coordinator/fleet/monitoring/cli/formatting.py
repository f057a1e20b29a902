"""Format metric values for display."""

from __future__ import annotations

import math

from coordinator.common.console.formatting import duration, size

NO_DATA = "no data"


def format_value(value: float | None, unit: str = "") -> str:
    """Format a value with its unit: "71.5%", "1.2s", "20 MiB/s"."""
    if value is None:
        return NO_DATA
    if unit.startswith("bytes"):
        return size(value) + unit.removeprefix("bytes")
    if unit == "ms" and value >= 10:
        return duration(value / 1000)
    number = f"{value:.0f}" if abs(value) >= 100 else f"{round(value, 3):.3g}"
    return f"{number} {unit}" if unit == "days" else number + unit


def format_share(percent: float, decimals: int = 1) -> str:
    """Format a percentage that is compared with a target. It is rounded down, so that a miss never reads as 100%."""
    return f"{math.floor(round(percent * 10**decimals, 6)) / 10**decimals:g}%"
