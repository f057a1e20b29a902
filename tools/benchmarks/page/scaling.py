"""The tables of large fleets, growth and autoscaling."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from tools.benchmarks.page import targets
from tools.benchmarks.page.peers import Comparison
from tools.benchmarks.page.selection import Selection, add, difference, percent
from tools.benchmarks.page.tables import NO_RESULT, ZERO, cell, cells, join_cases, table
from tools.benchmarks.result import OURS

LOAD_LABELS = {
    "chat-4": "Chat for 4 instances",
    "chat": "Chat for 4.5",
    "chat-10": "Chat for 10 of half the size",
    "compute": "Tasks that compute, for 4.5",
}
JUDGED_PHASES = ("steady", "kills", "restart")
"""Requests are expected to fail in the other phases of `fleet`, which take the CPU time away."""
STARVED_PHASES = ("starved instances", "starved machine")
GROWTH_ROWS = {
    "1 / 2 / 4 workers, with one copy of the data": ("one-copy-1", "one-copy-2", "one-copy-4"),
    "3 / 6 smaller workers, with three copies": ("three-copies-3", "three-copies-6"),
    "One worker with the CPU time of 2 / 4, with one copy": ("control-half", "control-full"),
}


def fleet_total(run: Selection, metric: str) -> float | None:
    """Add up a metric of `fleet` over the judged phases, or return None if one of them is missing."""
    return add(*(run.benchmark("fleet").value(metric, phase=phase) for phase in JUDGED_PHASES))


def fleets(run: Selection) -> str:
    """Show what a large fleet costs, and how it recovers."""
    fleet = run.benchmark("fleet")
    slowest_ms = [fleet.value("request_ms_max", phase=phase) for phase in JUDGED_PHASES]
    recoveries_s = [fleet.value("recovery_s", phase=phase) for phase in STARVED_PHASES]
    starved_failures = [fleet.value("failed_requests", phase=phase) for phase in STARVED_PHASES]
    leader_percents = [
        fleet.value("leader_cpu", phase="steady"),
        run.benchmark("scale").value("leader_cpu", fleet="protocol", workers=200),
    ]
    rows = [
        ["The slowest request, whose task takes 1,000 ms (no fault / kills / ten restarts), ms", cells(slowest_ms)],
        ["Recovery from 30 s with almost no CPU time (for the instances / all daemons), s", cells(recoveries_s)],
        ["Requests that failed meanwhile (for the instances / all daemons)", cells(starved_failures, ZERO)],
        ["The leader's CPU use (100 instances / 200 simulated shard workers), % of a core", cells(leader_percents)],
    ]
    return table(["Measure", "Result"], rows)


def growth(run: Selection) -> str:
    """Show the capacity of each emulated cluster."""
    results = run.benchmark("growth")
    rows = []
    for label, shapes in GROWTH_ROWS.items():
        capacities = cells(results.value("emulated_capacity_per_s", shape=shape) for shape in shapes)
        rows.append([label, capacities, cells(results.value("cpu_ms", shape=shape) for shape in shapes)])
    return table(["Cluster", "Turns a second", "CPU time per turn, ms"], rows)


def rises(run: Selection) -> str:
    """Show how an autoscaled pool meets a rise of each load."""
    rows = []
    for load, label in LOAD_LABELS.items():
        case = run.benchmark("scaling").where(load=load)
        utilizations = [
            cell(case.value("steady_utilization_percent")),
            cell(case.value("settled_utilization_percent"), targets.UTILIZATION_PERCENT),
        ]
        not_in_time = [
            cell(case.value("not_in_time_percent", during="rise")),
            cell(case.value("not_in_time_percent", during="steady state")),
            cell(case.value("not_in_time_percent", during="settled"), targets.NOT_IN_TIME_PERCENT),
        ]
        row = [
            label,
            cells([case.value("instances_needed"), case.value("instances_max")]),
            cell(case.value("enough_instances_s"), targets.NEW_CAPACITY_S),
            join_cases(utilizations),
            join_cases(not_in_time),
        ]
        rows.append(row)
    headings = [
        "Load",
        "Instances (needed / most used)",
        f"Until enough serve, s (target {targets.NEW_CAPACITY_S})",
        f"Utilization, % (in the cooldown / after it, target {targets.UTILIZATION_PERCENT})",
        f"Refused or late, % (first two minutes / in the cooldown / after it, target {targets.NOT_IN_TIME_PERCENT})",
    ]
    return table(headings, rows)


class TraceMeasure(NamedTuple):
    """One way to score a simulated trace."""

    label: str
    metric: str
    convert: Callable[[float | None], float | None] = percent
    peer: str = "hpa_equal_cost"
    is_more_better: bool = False


TRACE_MEASURES = (
    TraceMeasure("Time overloaded, %", "overloaded_share"),
    TraceMeasure("Tasks that wait over 2 s, %", "sla_share", convert=lambda share: difference(100, percent(share))),
    TraceMeasure("Time at 60 to 80 % utilization, %", "in_band_share", is_more_better=True),
    TraceMeasure("Changes of size", "size_changes", convert=lambda count: count),
    TraceMeasure("Instance-hours, against an untuned HPA", "instance_hours", convert=lambda hours: hours, peer="hpa"),
)
FORECAST_ERROR = TraceMeasure("Forecast error, %, against statsforecast", "forecast_error", peer="statsforecast")


def traces(run: Selection) -> str:
    """Count the traces on which we lose to the peer, for each measure and kind of pool."""
    elastic = run.benchmark("scaling").where(pool="elastic")
    named_slots = run.benchmark("scaling").where(pool=None)
    rows = [[each.label, _count_losses(elastic, each), _count_losses(named_slots, each)] for each in TRACE_MEASURES]
    # Both pools get the same forecasts, so those results name no pool.
    rows.append([FORECAST_ERROR.label, _count_losses(named_slots, FORECAST_ERROR), "The same forecast"])
    return table(["Measure", "The default pool", "A pool with fixed slots"], rows)


def _count_losses(results: Selection, measure: TraceMeasure) -> str:
    comparisons = []
    for trace, case in results.by("trace").items():
        ours = measure.convert(case.value(measure.metric, OURS))
        theirs = measure.convert(case.value(measure.metric, measure.peer))
        if ours is not None and theirs is not None:  # statsforecast needs a trace of six days.
            comparison = Comparison(
                label=str(trace), peer=measure.peer, ours=ours, theirs=theirs, is_more_better=measure.is_more_better
            )
            comparisons.append(comparison)
    if not comparisons:
        return NO_RESULT

    losses = [each for each in comparisons if each.is_loss]
    if not losses:
        return f"As good or better on all {len(comparisons)} traces"
    worst = min(losses, key=lambda each: each.advantage or 0)
    count = f"**Worse on {len(losses)} of {len(comparisons)} traces**"
    return f"{count}, at worst our {cell(worst.ours)} against {cell(worst.theirs)}"
