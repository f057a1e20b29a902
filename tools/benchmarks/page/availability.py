"""What the faults cost each kind of caller, and what they would cost in a year."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from tools.benchmarks.availability.report import LIMIT_S
from tools.benchmarks.page import targets
from tools.benchmarks.page.selection import Selection
from tools.benchmarks.page.tables import NO_RESULT, ZERO, bold_if, cell, table

YEAR_S = 365 * 24 * 3_600
CALLERS = {
    "Our Python client": ("client",),
    "HTTP through HAProxy": ("haproxy", "haproxy-stream"),
    "HTTP through nginx": ("nginx", "nginx-stream"),
    "HTTP through Traefik": ("traefik", "traefik-stream"),
}
TIMES_A_YEAR = {
    "kill-worker": 24,
    "kill-leader": 12,
    "kill-both": 12,
    "freeze-worker": 12,
    "freeze-leader": 6,
    "freeze-both": 12,
    "power-worker": 12,
    "power-leader": 6,
    "power-both": 36,
    "consul": 12,
    "restart": 52,
    "deploy": 365,
    "join": 12,
    "leave": 12,
}
"""Our assumptions, for three machines with masters and shards, and 100 instances."""


class OtherFault(NamedTuple):
    """A fault that the benchmark lacks. Its wait is the longest in the campaigns of earlier commits."""

    description: str
    times_a_year: int
    wait_s: float


OTHER_FAULTS = (
    OtherFault("A disk becomes slow", times_a_year=6, wait_s=12.2),
    OtherFault("All machines lose power, and take an assumed 300 s to boot", times_a_year=1, wait_s=320),
    OtherFault("An instance's process crashes", times_a_year=1_200, wait_s=0.05),
    OtherFault("An instance's machine freezes or vanishes", times_a_year=100, wait_s=5.4),
)


def good_percent(*, bad: float, total: float) -> float:
    """Return the percentage that is not bad. Whole numbers that make exactly 99.99 give exactly that."""
    return 100 * (total - bad) / total


def percent_cell(value: float | None) -> str:
    """Format an availability, with enough digits to tell it from the target."""
    if value is None:
        return NO_RESULT
    return bold_if(targets.AVAILABILITY_PERCENT.is_missed_by(value), f"{value:.6g}")


def callers(run: Selection) -> str:
    """Add up all faults for each kind of caller."""
    rows = [[label, *_format_caller(_select(run, names))] for label, names in CALLERS.items()]
    headings = [
        "Caller",
        "Requests",
        "Failed or late",
        "Answered in time, %",
        "Longest delay, s",
        "Estimate for a year, %",
        "The same if every delay were an outage, %",
    ]
    return table(headings, rows)


def _select(run: Selection, names: Sequence[str]) -> Selection:
    return Selection([each for each in run.benchmark("availability").results if each.params.get("caller") in names])


def _format_caller(results: Selection) -> list[str]:
    requests = results.total("requests")
    bad = results.total("bad_requests")
    answered = good_percent(bad=bad, total=requests) if requests and bad is not None else None
    late_s = sum(each.times_a_year * each.wait_s for each in OTHER_FAULTS if each.wait_s > LIMIT_S)
    delayed_s = sum(each.times_a_year * each.wait_s for each in OTHER_FAULTS)
    return [
        cell(requests),
        cell(bad, ZERO),
        percent_cell(answered),
        cell(results.highest("delay_s_max")),
        percent_cell(_estimate_year(results, "lost_s", other_faults_s=late_s)),
        percent_cell(_estimate_year(results, "delay_s_max", other_faults_s=delayed_s)),
    ]


def _estimate_year(results: Selection, metric: str, *, other_faults_s: float) -> float | None:
    """Return the availability, if each fault costs the seconds of `metric` for the caller that did worse."""
    outage_s = other_faults_s
    for fault, times in TIMES_A_YEAR.items():
        each_s = results.highest(metric, fault=fault)
        if each_s is None:
            return None
        outage_s += times * each_s
    return good_percent(bad=outage_s, total=YEAR_S)
