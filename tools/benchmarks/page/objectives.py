"""The verdicts on the five objectives. A run that is short or has ended early can miss one, but cannot meet it."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple

from tools.benchmarks.availability.load import RECOMMENDED, REQUESTS_MIN
from tools.benchmarks.objectives.plan import UNFINISHED
from tools.benchmarks.page import availability, overload, scaling, targets
from tools.benchmarks.page.selection import Selection
from tools.benchmarks.page.tables import NO_RESULT, ZERO, cell, join_words, table

LATENCY_LOADS = ("chat", "compute")
"""The two kinds of load at the same need. The half-size instances of the large pool take twice as long to start."""
UTILIZATION_LOADS = ("chat-10", "compute")
"""The two kinds of load must both be there. Every other pool that was measured counts too."""
PHASE_LABELS = {"kills": "the kills", "restart": "the restarts"}


class Verdict(StrEnum):
    """Whether the run meets an objective."""

    MET = "Met"
    MISSED = "**Missed**"
    NOT_SHOWN = "**Not shown**"


class Finding(NamedTuple):
    """What the run says about one objective."""

    measured: str
    """A clause with the chief figure."""
    misses: Sequence[str] = ()
    """A clause for each reason why the objective is missed."""
    gaps: Sequence[str] = ()
    """A clause for each reason why the run is too small to meet it."""

    @property
    def verdict(self) -> Verdict:
        """A miss counts even in a run that is too small."""
        if self.misses:
            return Verdict.MISSED
        return Verdict.NOT_SHOWN if self.gaps or self == _ABSENT else Verdict.MET

    def describe(self) -> str:
        """Return the verdict, what was measured, and the reasons for any verdict but the best."""
        reasons = join_words(self.misses or self.gaps)
        return f"{self.verdict}: {self.measured}; {reasons}" if reasons else f"{self.verdict}: {self.measured}"


_ABSENT = Finding(NO_RESULT)


class Objective(NamedTuple):
    """One of the five."""

    name: str
    target: str
    test: str
    """One short phrase. The objective's section of the page has the rest."""
    section: str
    """Where the page shows the record of its benchmark."""


OBJECTIVES = (
    Objective(
        name="Horizontal scaling",
        target="1 to 100+ instances",
        test="Mostly idle instances on one machine, through kills and restarts",
        section="large-fleets",
    ),
    Objective(
        name="Response time",
        target="Under 500 ms for critical work",
        test=f"The p99 in each of {len(overload.WITH_CRITICAL_WORK)} scenarios of overload",
        section="overload",
    ),
    Objective(
        name="Availability",
        target="99.99 %",
        test="Only requests from our client or through HAProxy, during injected faults",
        section="availability",
    ),
    Objective(
        name="Autoscaling latency",
        target="Under 60 s",
        test="One instance grows to four or five, as local processes",
        section="autoscaling",
    ),
    Objective(
        name="Utilization",
        target="60 to 80 %",
        test=f"Settled pools, with at most {cell(targets.NOT_IN_TIME_PERCENT.high)} % of requests refused or late",
        section="autoscaling",
    ),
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
        return finding._replace(gaps=["the benchmark ended early"])
    return finding


def objectives(run: Selection, *, page: str = "") -> str:
    """Return the table. `page` is the path to the page of benchmarks, for a table that is shown elsewhere."""
    rows = [
        [f"[{objective.name}]({page}#{objective.section})", objective.target, objective.test, finding.describe()]
        for objective, finding in zip(OBJECTIVES, findings(run), strict=True)
    ]
    return table(["Objective", "Target", "Test", "Result"], rows)


def _horizontal_scaling(run: Selection, *, instances_min: int) -> Finding:
    fleet = run.benchmark("fleet")
    working = fleet.value("instances_with_work")
    failures = [each for phase in scaling.JUDGED_PHASES for each in fleet.values("failed_requests", phase=phase)]
    failed = sum(failures)
    if working is None or (not failed and len(failures) < len(scaling.JUDGED_PHASES)):
        return _ABSENT

    misses = []
    if failed:
        misses.append(f"{cell(failed, ZERO)} of the requests failed")
    if fleet.values("not_completed"):
        phases = [str(phase) for phase, results in fleet.by("phase").items() if results.values("not_completed")]
        causes = [PHASE_LABELS.get(phase, f"the phase `{phase}`") for phase in phases]
        misses.append(f"the fleet did not recover in time from {join_words(causes)}")
    gaps = [f"the objective needs {instances_min}"] if working < instances_min else []
    return Finding(f"{cell(working)} instances ran tasks", misses, gaps)


def _response_time(run: Selection) -> Finding:
    measured_count = len(overload.critical_delays_ms(run))
    if not measured_count:
        return _ABSENT

    # Any other topology that was recorded counts too.
    scenarios = run.benchmark("overload").by("scenario")
    judged = [results for name, results in scenarios.items() if name != overload.ORDINARY_PORT]
    delays_ms = [value for results in judged for value in results.values("p0_ms", of="p99")]
    worst = f"{cell(max(delays_ms), targets.CRITICAL_MS)} ms"
    in_time_count = sum(not targets.CRITICAL_MS.is_missed_by(each) for each in delays_ms)
    if in_time_count < len(delays_ms):
        measured = f"within the target in {in_time_count} of {len(delays_ms)} scenarios"
        return Finding(measured, [f"the worst took {worst}"])
    is_partial = measured_count < len(overload.WITH_CRITICAL_WORK)
    gaps = [f"only {measured_count} of the scenarios ran"] if is_partial else []
    return Finding(f"{worst} in the worst scenario", gaps=gaps)


def _availability(run: Selection) -> Finding:
    results = run.benchmark("availability")
    counted = [results.where(caller=caller.name) for caller in RECOMMENDED]
    requests = sum(each.total("requests") or 0 for each in counted)
    bad = sum(each.total("bad_requests") or 0 for each in counted)
    if not requests:
        return _ABSENT

    answered = availability.good_percent(bad=bad, total=requests)
    wrong_counts = results.values("ran_twice") + results.values("answered_but_not_stored")
    bad_for_client = results.where(caller="client").total("bad_requests")
    misses = []
    if targets.AVAILABILITY_PERCENT.is_missed_by(answered):
        misses.append(f"{cell(bad, ZERO)} failed or were late")
    elif bad_for_client:
        misses.append(f"{cell(bad_for_client, ZERO)} of our client's failed or were late, where none may")
    if any(wrong_counts):
        misses.append(f"{cell(sum(wrong_counts), ZERO)} ran twice or were not stored")
    gaps = []
    if requests < REQUESTS_MIN:
        gaps.append(f"the objective needs {REQUESTS_MIN:,}")
    if not wrong_counts:
        gaps.append("the run ended before it checked what was stored")
    measured = f"{availability.percent_cell(answered)} % of {cell(requests)} requests were answered in time"
    return Finding(measured, misses, gaps)


def _autoscaling_latency(run: Selection) -> Finding:
    results = run.benchmark("scaling")
    latencies_s = [value for load in LATENCY_LOADS for value in results.values("enough_instances_s", load=load)]
    if len(latencies_s) < len(LATENCY_LOADS):
        return _ABSENT
    worst_s = max(latencies_s)
    worst = f"{cell(worst_s, targets.NEW_CAPACITY_S)} s"
    if targets.NEW_CAPACITY_S.is_missed_by(worst_s):
        in_time_count = sum(not targets.NEW_CAPACITY_S.is_missed_by(each) for each in latencies_s)
        measured = f"within the target for {in_time_count} of {len(latencies_s)} loads"
        return Finding(measured, [f"the worst took {worst}"])
    return Finding(f"enough instances served within {worst}")


def _utilization(run: Selection) -> Finding:
    results = run.benchmark("scaling")
    percents = results.values("settled_utilization_percent")
    not_in_time = results.highest("not_in_time_percent", during="settled")
    if not percents or not_in_time is None:
        return _ABSENT

    misses = []
    outside_count = sum(targets.UTILIZATION_PERCENT.is_missed_by(each) for each in percents)
    if outside_count:
        misses.append(f"that puts {outside_count} of {len(percents)} outside the target")
    if targets.NOT_IN_TIME_PERCENT.is_missed_by(not_in_time):
        late_percent = cell(not_in_time, targets.NOT_IN_TIME_PERCENT)
        misses.append(f"{late_percent} % of the worst pool's requests were refused or late")
    absent = [load for load in UTILIZATION_LOADS if not results.values("settled_utilization_percent", load=load)]
    gaps = [f"the load `{load}` did not run" for load in absent]
    extremes = sorted({min(percents), max(percents)})
    busy = " to ".join(cell(each, targets.UTILIZATION_PERCENT) for each in extremes)
    return Finding(f"the pools were {busy} % busy", misses, gaps)
