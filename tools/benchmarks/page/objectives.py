"""The verdicts on the five objectives. A run that is short or has ended early can miss one, but cannot meet it."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from tools.benchmarks.availability.load import RECOMMENDED, REQUESTS_MIN
from tools.benchmarks.objectives.plan import UNFINISHED
from tools.benchmarks.page import availability, overload, scaling, targets
from tools.benchmarks.page.selection import Selection
from tools.benchmarks.page.tables import NO_RESULT, ZERO, cell, table

LATENCY_LOADS = ("chat", "compute")
"""The two kinds of load at the same need. The half-size instances of the large pool take twice as long to start."""
UTILIZATION_LOADS = ("chat-10", "compute")
"""The two kinds of load must both be there. Every other pool that was measured counts too."""
UTILIZATION_MIDDLE_PERCENT = 70
"""The middle of the target. The pool that is furthest from it is the worst."""


class Verdict(StrEnum):
    """Whether the run meets an objective."""

    MET = "Met"
    MISSED = "**Missed**"
    NOT_SHOWN = "**Not shown**"


class Finding(NamedTuple):
    """What the run says about one objective."""

    result: str
    verdict: Verdict
    condition: str
    """One short phrase. The objective's section of the page has the rest."""


class Objective(NamedTuple):
    """One of the five."""

    name: str
    target: str
    section: str
    """Where the page shows the record of its benchmark."""


OBJECTIVES = (
    Objective("Horizontal scaling", "1 to 100+ instances", "large-fleets"),
    Objective("Response time", "Under 500 ms for critical work", "overload"),
    Objective("Availability", "99.99 %", "availability"),
    Objective("Autoscaling latency", "Under 60 s", "autoscaling"),
    Objective("Utilization", "60 to 80 %", "autoscaling"),
)


def instances_target(*, is_halved: bool) -> int:
    """Return how many instances must take work. They all share the machine, so half of it needs half as many."""
    return targets.INSTANCES_MIN // 2 if is_halved else targets.INSTANCES_MIN


def findings(run: Selection, *, is_halved: bool = False) -> list[Finding]:
    """Evaluate a run, in the order of OBJECTIVES."""
    instances_min = instances_target(is_halved=is_halved)
    return [
        _unless_unfinished(_horizontal_scaling(run, instances_min=instances_min), run.benchmark("fleet")),
        _unless_unfinished(_response_time(run), run.benchmark("overload")),
        _unless_unfinished(_availability(run), run.benchmark("availability")),
        _unless_unfinished(_autoscaling_latency(run), run.benchmark("scaling")),
        _unless_unfinished(_utilization(run), run.benchmark("scaling")),
    ]


def _unless_unfinished(finding: Finding, results: Selection) -> Finding:
    if finding.verdict is Verdict.MET and results.values(UNFINISHED):
        return finding._replace(verdict=Verdict.NOT_SHOWN)
    return finding


def objectives(run: Selection, *, page: str = "") -> str:
    """Return the table. `page` is the path to the page of benchmarks, for a table that is shown elsewhere."""
    rows = [
        [f"[{objective.name}]({page}#{objective.section})", objective.target, *finding]
        for objective, finding in zip(OBJECTIVES, findings(run), strict=True)
    ]
    return table(["Objective", "Target", "Result", "Verdict", "Condition"], rows)


def _horizontal_scaling(run: Selection, *, instances_min: int) -> Finding:
    fleet = run.benchmark("fleet")
    working = fleet.value("instances_with_work")
    failures = [each for phase in scaling.JUDGED_PHASES for each in fleet.values("failed_requests", phase=phase)]
    failed = sum(failures)
    condition = "Mostly idle, on one machine"
    if working is None or (not failed and len(failures) < len(scaling.JUDGED_PHASES)):
        return Finding(NO_RESULT, Verdict.NOT_SHOWN, condition)
    if failed or fleet.values("not_completed"):
        verdict = Verdict.MISSED
    elif working < instances_min:
        verdict = Verdict.NOT_SHOWN
    else:
        verdict = Verdict.MET

    if failed:  # Otherwise a full fleet would hide the reason.
        condition = f"{cell(failed, ZERO)} of the requests failed, on one machine"
    return Finding(f"{cell(working)} instances", verdict, condition)


def _response_time(run: Selection) -> Finding:
    condition = f"At p99, in the worst of {len(overload.WITH_CRITICAL_WORK)} scenarios of overload"
    delays_ms = overload.critical_delays_ms(run)
    if not delays_ms:
        return Finding(NO_RESULT, Verdict.NOT_SHOWN, condition)

    # Any other topology that was recorded counts too.
    scenarios = run.benchmark("overload").by("scenario")
    judged = [results for name, results in scenarios.items() if name != overload.ORDINARY_PORT]
    worst_ms = max(value for results in judged for value in results.values("p0_ms", of="p99"))
    if targets.CRITICAL_MS.is_missed_by(worst_ms):
        verdict = Verdict.MISSED
    elif len(delays_ms) < len(overload.WITH_CRITICAL_WORK):
        verdict = Verdict.NOT_SHOWN
    else:
        verdict = Verdict.MET
    return Finding(f"{cell(worst_ms, targets.CRITICAL_MS)} ms", verdict, condition)


def _availability(run: Selection) -> Finding:
    condition = "Only with our client or HAProxy, through injected faults"
    results = run.benchmark("availability")
    counted = [results.where(caller=caller.name) for caller in RECOMMENDED]
    requests = sum(each.total("requests") or 0 for each in counted)
    bad = sum(each.total("bad_requests") or 0 for each in counted)
    if not requests:
        return Finding(NO_RESULT, Verdict.NOT_SHOWN, condition)

    answered = availability.good_percent(bad=bad, total=requests)
    wrong_counts = results.values("ran_twice") + results.values("answered_but_not_stored")
    has_ended = bool(wrong_counts)
    bad_for_client = results.where(caller="client").total("bad_requests")
    if targets.AVAILABILITY_PERCENT.is_missed_by(answered) or bad_for_client or any(wrong_counts):
        verdict = Verdict.MISSED
    elif has_ended and requests >= REQUESTS_MIN:
        verdict = Verdict.MET
    else:
        verdict = Verdict.NOT_SHOWN
    return Finding(f"{availability.percent_cell(answered)} %", verdict, condition)


def _autoscaling_latency(run: Selection) -> Finding:
    condition = "One instance grows to four or five, as local processes"
    results = run.benchmark("scaling")
    latencies_s = [value for load in LATENCY_LOADS for value in results.values("enough_instances_s", load=load)]
    if len(latencies_s) < len(LATENCY_LOADS):
        return Finding(NO_RESULT, Verdict.NOT_SHOWN, condition)
    worst_s = max(latencies_s)
    verdict = Verdict.MISSED if targets.NEW_CAPACITY_S.is_missed_by(worst_s) else Verdict.MET
    return Finding(f"{cell(worst_s, targets.NEW_CAPACITY_S)} s", verdict, condition)


def _utilization(run: Selection) -> Finding:
    condition = "In the worst pool, after the scale-in cooldown"
    results = run.benchmark("scaling")
    percents = results.values("settled_utilization_percent")
    not_in_time = results.highest("not_in_time_percent", during="settled")
    if not percents or not_in_time is None:
        return Finding(NO_RESULT, Verdict.NOT_SHOWN, condition)

    is_outside_band = any(targets.UTILIZATION_PERCENT.is_missed_by(each) for each in percents)
    if is_outside_band or targets.NOT_IN_TIME_PERCENT.is_missed_by(not_in_time):
        verdict = Verdict.MISSED
    elif not all(results.values("settled_utilization_percent", load=load) for load in UTILIZATION_LOADS):
        verdict = Verdict.NOT_SHOWN
    else:
        verdict = Verdict.MET

    if targets.NOT_IN_TIME_PERCENT.is_missed_by(not_in_time):  # Otherwise a result in the band would hide the reason.
        condition = f"Up to {cell(not_in_time, targets.NOT_IN_TIME_PERCENT)} % of the requests were refused or late"
    worst_percent = max(percents, key=lambda each: abs(each - UTILIZATION_MIDDLE_PERCENT))
    return Finding(f"{cell(worst_percent, targets.UTILIZATION_PERCENT)} %", verdict, condition)
