"""The two runs of `tools/bench objectives`: on the machine as it is, and with half of its CPU time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from tools.benchmarks.objectives.plan import Run
from tools.benchmarks.page import overload, targets
from tools.benchmarks.page.figures import Figure
from tools.benchmarks.page.notes import find_adjustments, find_problems
from tools.benchmarks.page.objectives import LATENCY_LOADS, OBJECTIVES, UTILIZATION_LOADS, Finding, Verdict, findings
from tools.benchmarks.page.scaling import LOAD_LABELS, fleet_total
from tools.benchmarks.page.selection import Selection, percent, ratio
from tools.benchmarks.page.tables import ZERO, Target, cell, table

SECTION = "the-two-runs"
WHOLE_TITLE = "With all the CPU time"
HALVED_TITLE = "With half the CPU time"
BUSY_BAD_PERCENT = Target(high=1)
"""Our own aim. The specification has none."""


def verdicts(whole: Run, halved: Run, *, page: str = "") -> str:
    """Return a summary and the table. `page` is the path to the page of benchmarks, for a table shown elsewhere."""
    firsts = findings(Selection(whole.results()))
    seconds = findings(Selection(halved.results()), is_halved=True)
    rows = []
    for objective, first, second in zip(OBJECTIVES, firsts, seconds, strict=True):
        link = f"[{objective.name}]({page}#{SECTION})"
        rows.append([link, objective.target, objective.test, first.describe(), second.describe()])
    headings = ["Objective", "Target", "Test", "Result", HALVED_TITLE]
    return f"{_summarize(firsts, seconds)}\n\n{table(headings, rows)}"


def _summarize(firsts: Sequence[Finding], seconds: Sequence[Finding]) -> str:
    whole = Counter(each.verdict for each in firsts)
    halved = Counter(each.verdict for each in seconds)
    summary = (
        f"**We missed {whole[Verdict.MISSED]} of the {len(OBJECTIVES)} objectives, "
        f"and {halved[Verdict.MISSED]} of {len(OBJECTIVES)} with half the CPU time.**"
    )
    if whole[Verdict.NOT_SHOWN] or halved[Verdict.NOT_SHOWN]:
        summary += ' "Not shown" means that a run was too small to meet the objective.'
    return summary


def details(runs: Sequence[Run]) -> str:
    """Return what lies behind the verdicts, with columns for each run."""
    notes = [_list_notes(run) for run in runs if run.records]
    return "\n\n".join([_figure_table(runs), _scenario_table(runs), *notes])


def _list_notes(run: Run) -> str:
    problems = [f"`{part}`: {problem}" for part, record in run.records.items() for problem in find_problems(record)]
    notes = [*problems, *find_adjustments(run.records)]
    if not notes:
        return f"{_title(run)}, no part failed, and no scenario was repeated or ran at a lower load."
    items = "\n".join(f"- {note}" for note in notes)
    return f"{_title(run)}, by [part](methods.md#the-objectives) and scenario:\n\n{items}"


def _title(run: Run) -> str:
    return HALVED_TITLE if run.is_halved else WHOLE_TITLE


def describe_run(run: Run) -> str:
    """Return what `tools/bench objectives` prints at its end."""
    found = findings(Selection(run.results()), is_halved=run.is_halved)
    rows = [
        [objective.name, objective.target, objective.test, finding.describe()]
        for objective, finding in zip(OBJECTIVES, found, strict=True)
    ]
    parts = [details([run]), table(["Objective", "Target", "Test", "Result"], rows)]
    if run.unfinished():
        parts.append(f"These parts have not run to their end: {', '.join(run.unfinished())}.")
    return "\n\n".join(parts)


def _figure_table(runs: Sequence[Run]) -> str:
    rows = []
    for figures in zip(*map(_figures, runs), strict=True):
        values = [cell(each.value, each.target) for each in figures]
        rows.append([figures[0].label, *values, str(figures[0].target)])
    return table(["Measure", *map(_title, runs), "Target"], rows)


def _figures(run: Run) -> Iterator[Figure]:
    results = Selection(run.results())
    yield Figure("Requests a second to the large fleet", results.benchmark("fleet").value("requests_per_s"))
    yield Figure("Failed requests in the large fleet", fleet_total(results, "failed_requests"), ZERO)

    worker = overload.one_worker(results)
    yield Figure("The capacity of one worker on one core, turns a second", worker.value("capacity_per_s"))
    yield Figure("Work that was lost under overload", worker.total("lost"), ZERO)
    ordinary_ms = worker.value("p0_ms", scenario=overload.ORDINARY_PORT, of="p99")
    label = "Outside the verdict: critical work through the ordinary port while users retry at once, p99, ms"
    yield Figure(label, ordinary_ms, targets.CRITICAL_MS)

    faults = results.benchmark("availability")
    yield Figure("Requests a second during the injected faults", faults.value("requests_per_s"))
    yield Figure("Requests during those faults", faults.total("requests"))
    yield Figure("Failed or late requests during those faults", faults.total("bad_requests"), ZERO)
    label = "Outside the verdict: the machine's CPU use when a worker was killed under heavy load, %"
    yield Figure(label, faults.value("busy_machine_percent"))
    bad_percent = percent(ratio(faults.value("busy_bad_requests"), faults.value("busy_requests")))
    yield Figure("Outside the verdict: failed or late requests in that minute, %", bad_percent, BUSY_BAD_PERCENT)

    pools = results.benchmark("scaling")
    for load in LATENCY_LOADS:
        latency_s = pools.value("enough_instances_s", load=load)
        yield Figure(f"{LOAD_LABELS[load]}: until enough instances serve, s", latency_s, targets.NEW_CAPACITY_S)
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
        suffix = ", with half the CPU time" if run.is_halved else ""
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
