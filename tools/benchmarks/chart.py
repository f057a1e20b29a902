"""Keep the results in ratios.json up to date, and draw them as ratios.svg."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from html import escape
from pathlib import Path

from tools.benchmarks.result import OURS, Params, Result

DATA = Path(__file__).with_name("ratios.json")
CHART = DATA.with_suffix(".svg")

WIDTH, ROW_HEIGHT, TOP = 900, 20, 56
LABEL_X, EVEN_X, DECADE_WIDTH = 440, 690, 115
WIN, LOSS = "#0072b2", "#d55e00"


@dataclass(slots=True)
class Row:
    """One comparison, and the results that it is taken from."""

    label: str
    benchmark: str
    metric: str
    params: Params
    peer: str
    """The peer's name in the results. If it has variants, such as "NAME-cron", the best one counts."""
    peer_params: Params
    """Those that differ for the peer."""
    ours_value: float | None
    peer_value: float | None
    """Both are None until the row has been measured."""

    @property
    def is_rate(self) -> bool:
        """Whether more is better."""
        return self.metric.endswith("_per_s")

    @property
    def advantage(self) -> float | None:
        """How many times better than the peer we are. Below 1 is a loss."""
        if self.ours_value is None or self.peer_value is None:
            return None
        return self.ours_value / self.peer_value if self.is_rate else self.peer_value / self.ours_value


def load() -> list[Row]:
    """Read the data file."""
    return [Row(**each) for each in json.loads(DATA.read_text())]


def save(rows: Sequence[Row]) -> None:
    """Write the data file and the chart."""
    DATA.write_text("[\n" + ",\n".join(f"  {json.dumps(asdict(row))}" for row in rows) + "\n]\n")
    CHART.write_text(draw(rows))


def update(row: Row, results: Sequence[Result]) -> bool:
    """Take a row's values from one run. Return False, and change nothing, unless the run has both."""

    def values(system: str, params: Params) -> list[float]:
        matching = (
            each for each in results if (each.name, each.metric, each.params) == (row.benchmark, row.metric, params)
        )
        return [each.value for each in matching if each.value > 0 and f"{each.system}-".startswith(f"{system}-")]

    ours, peers = values(OURS, row.params), values(row.peer, {**row.params, **row.peer_params})
    if not ours or not peers:
        return False
    row.ours_value, row.peer_value = (float(f"{each:.4g}") for each in (ours[0], (max if row.is_rate else min)(peers)))
    return True


def text(x: float, y: float, anchor: str, content: str, color: str = "#222") -> str:
    """Return a label as SVG."""
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="{color}">{escape(content)}</text>'


def draw(rows: Sequence[Row]) -> str:
    """Return a bar for each measured row, on a logarithmic axis on which losses point left."""
    bars = [(row, ratio) for row in rows if (ratio := row.advantage) is not None]
    bottom = TOP + ROW_HEIGHT * len(bars)

    def position(ratio: float) -> float:
        return EVEN_X + DECADE_WIDTH * max(-1.75, min(1.45, math.log10(ratio)))

    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {bottom + 12}" font-family="sans-serif" '
        'font-size="12">',
        "<title>How many times better or worse we are than each peer</title>",
        '<rect width="100%" height="100%" fill="#fff"/>',
        text(EVEN_X - 10, 20, "end", "The peer is better", LOSS),
        text(EVEN_X + 10, 20, "start", "We are better", WIN),
    ]
    for tick, label in ((0.1, "10x"), (1 / 3, "3x"), (1, "equal"), (3, "3x"), (10, "10x")):
        x, color = position(tick), "#222" if tick == 1 else "#ddd"
        lines += [f'<path d="M{x:.0f} {TOP - 8}V{bottom}" stroke="{color}"/>', text(x, TOP - 14, "middle", label)]
    for number, (row, ratio) in enumerate(bars):
        y, x, is_win = TOP + ROW_HEIGHT * number, position(ratio), ratio >= 1
        lines += [
            text(LABEL_X, y + 11, "end", f"{row.benchmark}: {row.label}"),
            f'<path d="M{EVEN_X} {y + 7}H{x:.1f}" stroke="{WIN if is_win else LOSS}" stroke-width="14"/>',
            text(x + (4 if is_win else -4), y + 11, "start" if is_win else "end", f"{max(ratio, 1 / ratio):.1f}x"),
        ]
    return "\n".join([*lines, "</svg>\n"])


if __name__ == "__main__":
    save(load())
