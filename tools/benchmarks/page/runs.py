"""The two runs of `tools/bench objectives`: on the machine as it is, and with half of its CPU time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from tools.benchmarks.objectives.plan import Run
from tools.benchmarks.page import overload, targets
from tools.benchmarks.page.figures import Figure
from tools.benchmarks.page.notes import find_adjustments, find_problems
from tools.benchmarks.page.objectives import LATENCY_LOADS, OBJECTIVES, UTILIZATION_LOADS, Verdict, findings
from tools.benchmarks.page.scaling import LOAD_LABELS, fleet_total
from tools.benchmarks.page.selection import Selection, percent, ratio
from tools.benchmarks.page.tables import ZERO, Target, cell, table

SECTION = "the-two-runs"
BUSY_BAD_PERCENT = Target(high=1)
"""Our own aim. The specification has none."""


def verdicts(whole: Run, halved: Run, *, page: str = "") -> str:
    """Return the table of objectives. `page` is the path to the page of benchmarks, for a table shown elsewhere."""
    firsts = findings(Selection(whole.results()))
    seconds = findings(Selection(halved.results()), is_halved=True)
    rows = []
    for objective, first, second in zip(OBJECTIVES, firsts, seconds, strict=True):
        # The condition of a miss gives its reason.
        only_second_missed = second.verdict is Verdict.MISSED and first.verdict is not Verdict.MISSED
        condition = second.condition if only_second_missed else first.condition
        link = f"[{objective.name}]({page}#{SECTION})"
        rows.append([link, objective.target, first.result, first.verdict, second.result, second.verdict, condition])
    headings = ["Objective", "Target", "Result", "Verdict", "With half the CPU time", "Verdict with half", "Condition"]
    return table(headings, rows)


def details(runs: Sequence[Run]) -> str:
    """Return what lies behind the verdicts, with columns for each run."""
    notes = [
        f"- `{record.command}`: {note}"
        for run in runs
        for record in run.records.values()
        for note in (*find_problems(record), *find_adjustments(record))
    ]
    summary = "\n".join(notes) or "No part failed, and no scenario was repeated or ran at a lower load."
    return "\n\n".join([_figure_table(runs), _scenario_table(runs), summary])


def describe_run(run: Run) -> str:
    """Return what `tools/bench objectives` prints at its end."""
    found = findings(Selection(run.results()), is_halved=run.is_halved)
    rows = [[objective.name, objective.target, *finding] for objective, finding in zip(OBJECTIVES, found, strict=True)]
    parts = [details([run]), table(["Objective", "Target", "Result", "Verdict", "Condition"], rows)]
    if run.unfinished():
        parts.append(f"These parts have not run to their end: {', '.join(run.unfinished())}.")
    return "\n\n".join(parts)


def _figure_table(runs: Sequence[Run]) -> str:
    rows = []
    for figures in zip(*map(_figures, runs), strict=True):
        values = [cell(each.value, each.target) for each in figures]
        rows.append([figures[0].label, *values, str(figures[0].target)])
    columns = ["With half the CPU time" if run.is_halved else "The machine as it is" for run in runs]
    return table(["Measure", *columns, "Target"], rows)


def _figures(run: Run) -> Iterator[Figure]:
    results = Selection(run.results())
    yield Figure("Requests a second among the instances", results.benchmark("fleet").value("requests_per_s"))
    yield Figure("Failed requests among the instances", fleet_total(results, "failed_requests"), ZERO)

    worker = overload.one_worker(results)
    yield Figure("The capacity of one worker on one core, turns a second", worker.value("capacity_per_s"))
    yield Figure("Work that was lost under overload", worker.total("lost"), ZERO)
    ordinary_ms = worker.value("p0_ms", scenario=overload.ORDINARY_PORT, of="p99")
    label = "Outside the verdict: critical work through the ordinary port while users retry at once, p99, ms"
    yield Figure(label, ordinary_ms, targets.CRITICAL_MS)

    faults = results.benchmark("availability")
    yield Figure("Requests a second through the faults", faults.value("requests_per_s"))
    yield Figure("Their number", faults.total("requests"))
    yield Figure("Those that failed or were late", faults.total("bad_requests"), ZERO)
    yield Figure("Outside the verdict: how busy a nearly full machine was, %", faults.value("busy_machine_percent"))
    bad_percent = percent(ratio(faults.value("busy_bad_requests"), faults.value("busy_requests")))
    yield Figure("That minute's requests that a killed worker then cost, %", bad_percent, BUSY_BAD_PERCENT)

    pools = results.benchmark("scaling")
    for load in LATENCY_LOADS:
        latency_s = pools.value("enough_instances_s", load=load)
        yield Figure(f"{LOAD_LABELS[load]}: until enough serve, s", latency_s, targets.NEW_CAPACITY_S)
    for load in UTILIZATION_LOADS:
        utilization_percent = pools.value("settled_utilization_percent", load=load)
        yield Figure(f"{LOAD_LABELS[load]}: utilization, %", utilization_percent, targets.UTILIZATION_PERCENT)
        late_percent = pools.value("not_in_time_percent", load=load, during="settled")
        yield Figure(f"{LOAD_LABELS[load]}: refused or late, %", late_percent, targets.NOT_IN_TIME_PERCENT)

    spins_ms = results.values("host_spin_ms")
    yield Figure("The host's CPU time for a fixed piece of work, at best, ms", min(spins_ms, default=None))
    yield Figure("The same at worst, ms", max(spins_ms, default=None))
    taken_percent = min(results.values("taken_cpu_percent"), default=None) if run.is_halved else 0
    yield Figure("The CPU time that was taken away, at least, %", taken_percent)
    duration_s = sum(each.duration_s for each in run.records.values()) if run.records else None
    yield Figure("The run's length, minutes", ratio(duration_s, 60))


def _scenario_table(runs: Sequence[Run]) -> str:
    headings = ["Load"]
    for run in runs:
        suffix = ", with half" if run.is_halved else ""
        headings += [f"Critical work, p99, ms{suffix}", f"Served in time, as a share of the capacity{suffix}"]
    workers = [overload.one_worker(Selection(run.results())) for run in runs]
    rows = []
    for name in overload.WITH_CRITICAL_WORK:
        row = [overload.LABELS[name]]
        for worker in workers:
            row.append(cell(worker.value("p0_ms", scenario=name, of="p99"), targets.CRITICAL_MS))
            row.append(cell(worker.value("goodput", scenario=name)))
        rows.append(row)
    return table(headings, rows)
