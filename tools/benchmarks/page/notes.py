"""What a reader must know about a record, apart from its results: failures, repeats and lowered loads."""

from __future__ import annotations

from tools.benchmarks.host.speed import DISCARDED
from tools.benchmarks.page.selection import Selection
from tools.benchmarks.page.tables import cell
from tools.benchmarks.records import Record
from tools.benchmarks.result import OURS, Result

FAILURE_METRICS = ("failed", "incomplete", "not_completed")
SCENARIO_PARAMS = ("scenario", "fault", "load", "phase")
LOSS_METRICS = ("lost", "bad_requests", "busy_bad_requests", "failed", "failed_requests")


def find_problems(record: Record) -> list[str]:
    """Name the cases that failed, which the tables may not show."""
    problems = [] if record.is_complete else ["**Ended early**"]
    for result in record.results:
        if (result.metric in FAILURE_METRICS and result.value) or result.params.get("outcome") == "FAILED":
            case = ", ".join(f"{name}: {value}" for name, value in result.params.items())
            problems.append(f"**`{result.metric}`** for {result.system} ({case})")
    return problems


def find_adjustments(record: Record) -> list[str]:
    """Name the scenarios that were repeated or ran at a lower load, and those whose host's speed changed even so."""
    notes = []
    for result in record.results:
        name = _name_scenario(result)
        if result.metric == f"{DISCARDED}host_spin_ms" and result.params["when"] == "before":
            notes.append(f"{name} was repeated, because the host's speed changed")
        elif result.metric == "speed_changed" and result.value:
            notes.append(f"{name} counts, although the host's speed changed")
        elif result.metric == "lowered_multiple":
            notes.append(f"{name} ran at {result.value:g}x, because the clients' core was too busy")
    return notes + _describe_discarded(Selection(record.results))


def _name_scenario(result: Result) -> str:
    names = [f"`{result.params[each]}`" for each in SCENARIO_PARAMS if each in result.params]
    name = names[0] if names else "the search for the capacity"
    return name if result.system == OURS else f"{name} of {result.system}"


def _describe_discarded(results: Selection) -> list[str]:
    """Keep a repeat from hiding a bad result."""
    notes = []
    counts = [count for metric in LOSS_METRICS for count in results.values(DISCARDED + metric)]
    if counts:
        notes.append(f"the discarded attempts had {cell(sum(counts))} failed requests")
    delay_ms = results.highest(f"{DISCARDED}p0_ms", of="p99")
    if delay_ms is not None:
        notes.append(f"critical work's p99 was up to {cell(delay_ms)} ms in the discarded attempts")
    percents = results.values(f"{DISCARDED}settled_utilization_percent")
    late_percents = results.values(f"{DISCARDED}not_in_time_percent", during="settled")
    for percent, late_percent in zip(percents, late_percents, strict=True):
        notes.append(f"a discarded pool was {cell(percent)} % busy, with {cell(late_percent)} % refused or late")
    latencies_s = results.values(f"{DISCARDED}enough_instances_s")
    return notes + [f"a discarded pool had enough instances after {cell(each)} s" for each in latencies_s]
