"""The verdicts on the five objectives. A run that is short or has ended early can miss one, but cannot meet it."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from tools.benchmarks.availability.load import RECOMMENDED
from tools.benchmarks.page import availability, overload, scaling, targets
from tools.benchmarks.page.selection import Selection
from tools.benchmarks.page.tables import NO_RESULT, cell, table

REQUESTS_MIN = 30_000
"""If none of so many is bad, 99.99 % is shown with a confidence of 95 %."""
LATENCY_LOADS = ("chat", "compute")
"""The two kinds of load at the same need. The half-size instances of the large pool take twice as long to start."""


class Verdict(StrEnum):
    """Whether the run meets an objective."""

    MET = "Met"
    MISSED = "**Missed**"
    NOT_SHOWN = "**Not shown**"


class Finding(NamedTuple):
    """What the run says about one objective."""

    result: str
    verdict: Verdict
    conditions: str


def objectives(run: Selection, *, page: str = "") -> str:
    """Return the table. `page` is the path to the page of benchmarks, for a table that is shown elsewhere."""
    rows = [
        [f"[Horizontal scaling]({page}#large-fleets)", "1 to 100+ instances", *_horizontal_scaling(run)],
        [f"[Response time]({page}#overload)", "Under 500 ms for critical work", *_response_time(run)],
        [f"[Availability]({page}#availability)", "99.99 %", *_availability(run)],
        [f"[Autoscaling latency]({page}#autoscaling)", "Under 60 s", *_autoscaling_latency(run)],
        [f"[Utilization]({page}#autoscaling)", "60 to 80 %", *_utilization(run)],
    ]
    return table(["Objective", "Target", "Result", "Verdict", "Conditions"], rows)


def _horizontal_scaling(run: Selection) -> Finding:
    conditions = (
        "All on one machine, at ten requests a second. "
        "None may fail while an instance, a shard worker and the leader are killed"
    )
    fleet = run.benchmark("fleet")
    working = fleet.value("instances_with_work")
    failed = scaling.fleet_total(run, "failed_requests")
    if working is None or failed is None:
        return Finding(NO_RESULT, Verdict.NOT_SHOWN, conditions)
    if failed or fleet.values("not_completed"):
        verdict = Verdict.MISSED
    elif targets.INSTANCES.is_missed_by(working):
        verdict = Verdict.NOT_SHOWN
    else:
        verdict = Verdict.MET
    return Finding(f"{cell(working)} instances", verdict, conditions)


def _response_time(run: Selection) -> Finding:
    conditions = "One worker on one core, offered up to ten times its capacity"
    worst_ms = run.benchmark("overload").highest("p0_ms", of="p99")
    delays_ms = overload.critical_delays_ms(run)
    measured_ms = {name: delay_ms for name, delay_ms in delays_ms.items() if delay_ms is not None}
    if worst_ms is None or not measured_ms:
        return Finding(NO_RESULT, Verdict.NOT_SHOWN, conditions)

    if targets.CRITICAL_MS.is_missed_by(worst_ms):
        verdict = Verdict.MISSED
    elif len(measured_ms) < len(delays_ms):
        verdict = Verdict.NOT_SHOWN
    else:
        verdict = Verdict.MET
    missed = [name for name, delay_ms in measured_ms.items() if targets.CRITICAL_MS.is_missed_by(delay_ms)]
    met_ms = [delay_ms for name, delay_ms in measured_ms.items() if name not in missed]
    conditions += f". It holds in {len(met_ms)} of {len(delays_ms)} scenarios"
    if met_ms and missed:
        conditions += f", with at most {cell(max(met_ms))} ms"
    if missed:
        conditions += f". The misses: {'; '.join(missed)}"
    return Finding(f"{cell(worst_ms, targets.CRITICAL_MS)} ms at p99, in the worst scenario", verdict, conditions)


def _availability(run: Selection) -> Finding:
    conditions = (
        "Three masters and three workers on one machine, with a fault or a planned change each minute, "
        "and 36 requests a second from our client and through HAProxy"
    )
    results = run.benchmark("availability")
    counted = [results.where(caller=caller.name) for caller in RECOMMENDED]
    requests = sum(each.total("requests") or 0 for each in counted)
    bad = sum(each.total("bad_requests") or 0 for each in counted)
    if not requests:
        return Finding(NO_RESULT, Verdict.NOT_SHOWN, conditions)

    answered = availability.good_percent(bad=bad, total=requests)
    bad_for_all_callers = results.total("bad_requests") or 0
    if bad_for_all_callers > bad:
        conditions += ". Through nginx or Traefik, some requests failed or were late"

    wrong_counts = results.values("ran_twice") + results.values("answered_but_not_stored")
    has_ended = bool(wrong_counts)
    bad_for_client = results.where(caller="client").total("bad_requests")
    if targets.AVAILABILITY_PERCENT.is_missed_by(answered) or bad_for_client or any(wrong_counts):
        verdict = Verdict.MISSED
    elif has_ended and requests >= REQUESTS_MIN:
        verdict = Verdict.MET
    else:
        verdict = Verdict.NOT_SHOWN
    return Finding(f"{availability.percent_cell(answered)} % of {cell(requests)} requests", verdict, conditions)


def _autoscaling_latency(run: Selection) -> Finding:
    conditions = (
        "From a step in the load until enough instances serve: one grows to four or five, "
        "as processes on one machine. The worse of two loads"
    )
    results = run.benchmark("scaling")
    latencies_s = [value for load in LATENCY_LOADS for value in results.values("enough_instances_s", load=load)]
    if len(latencies_s) < len(LATENCY_LOADS):
        return Finding(NO_RESULT, Verdict.NOT_SHOWN, conditions)
    worst_s = max(latencies_s)
    verdict = Verdict.MISSED if targets.NEW_CAPACITY_S.is_missed_by(worst_s) else Verdict.MET
    return Finding(f"{cell(worst_s, targets.NEW_CAPACITY_S)} s", verdict, conditions)


def _utilization(run: Selection) -> Finding:
    conditions = (
        "The CPU use of pools that need 4, 4.5 and 10 instances, in the five minutes after the scale-in cooldown. "
        "At most 1 % of the requests may be refused or late"
    )
    results = run.benchmark("scaling")
    percents = results.values("settled_utilization_percent")
    not_in_time = results.highest("not_in_time_percent", during="settled")
    if not percents or not_in_time is None:
        return Finding(NO_RESULT, Verdict.NOT_SHOWN, conditions)

    is_outside_band = any(targets.UTILIZATION_PERCENT.is_missed_by(each) for each in percents)
    if is_outside_band or targets.NOT_IN_TIME_PERCENT.is_missed_by(not_in_time):
        verdict = Verdict.MISSED
    elif len(percents) < len(scaling.LOAD_LABELS):
        verdict = Verdict.NOT_SHOWN
    else:
        verdict = Verdict.MET
    lowest = cell(min(percents), targets.UTILIZATION_PERCENT)
    highest = cell(max(percents), targets.UTILIZATION_PERCENT)
    result = f"{lowest} to {highest} %, with up to {cell(not_in_time, targets.NOT_IN_TIME_PERCENT)} % refused or late"
    return Finding(result, verdict, conditions)
