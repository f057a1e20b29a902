"""Tokens and money by day, model and task: a part of the Users page."""

from __future__ import annotations

import html
from collections import defaultdict
from collections.abc import Sequence
from datetime import UTC, date, datetime, timedelta

from coordinator.fleet.quotas.cli.usage import notes, numbers
from coordinator.fleet.quotas.usage import UsageTotal
from coordinator.ui.cache import SLOW_REFRESH_S
from coordinator.ui.charts import Figure
from coordinator.ui.routing import Context, View, gather

PERIOD_MONTHS = {"month": 1, "quarter": 3, "year": 12}
"""The length in calendar months of each selectable period. The usage ledger has per-user sums for whole months."""
COLORS = ("--accent", "--good", "--warn", "--muted")
TITLES = ["Calls", "Input tokens", "Cached input", "Output tokens", "Cost"]
"""The titles of the cells that `numbers` returns."""


def chosen_days(view: View) -> tuple[str, str]:
    """Return the first and the last day of the chosen period, as YYYY-MM-DD. An empty last day means today."""
    today = _today(view)
    year, month = divmod(12 * today.year + today.month - PERIOD_MONTHS.get(view.text("period"), 1), 12)
    since = view.text("since") or date(year, month + 1, 1).isoformat()
    return since, view.text("until")


async def read_usage(view: View, user: str) -> Context:
    """Return the variables of usage.html, for one user or, with "", for all."""
    since, until = chosen_days(view)
    history, query = view.cluster.quotas.history, {"since": since, "until": until, "user": user}
    context = await gather(
        days=view.read(history, ("day", "model"), interval_s=SLOW_REFRESH_S, **query),
        by_task=view.read(history, "task", interval_s=SLOW_REFRESH_S, **query),
    )
    by_model = defaultdict(list)
    for each in context["days"] or ():
        by_model[each.model].append(each)
    models = [UsageTotal.of(days, "", "", "", model) for model, days in by_model.items()]
    models.sort(key=lambda each: (-(each.cost_usd or 0), -each.input_tokens - each.output_tokens))
    context |= {"since": since, "periods": PERIOD_MONTHS, "models": models, "total": UsageTotal.of(models)}
    if models:
        period = _charted_days(since, until, _today(view))
        priced = [each.model for each in models if each.cost_usd]
        context["cost_figure"] = priced and _daily_figure(context["days"], priced, *period, is_cost=True)
        with_tokens = [each.model for each in models if each.input_tokens or each.output_tokens]
        context["token_figure"] = _daily_figure(context["days"], with_tokens, *period, is_cost=False)
    return context | {"numbers": numbers, "notes": notes, "titles": TITLES}


def _today(view: View) -> date:
    return datetime.fromtimestamp(view.now_ms / 1_000, UTC).date()


def _charted_days(since: str, until: str, today: date) -> tuple[date, date]:
    """Limit a period that the API has accepted to the days that can have data."""
    first = max(date.fromisoformat(since), today - timedelta(400))
    return first, min(date.fromisoformat(until) if until else today, today)


def _daily_figure(days: Sequence[UsageTotal], models: Sequence[str], first: date, last: date, is_cost: bool) -> Figure:
    """Draw one bar per day, stacked by model. The models after the first few share the last colour."""
    own = models if len(models) <= len(COLORS) else models[: len(COLORS) - 1]
    series: dict[str | None, defaultdict[str, float]] = {model: defaultdict(float) for model in (*own, None)}
    for each in days:
        if value := each.cost_usd if is_cost else each.input_tokens + each.output_tokens:
            series.get(each.model, series[None])[each.day] += value
    bars = [
        {
            "type": "bar",
            # Plotly interprets some tags in labels.
            "name": "Other models" if model is None else html.escape(model[:30], quote=False) or "No model",
            "x": list(values),
            "y": list(values.values()),
            "width": 0.8 * 86_400_000,
            "marker": {"color": color},
            "hovertemplate": "%{x|%b %d}  " + ("%{y:$,.4~f}" if is_cost else "%{y:,} tokens"),
        }
        for (model, values), color in zip(series.items(), COLORS, strict=False)
        if values
    ]
    edges = [f"{first - timedelta(1)} 12:00", f"{last} 12:00"]
    x_axis = {"type": "date", "range": edges, "tickformat": "%b %d", "showgrid": False, "automargin": True}
    y_axis = {"gridcolor": "--line", "zerolinecolor": "--line", "tickprefix": "$" * is_cost, "automargin": True}
    return {
        "data": bars,
        "layout": {
            "barmode": "stack",
            "showlegend": True,
            "margin": {"l": 44, "r": 8, "t": 8, "b": 36},
            "legend": {"orientation": "h", "y": 1.02, "yanchor": "bottom", "traceorder": "normal"},
            "xaxis": x_axis | ({"dtick": 86_400_000} if (last - first).days < 7 else {}),
            "yaxis": y_axis | {"exponentformat": "none" if is_cost else "B"},
        },
    }
