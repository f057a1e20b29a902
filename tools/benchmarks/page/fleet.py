"""The table and the objective of many real instances."""

from __future__ import annotations

from tools.benchmarks.page.selection import Selection, ratio
from tools.benchmarks.page.tables import ZERO, Figure, Target, cell, figure_table

INSTANCES = Target(low=100)
JUDGED_PHASES = ("steady", "kills", "restart")
"""Requests are expected to fail in the other phases, which take the CPU time away."""
RECOVERY_S = Target(high=30)


def judge(run: Selection) -> tuple[str, str]:
    """Return the number of instances that took work, and the verdict on the objective."""
    fleet = run.benchmark("fleet")
    working = fleet.value("instances_with_work")
    failed = _total(fleet, "failed_requests")
    if working is None or failed is None:
        return "", "**Not shown**"
    if failed or fleet.values("not_completed"):
        return cell(working), "**Missed**"
    return cell(working), "**Not shown**" if INSTANCES.is_missed_by(working) else "Met"


def figures(run: Selection) -> str:
    """Show what became of the requests, and what an instance costs."""
    fleet = run.benchmark("fleet")
    idle = fleet.where(phase="idle")
    steady = fleet.where(phase="steady")
    last_start_s = fleet.value("last_start_cpu_s")
    start_growth = ratio(last_start_s, fleet.value("tenth_start_cpu_s"))
    slowest_ms = max(_values(fleet, "request_ms_max"), default=None)
    rows = [
        Figure("Instances that took work", fleet.value("instances_with_work"), INSTANCES),
        Figure("Requests a second", steady.value("requests_per_s")),
        Figure("Requests", _total(fleet, "requests")),
        Figure("Failed requests", _total(fleet, "failed_requests"), ZERO),
        Figure("The slowest request, ms (its task takes 1,000)", slowest_ms),
        Figure("CPU time of the last instance's start, s", last_start_s),
        Figure("That over the tenth instance's", start_growth, Target(high=1.25)),
        Figure("An idle instance, % of a core", idle.value("instance_cpu")),
    ]
    for name, label in (("leader", "the leader"), ("shard_worker", "a shard worker")):
        size = idle.value(f"{name}_instances_at_half_a_core")
        rows += [
            Figure(f"What an idle instance costs {label}, % of a core", idle.value(f"{name}_cpu_per_instance")),
            Figure(f"Idle instances at which {label} would use half a core", size),
            Figure(f"CPU use of {label} while requests arrive, % of a core", steady.value(f"{name}_cpu")),
        ]
    for phase, label in (("starved instances", "the instances"), ("starved machine", "all daemons")):
        recovery_s = fleet.value("recovery_s", phase=phase)
        rows.append(Figure(f"Recovery after {label} had almost no CPU time, s", recovery_s, RECOVERY_S))
    return figure_table(rows)


def _values(fleet: Selection, metric: str) -> list[float]:
    return [value for phase in JUDGED_PHASES for value in fleet.values(metric, phase=phase)]


def _total(fleet: Selection, metric: str) -> float | None:
    """Add up a metric over the judged phases, or return None if one of them is missing."""
    values = _values(fleet, metric)
    return sum(values) if len(values) == len(JUDGED_PHASES) else None
