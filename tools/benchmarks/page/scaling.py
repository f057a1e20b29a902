"""The tables of the five objectives, overload, growth, large fleets and autoscaling."""

from __future__ import annotations

from tools.benchmarks.page import availability, fleet
from tools.benchmarks.page.selection import Selection, difference, percent, ratio
from tools.benchmarks.page.tables import ANY, ZERO, Column, Figure, Target, case_table, cell, figure_table, table
from tools.benchmarks.result import OURS

CRITICAL_MS = Target(high=500)
FIRST_TOKEN_MS = Target(high=1_500)
NEW_CAPACITY_S = Target(high=60)
UTILIZATION_PERCENT = Target(low=60, high=80)
LOAD_LABELS = {"chat": "Chat", "compute": "Tasks that compute"}
GOODPUT_MIN = {"5": 0.85, "10": 0.7, "retry": 0.7, "fresh": 0.85}
GROWTH_MIN = {"one-copy-2": 1.7, "one-copy-4": 3, "three-copies-6": 1.6}
LOAD_MULTIPLES = ("1", "2", "5", "10")
SHAPE_LABELS = {
    "one-copy-1": "1 worker, one copy",
    "one-copy-2": "2 workers, one copy",
    "one-copy-4": "4 workers, one copy",
    "three-copies-3": "3 smaller workers, three copies",
    "three-copies-6": "6 smaller workers, three copies",
    "control-half": "1 worker with the quota of 2",
    "control-full": "1 worker with the quota of 4",
}


def objectives(run: Selection) -> str:
    """Judge the run by the specification's objectives."""
    scaling = run.benchmark("scaling")
    p0_ms = run.benchmark("overload").highest("p0_ms", of="p99")
    new_capacity_s = _worst_load(scaling, "enough_instances_s", best=0)
    utilization = _worst_load(scaling, "steady_utilization_percent", best=70)
    rows = [
        [
            "Horizontal scaling",
            "1 to 100+ instances",
            "[Instances that take work, while no request fails through faults](#large-fleets)",
            *fleet.judge(run),
        ],
        [
            "Response time",
            "Under 500 ms for critical work",
            "[P0's first token in the worst overload](#overload), p99, ms",
            *_judge(p0_ms, CRITICAL_MS),
        ],
        [
            "Availability",
            "99.99 %",
            "[Requests answered in time, with a fault each minute](#availability), %",
            *availability.judge(run),
        ],
        [
            "Autoscaling latency",
            "Under 60 s",
            "[From a rise until enough instances serve](#autoscaling), the worse of two loads, s",
            *_judge(new_capacity_s, NEW_CAPACITY_S),
        ],
        [
            "Utilization",
            "60 to 80 %",
            "[An autoscaled pool in its steady state](#autoscaling), the worse of two loads, %",
            *_judge(utilization, UTILIZATION_PERCENT),
        ],
    ]
    return table(["Objective", "Target", "Measure", "Result", "Verdict"], rows)


def _worst_load(scaling: Selection, metric: str, *, best: float) -> float | None:
    """Return the value that is furthest from `best`, if every load has one."""
    values = [value for load in LOAD_LABELS for value in scaling.values(metric, load=load)]
    if len(values) < len(LOAD_LABELS):
        return None
    return max(values, key=lambda value: abs(value - best))


def _judge(value: float | None, target: Target) -> tuple[str, str]:
    if value is None:
        return "", "**Not shown**"
    return cell(value, target), "**Missed**" if target.is_missed_by(value) else "Met"


def overload(run: Selection) -> str:
    """Show each scenario of each topology."""
    rows = []
    for topology, cases in run.benchmark("overload").by("topology").items():
        for scenario, case in cases.by("scenario").items():
            label = f"{scenario} C" if scenario[0].isdigit() else f"`{scenario}`"
            goodput = Target(low=GOODPUT_MIN.get(scenario))
            row = [
                label if topology == "one-worker" else f"{label}, `{topology}`",
                cell(case.value("goodput"), goodput),
                str(goodput),
                cell(case.value("first_token_ms", of="p99"), FIRST_TOKEN_MS),
                cell(case.value("p0_ms", of="p99"), CRITICAL_MS),
                cell(case.value("refusals")),
                cell(case.value("lost"), ZERO),
                cell(case.value("accepted_in_a_second", of="min")),
                cell(case.value("accepted_in_a_second", of="max")),
            ]
            rows.append(row)
    headings = [
        "Load",
        "Goodput, C",
        "Target",
        f"First token p99, ms (target {FIRST_TOKEN_MS})",
        f"P0 p99, ms (target {CRITICAL_MS})",
        "Refused",
        "Lost",
        "Fewest admitted in a second",
        "Most",
    ]
    return table(headings, rows)


def growth(run: Selection) -> str:
    """Show the capacity of each emulated cluster."""
    rows = []
    for shape, case in run.benchmark("growth").by("shape").items():
        capacity = case.value("emulated_capacity_per_s")
        if capacity is None:
            continue
        target = Target(low=GROWTH_MIN.get(shape))
        factor = cell(case.value("emulated_growth"), target)
        rows.append([SHAPE_LABELS.get(shape, shape), cell(capacity), factor, str(target), cell(case.value("cpu_ms"))])
    return table(["Cluster", "Turns/s", "Growth, times", "Target", "CPU per turn, ms"], rows)


def turn_cost(run: Selection) -> str:
    """Show what a turn costs at a fixed rate."""
    shapes = run.benchmark("growth").by("shape")
    cases = {f"`{shape}`": case for shape, case in shapes.items() if not case.values("emulated_capacity_per_s")}
    columns = [
        Column("CPU, ms", "cpu_ms"),
        Column("Of that in shard workers, ms", "shard_workers_cpu_ms"),
        Column("Commits", "commits"),
        Column("Syncs", "syncs"),
        Column("Frames from dispatchers", "dispatcher_frames"),
        Column("Frames from instances", "instance_frames"),
    ]
    return case_table("Shard workers x instances", cases, columns)


def large_fleets(run: Selection) -> str:
    """Add up the phases of each cluster of protocol workers."""
    rows = []
    for size, case in run.benchmark("scale").where(fleet="protocol").by("workers").items():
        row = [
            size,
            cell(case.total("requests")),
            cell(case.total("failed_requests"), ZERO),
            cell(case.total("unplanned_elections"), ZERO),
            cell(case.value("leader_cpu")),
        ]
        rows.append(row)
    return table(["Protocol workers", "Requests", "Failed", "Unplanned elections", "Leader's CPU, % of a core"], rows)


def rises(run: Selection) -> str:
    """Show how an autoscaled pool meets a rise, in a column for each load."""
    loads = run.benchmark("scaling").by("load")
    rows = []
    for figures in zip(*map(_rise_figures, loads.values()), strict=True):
        cells = [cell(each.value, each.target) for each in figures]
        if any(cells):
            rows.append([figures[0].label, *cells, str(figures[0].target)])
    return table(["Measure", *(LOAD_LABELS[load] for load in loads), "Target"], rows)


def _rise_figures(case: Selection) -> list[Figure]:
    needed = case.value("instances_needed")
    plan_error = difference(case.value("instances_planned"), needed)
    return [
        Figure("Instances needed at 70 %", needed),
        Figure("From the rise until instances are started, s", case.value("scale_out_s")),
        Figure("From the rise until enough serve, s", case.value("enough_instances_s"), NEW_CAPACITY_S),
        Figure("Largest size over the need", ratio(case.value("instances_max"), needed), Target(high=1.35)),
        Figure("Steady utilization, %", case.value("steady_utilization_percent"), UTILIZATION_PERCENT),
        Figure("Planned instances less those needed", plan_error, Target(low=-1, high=1)),
        Figure("Refused or late in the first two minutes, %", case.value("not_in_time_percent", during="rise")),
        Figure("Refused or late afterwards, %", case.value("not_in_time_percent", during="steady state")),
        Figure("Accepted requests that failed", case.value("failed"), ZERO),
        Figure("Alerts firing", case.value("alerts_firing"), ZERO),
    ]


def autoscaling(run: Selection) -> str:
    """Show the autoscaler's other targets."""
    scaling = run.benchmark("scaling")
    reaction_s = scaling.value("reaction_s")
    figures = [Figure("From a step to twice the named slots until an instance serves, s", reaction_s, Target(high=20))]
    for count, case in scaling.by("instances").items():
        figures += [
            Figure(
                f"Leader's CPU for {count} instances, % of a core", case.value("leader_cpu_percent"), Target(high=5)
            ),
            Figure("Leader's memory for them, MiB", case.value("leader_memory_mib"), Target(high=100)),
        ]
    return figure_table(figures)


def traces(run: Selection, *, pool: str | None) -> str:
    """Compare the autoscaler with HPA, in a column for each trace. `pool` is "elastic", or None for named slots."""
    cases = run.benchmark("scaling").where(pool=pool).by("trace")
    columns = {f"`{name}`": _trace_cells(name, case) for name, case in cases.items()}
    labels = dict.fromkeys(label for cells in columns.values() for label in cells)
    rows = [[label, *(cells[label] for cells in columns.values())] for label in labels]
    return table(["Measure", *columns], rows)


def _trace_cells(name: str, case: Selection) -> dict[str, str]:
    hpa = "hpa_equal_cost"

    def percentage(metric: str, system: str = OURS) -> float | None:
        return percent(case.value(metric, system))

    overloaded = percentage("overloaded_share")
    hpa_overloaded = percentage("overloaded_share", hpa)
    overload_target = Target(high=0.5 if name.startswith("azure") else 1)
    hpa_in_band = percentage("in_band_share", hpa)
    band_target = Target(low=90) if name.startswith("ms_") else ANY
    in_band_min = max(hpa_in_band or 0, band_target.low or 0)
    hpa_resizes = case.value("size_changes", hpa)
    hpa_late = difference(100, percentage("sla_share", hpa))
    cost = ratio(case.value("instance_hours"), case.value("instance_hours", "hpa"))
    peer_error = percentage("forecast_error", "statsforecast")
    return {
        "Time overloaded, %": cell(overloaded, Target(high=hpa_overloaded)),
        "Time overloaded, ours / HPA": cell(ratio(overloaded, hpa_overloaded), overload_target),
        "Target for that ratio": str(overload_target),
        "Outside the SLA, %": cell(difference(100, percentage("sla_share")), Target(high=hpa_late)),
        "HPA outside the SLA, %": cell(hpa_late),
        "Resizes": cell(case.value("size_changes"), Target(high=hpa_resizes)),
        "HPA's resizes": cell(hpa_resizes),
        "Time in the utilization band, %": cell(percentage("in_band_share"), Target(low=in_band_min)),
        "HPA's time in the band, %": cell(hpa_in_band),
        "Target for the band, %": str(band_target),
        "Instance-hours, ours / HPA at its default": cell(cost, Target(high=1)),
        "Forecast error, %": cell(percentage("forecast_error"), Target(high=peer_error)),
        "statsforecast's error, %": cell(peer_error),
    }
