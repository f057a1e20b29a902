"""Draw the two charts as SVG. Each has its own white background, so that it is legible on a dark page."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape

from tools.benchmarks.page.overload import one_worker
from tools.benchmarks.page.peers import Comparison
from tools.benchmarks.page.selection import Selection
from tools.benchmarks.result import OURS

LOAD_MULTIPLES = ("1", "2", "5", "10")

BLUE = "#0072b2"
ORANGE = "#c45200"
GREEN = "#007a59"
INK = "#222"
GRID = "#ddd"
WIDTH = 900

PLOT_WIDTH = 360
PLOT_TOP = 76
PLOT_BOTTOM = 280

BARS_WIDTH = 1_000
BARS_TOP = 56
ROW_HEIGHT = 20
LABEL_X = 540
EVEN_X = 790
DECADE_WIDTH = 100


@dataclass(frozen=True, slots=True)
class Line:
    """One series of a plot."""

    label: str
    color: str
    points: Mapping[float, float | None]


@dataclass(frozen=True, slots=True)
class Plot:
    """Lines on two linear axes that start at zero."""

    title: str
    x_label: str
    y_label: str
    lines: Sequence[Line]


def draw_scaling(run: Selection) -> str:
    """Draw overload and growth side by side."""
    curve = one_worker(run)
    shapes = run.benchmark("growth")

    def goodput(system: str) -> dict[float, float | None]:
        return {float(each): curve.value("goodput", system, scenario=each) for each in LOAD_MULTIPLES}

    def capacity(series: str, sizes: Sequence[int]) -> dict[float, float | None]:
        return {each: shapes.value("emulated_capacity_per_s", shape=f"{series}-{each}") for each in sizes}

    overload = Plot(
        title="Overload: one worker on one core",
        x_label="Offered load / our capacity",
        y_label="Timely replies / our capacity",
        lines=[Line("Ours", BLUE, goodput(OURS)), Line("Plain aiohttp", ORANGE, goodput("aiohttp"))],
    )
    growth = Plot(
        title="Growth: machines emulated by CPU quotas",
        x_label="Workers, each with a fraction of a core",
        y_label="Streamed turns a second",
        lines=[
            Line("One copy", BLUE, capacity("one-copy", (1, 2, 4))),
            Line("Three copies, smaller workers", GREEN, capacity("three-copies", (3, 6))),
        ],
    )
    elements = _draw_plot(overload, left=66) + _draw_plot(growth, left=66 + WIDTH // 2)
    return _document("Overload and growth", elements, width=WIDTH, height=PLOT_BOTTOM + 56, font_size=14)


def _draw_plot(plot: Plot, *, left: int) -> list[str]:
    middle_x = left + PLOT_WIDTH / 2
    middle_y = (PLOT_TOP + PLOT_BOTTOM) / 2
    elements = [f'<g font-weight="bold">{_text(plot.title, middle_x, 28)}</g>']
    values = [value for line in plot.lines for value in line.points.values() if value is not None]
    if not values:
        return [*elements, _text("No result", middle_x, middle_y)]
    x_ticks = _ticks(max(at for line in plot.lines for at in line.points))
    y_ticks = _ticks(max(values))

    def x(value: float) -> int:
        return round(left + PLOT_WIDTH * value / x_ticks[-1])

    def y(value: float) -> int:
        return round(PLOT_BOTTOM - (PLOT_BOTTOM - PLOT_TOP) * value / y_ticks[-1])

    elements.append(_text(plot.x_label, middle_x, PLOT_BOTTOM + 42))
    elements.append(f'<g transform="rotate(-90)">{_text(plot.y_label, -middle_y, left - 42)}</g>')
    elements += [_text(f"{tick:g}", x(tick), PLOT_BOTTOM + 20) for tick in x_ticks]
    for tick in y_ticks:
        elements.append(f'<path d="M{left} {y(tick)}h{PLOT_WIDTH}" stroke="{GRID}"/>')
        elements.append(_text(f"{tick:g}", left - 8, y(tick) + 5, anchor="end"))
    for number, line in enumerate(plot.lines):
        places = [(x(at), y(value)) for at, value in line.points.items() if value is not None]
        path = " ".join(f"{across},{down}" for across, down in places)
        elements.append(_text(f"● {line.label}", left + 110 * number, 56, anchor="start", color=line.color))
        elements.append(f'<polyline points="{path}" fill="none" stroke="{line.color}" stroke-width="2.5"/>')
        elements += [f'<circle cx="{across}" cy="{down}" r="4" fill="{line.color}"/>' for across, down in places]
    return elements


def _ticks(highest: float) -> list[float]:
    """Return round values from zero that cover `highest` in at most six steps."""
    highest = max(highest, 1)
    magnitude = 10.0 ** math.floor(math.log10(highest))
    step = next(each * magnitude for each in (0.2, 0.5, 1, 2) if 6 * each * magnitude >= highest)
    return [step * number for number in range(math.ceil(highest / step) + 1)]


def draw_ratios(comparisons: Sequence[Comparison]) -> str:
    """Draw a bar for each comparison, on a logarithmic axis on which losses point left."""
    bars = [(each, each.advantage) for each in comparisons if each.advantage is not None and each.advantage >= 0]
    bottom = BARS_TOP + ROW_HEIGHT * len(bars)

    def position(advantage: float) -> float:
        decades = math.log10(max(1 / 80, min(40, advantage)))  # Leaves room for the labels.
        return EVEN_X + DECADE_WIDTH * decades

    elements = [
        _text("The peer is better", EVEN_X - 10, 20, anchor="end", color=ORANGE),
        _text("We are better", EVEN_X + 10, 20, anchor="start", color=BLUE),
    ]
    for tick, label in ((0.1, "10x"), (1 / 3, "3x"), (1, "equal"), (3, "3x"), (10, "10x")):
        color = INK if tick == 1 else GRID
        elements.append(f'<path d="M{position(tick):.0f} {BARS_TOP - 8}V{bottom}" stroke="{color}"/>')
        elements.append(_text(label, position(tick), BARS_TOP - 14))
    for number, (comparison, advantage) in enumerate(bars):
        x = position(advantage)
        y = BARS_TOP + ROW_HEIGHT * number
        color = ORANGE if comparison.is_loss else BLUE
        elements.append(_text(f"{comparison.label}: {comparison.peer}", LABEL_X, y + 11, anchor="end"))
        elements.append(f'<path d="M{EVEN_X} {y + 7}H{x:.1f}" stroke="{color}" stroke-width="14"/>')
        if comparison.is_loss:
            times = f"{1 / advantage:.1f}x" if advantage else "∞"
            elements.append(_text(times, x - 4, y + 11, anchor="end"))
        else:
            elements.append(_text(f"{advantage:.1f}x", x + 4, y + 11, anchor="start"))
    title = "Our results against the best peer's"
    return _document(title, elements, width=BARS_WIDTH, height=bottom + 12, font_size=11)


def _text(content: str, x: float, y: float, *, anchor: str = "middle", color: str = INK) -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="{color}">{escape(content)}</text>'


def _document(title: str, elements: Sequence[str], *, width: int, height: int, font_size: int) -> str:
    font = f'font-family="sans-serif" font-size="{font_size}"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" {font}>',
        f"<title>{title}</title>",
        '<rect width="100%" height="100%" rx="8" fill="#fff"/>',
        *elements,
        "</svg>\n",
    ]
    return "\n".join(lines)
