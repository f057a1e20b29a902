"""The tables of large fleets, growth and autoscaling."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from tools.benchmarks.page import targets
from tools.benchmarks.page.figures import Figure
from tools.benchmarks.page.peers import Comparison
from tools.benchmarks.page.selection import Selection, add, difference, maximum
from tools.benchmarks.page.tables import ANY, NO_RESULT, ZERO, Target, cell, table

LOAD_LABELS = {
    "chat-4": "Chat that needs 4 instances",
    "chat": "Chat that needs 4.5 instances",
    "chat-10": "Chat that needs 10 half-size instances",
    "compute": "Computation that needs 4.5 instances",
}
JUDGED_PHASES = ("steady", "kills", "restart")
"""Requests are expected to fail in the other phases of `fleet`, which take the CPU time away."""
STARVED_PHASES = ("starved instances", "starved machine")
SHAPE_LABELS = {
    "one-copy-1": "1 worker, with one copy of the data",
    "one-copy-4": "4 workers, with one copy",
    "control-full": "1 worker with the CPU time of those 4",
    "three-copies-3": "3 smaller workers, with three copies",
    "three-copies-6": "6 smaller workers, with three copies",
}


def fleet_total(run: Selection, metric: str) -> float | None:
    """Add up a metric of `fleet` over the judged phases, or return None if one of them is missing."""
    return add(*(run.benchmark("fleet").value(metric, phase=phase) for phase in JUDGED_PHASES))


def fleets(run: Selection) -> Iterator[Figure]:
    """Yield what a large fleet costs, and how it recovers."""
    fleet = run.benchmark("fleet")
    yield Figure("The leader's CPU use, % of a core", fleet.value("leader_cpu", phase="steady"))
    slowest_ms = maximum(*(fleet.value("request_ms_max", phase=phase) for phase in JUDGED_PHASES))
    yield Figure("The slowest request through kills and restarts, ms", slowest_ms)
    failed = add(*(fleet.value("failed_requests", phase=phase) for phase in STARVED_PHASES))
    yield Figure("Requests that failed in two periods of 30 s with almost no CPU time", failed, ZERO)
    recovery_s = maximum(*(fleet.value("recovery_s", phase=phase) for phase in STARVED_PHASES))
    yield Figure("The slower recovery from those periods, s", recovery_s)


def growth(run: Selection) -> str:
    """Show the capacity of each emulated cluster."""
    results = run.benchmark("growth")
    rows = [
        [label, cell(results.value("emulated_capacity_per_s", shape=shape))] for shape, label in SHAPE_LABELS.items()
    ]
    return table(["Cluster", "Turns a second"], rows)


def rises(run: Selection) -> str:
    """Show how an autoscaled pool meets a rise, with a column for each load."""
    results = run.benchmark("scaling")

    def row(label: str, metric: str, *, target: Target = ANY, during: str | None = None) -> list[str]:
        values = [results.value(metric, load=load, during=during) for load in LOAD_LABELS]
        return [label, *(cell(value, target) for value in values), str(target)]

    rows = [
        row("Instances needed, as measured", "instances_needed"),
        row("Until enough instances serve, s", "enough_instances_s", target=targets.NEW_CAPACITY_S),
        row("Refused or late in the first two minutes, %", "not_in_time_percent", during="rise"),
        row("Refused or late in the cooldown, %", "not_in_time_percent", during="steady state"),
        row("Refused or late after it, %", "not_in_time_percent", target=targets.NOT_IN_TIME_PERCENT, during="settled"),
        row("Utilization in the cooldown, %", "steady_utilization_percent"),
        row("Utilization after it, %", "settled_utilization_percent", target=targets.UTILIZATION_PERCENT),
    ]
    return table(["Measure", *LOAD_LABELS.values(), "Target"], rows)


class TraceMeasure(NamedTuple):
    """One way to score a simulated trace."""

    label: str
    metric: str
    peer: str = "hpa_equal_cost"
    is_more_better: bool = False
    is_complement: bool = False
    """Whether the label names the rest of the recorded share."""


TRACE_MEASURES = (
    TraceMeasure("Time overloaded", "overloaded_share"),
    TraceMeasure("Tasks that wait over 2 s", "sla_share", is_complement=True),
    TraceMeasure("Time at 60 to 80 % utilization", "in_band_share", is_more_better=True),
    TraceMeasure("Changes of size", "size_changes"),
    TraceMeasure("Instance-hours", "instance_hours", peer="hpa"),
)
FORECAST_ERROR = TraceMeasure("Forecast error", "forecast_error", peer="statsforecast")
TRACE_PEERS = {"hpa_equal_cost": "HPA", "hpa": "Untuned HPA", "statsforecast": "statsforecast"}
POOL_LABELS = {"elastic": "the default pool", None: "fixed slots"}


def traces(run: Selection) -> str:
    """Count the traces on which we lose to the peer, for each measure and kind of pool."""
    rows = []
    for measure in (*TRACE_MEASURES, FORECAST_ERROR):
        by_pool = [_compare_traces(run, measure, pool) for pool in POOL_LABELS]
        trace_count = max(len(comparisons) for comparisons in by_pool)
        losses = [_count_losses(comparisons) for comparisons in by_pool]
        rows.append([measure.label, TRACE_PEERS[measure.peer], cell(trace_count), *losses])
    return table(["Measure", "Peer", "Traces", *(f"Lost with {label}" for label in POOL_LABELS.values())], rows)


def worst_traces(run: Selection) -> Iterator[Comparison]:
    """Yield the worst loss of each measure and kind of pool, for the chart of ratios."""
    groups = [_compare_traces(run, measure, pool) for measure in TRACE_MEASURES for pool in POOL_LABELS]
    groups.append(_compare_traces(run, FORECAST_ERROR, pool=None))
    for comparisons in groups:
        losses = [each for each in comparisons if each.is_loss]
        if losses:
            yield min(losses, key=lambda each: each.advantage or 0)


def _count_losses(comparisons: list[Comparison]) -> str:
    if not comparisons:
        return NO_RESULT
    return cell(sum(each.is_loss for each in comparisons), ZERO)


def _compare_traces(run: Selection, measure: TraceMeasure, pool: str | None) -> list[Comparison]:
    if measure == FORECAST_ERROR:  # Both pools get the same forecasts, so those results name no pool.
        results = run.benchmark("scaling").where(pool=None)
        label = f"{measure.label}, on the worst trace"
    else:
        results = run.benchmark("scaling").where(pool=pool)
        label = f"{measure.label} with {POOL_LABELS[pool]}, on the worst trace"

    peer = TRACE_PEERS[measure.peer]
    comparisons = []
    for trace in results.by("trace").values():
        ours = trace.value(measure.metric)
        theirs = trace.value(measure.metric, measure.peer)
        if measure.is_complement:
            ours = difference(1, ours)
            theirs = difference(1, theirs)
        if ours is not None and theirs is not None:  # statsforecast needs a trace of six days.
            comparisons.append(
                Comparison(label=label, peer=peer, ours=ours, theirs=theirs, is_more_better=measure.is_more_better)
            )
    return comparisons
