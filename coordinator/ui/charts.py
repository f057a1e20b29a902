"""Read metric history and build Plotly figures from it. The browser replaces each "--name" with that theme colour."""

from __future__ import annotations

import html
import statistics
import textwrap
from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any

from coordinator.api.v1.metrics_pb2 import CapacityIndicator
from coordinator.api.v1.scaling_types_pb2 import ScalingDecision
from coordinator.client import AsyncClusterClient
from coordinator.common.console.session import now_unix_ms
from coordinator.features.scaling.autoscaling.model import Decision
from coordinator.ui.cache import SLOW_REFRESH_S
from coordinator.ui.routing import View

RANGES_S = {"15m": 900, "1h": 3_600, "6h": 21_600, "1d": 86_400, "7d": 604_800}
FORECAST_AHEAD_MS = 900_000
GAP_MS_MIN = 60_000

Points = Sequence[tuple[int, float]]
Figure = dict[str, Any]


def range_ms(view: View, default: str = "15m") -> int:
    """Return the length of the period that the URL selects."""
    return RANGES_S.get(view.text("range"), RANGES_S[default]) * 1_000


async def read_history(view: View, metric: str, pool: str = "", *, extra_ms: int = 0) -> Points:
    """Return a metric of a pool or the cluster over the selected period, and `extra_ms` before it."""
    period_ms = range_ms(view) + extra_ms
    return await view.read(_query, view.cluster, metric, pool, period_ms, interval_s=SLOW_REFRESH_S) or ()


async def _query(cluster: AsyncClusterClient, metric: str, pool: str, period_ms: int) -> Points:
    scope, start_ms = "pool" if pool else "cluster", now_unix_ms() - period_ms
    return (await cluster.metrics.query(metric, scope=scope, name=pool, start_ms=start_ms)).get(pool, ())


def indicator_figure(indicator: CapacityIndicator, points: Points) -> Figure:
    """Draw an indicator's history under a line at its warning threshold."""
    warning = indicator.thresholds[0]
    line = {"color": "--warn", "width": 1, "dash": "dot"}
    hover = f"%{{x|%H:%M:%S}}  %{{y:,.3~r}} {indicator.unit}<extra></extra>"
    return {
        "data": [_line("", points, "--accent") | {"fill": "tozeroy", "fillcolor": "--area", "hovertemplate": hover}],
        "layout": {
            "margin": {"l": 0, "r": 0, "t": 0, "b": 2},
            "xaxis": {"visible": False},
            "yaxis": {"visible": False, "range": [0, 1.1 * max([warning, *(value for _, value in points)])]},
            "shapes": [{"type": "line", "xref": "paper", "x0": 0, "x1": 1, "y0": warning, "y1": warning, "line": line}],
        },
    }


def scaling_figure(load: Points, forecast: Points, instances: Points, decisions: Sequence[ScalingDecision]) -> Figure:
    """Draw a pool's load and size, with each decision. A forecast is drawn at the time that it predicts."""
    texts = (Decision.from_proto(each).describe() for each in decisions)
    symbols = [
        "circle" if each.after == each.before else "triangle-up" if each.after > each.before else "triangle-down"
        for each in decisions
    ]
    markers = {
        "name": "Decision",
        "mode": "markers",
        "yaxis": "y2",
        "x": [_date(each.at_unix_ms) for each in decisions],
        "y": [each.after for each in decisions],
        "marker": {"symbol": symbols, "size": 11, "color": "--warn"},
        # Plotly interprets some tags in labels.
        "hovertext": [
            "<br>".join(html.escape(line, quote=False) for line in textwrap.wrap(text, 40)) for text in texts
        ],
        "hoverinfo": "text",
    }
    axis = {"gridcolor": "--line", "zerolinecolor": "--line", "rangemode": "tozero", "automargin": True}
    size_max = max([1, *(value for _, value in instances), *(each.after for each in decisions)])
    size_axis = {
        "overlaying": "y",
        "side": "right",
        "showgrid": False,
        "tickmode": "linear",
        "dtick": size_max // 8 + 1,
    }
    return {
        "data": [
            _line("Load", load, "--accent") | {"fill": "tozeroy", "fillcolor": "--area"},
            _line(
                "Forecast", [(at_ms + FORECAST_AHEAD_MS, value) for at_ms, value in forecast], "--muted", dash="dash"
            ),
            _line("Instances", [(at_ms, round(mean)) for at_ms, mean in instances], "--good", shape="hv")
            | {"yaxis": "y2"},
            markers,
        ],
        "layout": {
            "margin": {"l": 44, "r": 40, "t": 8, "b": 36},
            "legend": {"orientation": "h", "y": 1.02, "yanchor": "bottom"},
            "xaxis": {"type": "date", "showgrid": False, "automargin": True},
            "yaxis": axis | {"title": {"text": "Busy slots"}},
            "yaxis2": axis | size_axis | {"title": {"text": "Instances"}},
        },
    }


def _line(name: str, points: Points, color: str, **style: str) -> Figure:
    """Return a trace that is interrupted where there is no data."""
    step_ms = statistics.median([later[0] - earlier[0] for earlier, later in pairwise(points)] or [0])
    rows: list[tuple[int, float | None]] = []
    for at_ms, value in points:
        if rows and at_ms - rows[-1][0] > max(3 * step_ms, GAP_MS_MIN):
            rows.append((at_ms, None))
        rows.append((at_ms, round(value, 2)))
    x, y = [_date(row[0]) for row in rows], [row[1] for row in rows]
    return {"name": name, "x": x, "y": y, "mode": "lines", "line": {"color": color, "width": 2, **style}}


def _date(at_ms: int) -> str:
    return datetime.fromtimestamp(at_ms / 1_000, UTC).strftime("%Y-%m-%d %H:%M:%S")
