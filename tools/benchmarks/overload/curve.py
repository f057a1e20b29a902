"""Draw goodput and latency against the offered load."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tools.benchmarks.chart import LOSS, WIN, text
from tools.benchmarks.result import OURS, Result
from tools.benchmarks.stream.systems import PEER

CHART = Path(__file__).with_name("curve.svg")
MULTIPLES = {"0.7": 0.7, "1": 1.0, "2": 2.0, "5": 5.0, "10": 10.0}
"""The scenarios on the curve, and their offered load over the capacity."""
COLORS = {OURS: WIN, PEER: LOSS}
PANEL_WIDTH = 300
PLOT_LEFT = 56
PLOT_WIDTH = 225
PLOT_TOP = 60
PLOT_BOTTOM = 250


@dataclass(frozen=True, slots=True)
class Axis:
    """A scale from its first tick to its last."""

    ticks: Sequence[float]
    is_logarithmic: bool = True

    def share(self, value: float) -> float:
        """Return a value's place, from 0 to 1."""
        low = self.ticks[0]
        high = self.ticks[-1]
        value = max(low, min(high, value))
        if self.is_logarithmic:
            return math.log(value / low) / math.log(high / low)
        return (value - low) / (high - low)


@dataclass(frozen=True, slots=True)
class Panel:
    """The plot of one metric."""

    title: str
    metric: str
    axis: Axis


LOAD_AXIS = Axis(tuple(MULTIPLES.values()))
DELAY_AXIS = Axis((10, 100, 1_000, 10_000, 100_000))
PANELS = (
    Panel("Goodput over our capacity", "goodput", Axis((0, 0.5, 1, 1.5, 2), is_logarithmic=False)),
    Panel("First token at p99, ms", "first_token_ms", DELAY_AXIS),
    Panel("P0's first token at p99, ms", "p0_ms", DELAY_AXIS),
)


def points(results: Sequence[Result], system: str, metric: str) -> dict[float, float]:
    """Return a metric's value for each offered load. For a delay, that is its p99."""
    found = {}
    for result in results:
        multiple = MULTIPLES.get(str(result.params.get("scenario")))
        if multiple and result.system == system and result.metric == metric and result.params.get("of") != "p50":
            found[multiple] = result.value
    return dict(sorted(found.items()))


def draw(results: Sequence[Result]) -> str:
    """Return the chart as SVG."""
    width = PANEL_WIDTH * len(PANELS)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {PLOT_BOTTOM + 50}" font-family="sans-serif" '
        'font-size="12">',
        "<title>Goodput and latency against the offered load</title>",
        '<rect width="100%" height="100%" fill="#fff"/>',
        text(width / 2 - 10, 20, "end", "Ours", COLORS[OURS]),
        text(width / 2 + 10, 20, "start", "Plain aiohttp", COLORS[PEER]),
        text(width / 2, PLOT_BOTTOM + 40, "middle", "Offered load over our capacity"),
    ]
    for number, panel in enumerate(PANELS):
        lines += _draw_panel(panel, results, left=number * PANEL_WIDTH + PLOT_LEFT)
    return "\n".join([*lines, "</svg>\n"])


def _draw_panel(panel: Panel, results: Sequence[Result], *, left: int) -> list[str]:
    def x(multiple: float) -> int:
        return round(left + PLOT_WIDTH * LOAD_AXIS.share(multiple))

    def y(value: float) -> int:
        return round(PLOT_BOTTOM - (PLOT_BOTTOM - PLOT_TOP) * panel.axis.share(value))

    lines = [text(left + PLOT_WIDTH / 2, PLOT_TOP - 14, "middle", panel.title)]
    lines += [text(x(tick), PLOT_BOTTOM + 18, "middle", f"{tick:g}") for tick in LOAD_AXIS.ticks]
    for tick in panel.axis.ticks:
        lines.append(f'<path d="M{left} {y(tick)}h{PLOT_WIDTH}" stroke="#ddd"/>')
        lines.append(text(left - 8, y(tick) + 4, "end", f"{tick:,g}"))
    for system, color in COLORS.items():
        values = points(results, system, panel.metric).items()
        path = " ".join(f"{x(multiple)},{y(value)}" for multiple, value in values)
        lines.append(f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="2"/>')
        lines += [f'<circle cx="{x(multiple)}" cy="{y(value)}" r="3" fill="{color}"/>' for multiple, value in values]
    return lines
