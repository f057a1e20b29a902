"""Read metric history and build Plotly figures from it. The browser replaces each "--name" with that theme colour."""

from __future__ import annotations

import html
import statistics
import textwrap
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any

from coordinator.api.conversion import to_proto
from coordinator.api.records import CapacityIndicator, Percentiles, ScalingDecision
from coordinator.client import AsyncClusterClient
from coordinator.common.console.session import now_unix_ms
from coordinator.fleet.scaling.autoscaling.model import Decision
from coordinator.ui.cache import SLOW_REFRESH_S
from coordinator.ui.period import Period, read_period
from coordinator.ui.routing import View

FORECAST_AHEAD_MS = 900_000
GAP_MS_MIN = 60_000
_VALUE_AXIS: dict[str, Any] = {
    "gridcolor": "--line",
    "zerolinecolor": "--line",
    "rangemode": "tozero",
    "automargin": True,
}

Points = Sequence[tuple[int, float]]
Figure = dict[str, Any]


async def read_history(view: View, metric: str, pool: str = "", *, ahead_ms: int = 0) -> Points:
    """Return a metric of a pool or the cluster for the selected period. For a forecast, `ahead_ms` is its horizon."""
    return (
        await view.read(_query, view.cluster, metric, pool, read_period(view), ahead_ms, interval_s=SLOW_REFRESH_S)
        or ()
    )


async def _query(cluster: AsyncClusterClient, metric: str, pool: str, period: Period, ahead_ms: int) -> Points:
    scope, (start_ms, end_ms) = "pool" if pool else "cluster", period.bounds(now_unix_ms())
    end_ms -= ahead_ms if period.until_ms else 0
    found = await cluster.metrics.query(metric, scope=scope, name=pool, start_ms=start_ms - ahead_ms, end_ms=end_ms)
    return found.get(pool, ())


def indicator_figure(indicator: CapacityIndicator, points: Points, end_ms: int, is_live: bool) -> Figure:
    """Draw an indicator's history under a line at its warning threshold. Without recent data, the line ends early."""
    if is_live and indicator.value is not None:  # Stored samples trail the value above the chart.
        points = [*points, (end_ms, indicator.value)]
    warning = indicator.thresholds[0]
    line = {"color": "--warn", "width": 1, "dash": "dot"}
    hover = f"%{{x|%H:%M:%S}}  %{{y:,.3~r}} {indicator.unit}<extra></extra>"
    return {
        "data": [_line("", points, "--accent") | {"fill": "tozeroy", "fillcolor": "--area", "hovertemplate": hover}],
        "layout": {
            "margin": {"l": 0, "r": 0, "t": 0, "b": 2},
            "xaxis": {"visible": False, "range": [_date(points[0][0]), _date(end_ms)]},
            "yaxis": {"visible": False, "range": [0, 1.1 * max([warning, *(value for _, value in points)])]},
            "shapes": [{"type": "line", "xref": "paper", "x0": 0, "x1": 1, "y0": warning, "y1": warning, "line": line}],
        },
    }


def percentile_figure(points: Sequence[tuple[int, Percentiles]], bounds_ms: tuple[int, int]) -> Figure:
    """Draw p50, p95 and p99 over a period, in milliseconds or seconds."""
    scale, unit = (1, " ms") if max(each.p99_ms for _, each in points) < 2_000 else (1_000, " s")
    # Markers show a step that has no neighbours.
    style = {"mode": "lines+markers", "marker": {"size": 4}}
    lines = [
        _line(name, [(at_ms, getattr(each, f"{name}_ms") / scale) for at_ms, each in points], color) | style
        for name, color in (("p99", "--bad"), ("p95", "--warn"), ("p50", "--accent"))
    ]
    start_ms, end_ms = min(bounds_ms[0], points[0][0]), bounds_ms[1]
    return {
        "data": lines,
        "layout": {
            "margin": {"l": 44, "r": 8, "t": 8, "b": 36},
            "legend": {"orientation": "h", "y": 1.02, "yanchor": "bottom", "traceorder": "reversed"},
            "hovermode": "x unified",
            "xaxis": {"type": "date", "range": [_date(start_ms), _date(end_ms)], "showgrid": False, "automargin": True},
            "yaxis": _VALUE_AXIS | {"ticksuffix": unit, "ticklabelposition": "outside top"},
        },
    }


def lines_figure(series: Mapping[str, Points], unit: str, bounds_ms: tuple[int, int]) -> Figure:
    """Draw up to three named lines over a period. Percentages have a fixed scale."""
    colors = ("--accent", "--good", "--muted")
    return {
        "data": [_line(name, points, color) for (name, points), color in zip(series.items(), colors, strict=False)],
        "layout": {
            "margin": {"l": 44, "r": 8, "t": 8, "b": 36},
            "showlegend": True,
            "legend": {"orientation": "h", "y": 1.02, "yanchor": "bottom"},
            "hovermode": "x unified",
            "xaxis": {"type": "date", "range": list(map(_date, bounds_ms)), "showgrid": False, "automargin": True},
            "yaxis": _VALUE_AXIS | {"ticksuffix": unit} | ({"range": [0, 103]} if unit == "%" else {}),
        },
    }


def scaling_figure(
    load: Points,
    forecast: Points,
    instances: Points,
    decisions: Sequence[ScalingDecision],
    backlog: Points,
    throttled: Points,
) -> Figure:
    """Draw a pool's load, backlog and size, with each decision. A forecast is drawn at the time that it predicts."""
    texts = (Decision.from_proto(to_proto(each)).describe() for each in decisions)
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
    size_max = max([1, *(value for _, value in instances), *(each.after for each in decisions)])
    backlog_max = max([1, *(value for _, value in (*backlog, *throttled))])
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
            # It can be a hundred times the load, so it has a panel of its own.
            _line("Backlog", backlog, "--bad") | {"yaxis": "y3"},
            _line("Throttled", throttled if any(value for _, value in throttled) else (), "--warn") | {"yaxis": "y3"},
        ],
        "layout": {
            "margin": {"l": 44, "r": 40, "t": 8, "b": 36},
            "legend": {"orientation": "h", "y": 1.02, "yanchor": "bottom"},
            "xaxis": {"type": "date", "showgrid": False, "automargin": True, "anchor": "y3"},
            "yaxis": _VALUE_AXIS | {"title": {"text": "Busy slots"}, "domain": [0.36, 1]},
            "yaxis2": _VALUE_AXIS | size_axis | {"title": {"text": "Instances"}},
            "yaxis3": _VALUE_AXIS
            | {"title": {"text": "Backlog"}, "domain": [0, 0.28], "range": [0, 1.1 * backlog_max]},
        },
    }


def _line(name: str, points: Points, color: str, **style: str) -> Figure:
    """Return a trace that is interrupted where there is no data."""
    step_ms = statistics.median([later[0] - earlier[0] for earlier, later in pairwise(points)] or [0])
    rows: list[tuple[int, float | None]] = []
    for at_ms, value in points:
        if rows and at_ms - rows[-1][0] > max(3 * step_ms, GAP_MS_MIN):
            rows.append((at_ms, None))
        rows.append((at_ms, round(value, 3)))
    x, y = [_date(row[0]) for row in rows], [row[1] for row in rows]
    return {"name": name, "x": x, "y": y, "mode": "lines", "line": {"color": color, "width": 2, **style}}


def _date(at_ms: int) -> str:
    return datetime.fromtimestamp(at_ms / 1_000, UTC).strftime("%Y-%m-%d %H:%M:%S")
