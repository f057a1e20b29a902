"""Autoscaling and the capacity planner."""

from __future__ import annotations

from coordinator.fleet.monitoring.capacity import FORMULA_NOTE
from coordinator.ui.charts import FORECAST_AHEAD_MS, read_history, scaling_figure
from coordinator.ui.period import read_period
from coordinator.ui.routing import Action, Context, Done, PageRoute, View, gather

PLAN_REFRESH_S = 60.0
"""The refresh interval of the capacity plan, in seconds. It is long because a plan reads a day of metric history."""


async def _scaling(view: View) -> Context:
    users = view.number("users", int, "100")
    peak = view.number("peak", float) if view.text("peak") else None
    context = await gather(
        scaling=view.read(view.cluster.scaling.status),
        history=view.read(view.cluster.scaling.history),
        plan=view.read(view.cluster.metrics.plan, users, peak, interval_s=PLAN_REFRESH_S),
    )
    pools = {each.pool: each for each in context["scaling"].pools} if context["scaling"] else {}
    name = view.text("pool") or min(pools, default="")
    context |= {"users": users, "peak": peak, "pools": pools, "pool": pools.get(name)}
    context["formula_note"] = FORMULA_NOTE
    return context | await _pool(view, name) if name else context


async def _pool(view: View, name: str) -> Context:
    series = await gather(
        history=view.read(view.cluster.scaling.history, name),
        current=view.read(view.cluster.metrics.current, "pool"),
        load=read_history(view, "busy_slots", name),
        backlog=read_history(view, "queue_depth", name),
        throttled=read_history(view, "tasks_throttled", name),
        forecast=read_history(view, "demand_forecast", name, ahead_ms=FORECAST_AHEAD_MS),
        instances=read_history(view, "healthy_instances", name),
    )
    history, current = series.pop("history"), (series.pop("current") or {}).get(name, {})
    period = read_period(view)
    start_ms, end_ms = period.bounds(view.now_ms)
    # Stored samples trail the decisions, so extend the lines to the present.
    for key, metric in (("load", "busy_slots"), ("backlog", "queue_depth"), ("instances", "healthy_instances")):
        if metric in current and not view.failures and start_ms <= view.now_ms <= end_ms:
            series[key] = [*series[key], (view.now_ms, current[metric])]
    decisions = [each for pool in history.pools for each in pool.decisions] if history else []
    recent = [each for each in decisions if start_ms <= each.at_unix_ms <= end_ms]
    return {
        "decisions": (recent if period.since_ms or period.until_ms else decisions)[::-1],
        "figure": len(series["load"]) > 1 and scaling_figure(**series, decisions=recent),
    }


async def _set_size(view: View) -> Done:
    pool, size = view.text("pool"), view.number("instances", int)
    response = await view.cluster.scaling.set_size(pool, size)
    return Done(f"Set the size of {pool} to {size}.{'' if response.paused else ' Pause autoscaling to keep it.'}")


async def _set_paused(view: View) -> Done:
    paused = bool(view.number("paused", int))
    await view.cluster.scaling.set_paused(view.text("pool"), paused)
    return Done(f"{'Paused' if paused else 'Resumed'} the autoscaling of {view.text('pool')}.")


async def _unblock(view: View) -> Done:
    await view.cluster.scaling.unblock()
    return Done("Cleared the failed start.")


PAGES = [PageRoute("/scaling", "ScalingService/GetScalingStatus", "scaling.html", _scaling)]
ACTIONS = [
    Action("set-size", "ScalingService/SetPoolSize", _set_size),
    Action("pause-scaling", "ScalingService/SetScalingPaused", _set_paused),
    Action("unblock-scaling", "ScalingService/UnblockShardScaling", _unblock),
]
