"""What a reader must know about a record, apart from its results: failures, repeats and lowered loads."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

from tools.benchmarks.host.speed import DISCARDED
from tools.benchmarks.page.selection import Selection
from tools.benchmarks.page.tables import cell, join_words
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


def find_adjustments(records: Mapping[str, Record]) -> list[str]:
    """Name the scenarios that were repeated or ran at a lower load, and those whose host's speed changed even so.

    There is one note for each of the three, and one for each record's discarded attempts.

    Args:
        records: Each under the name by which the notes refer to it.
    """
    scenarios = {
        "These count, although the host's speed changed during them": _list_scenarios(records, _has_changed_speed),
        "These were repeated, because the host's speed changed": _list_scenarios(records, _is_repeat),
        "These ran at a lower load, because the clients' core was too busy": _list_scenarios(records, _is_lowered),
    }
    notes = [f"{heading}: {names}." for heading, names in scenarios.items() if names]
    for name, record in records.items():
        facts = _describe_discarded(Selection(record.results))
        if facts:
            notes.append(f"In the discarded attempts of `{name}`, {join_words(facts)}.")
    return notes


def _has_changed_speed(result: Result) -> bool:
    return result.metric == "speed_changed" and bool(result.value)


def _is_repeat(result: Result) -> bool:
    return result.metric == f"{DISCARDED}host_spin_ms" and result.params["when"] == "before"


def _is_lowered(result: Result) -> bool:
    return result.metric == "lowered_multiple"


def _list_scenarios(records: Mapping[str, Record], is_wanted: Callable[[Result], bool]) -> str:
    """List the records that have a wanted result, each with the scenarios of those results."""
    entries = []
    for name, record in records.items():
        counts = Counter(_name_scenario(result) for result in record.results if is_wanted(result))
        scenarios = [each if count == 1 else f"{each} {count} times" for each, count in counts.items()]
        if scenarios == [f"`{name}`"]:  # The part has one scenario, of its own name.
            entries.append(f"`{name}`")
        elif scenarios:
            entries.append(f"`{name}` ({', '.join(scenarios)})")
    return join_words(entries)


def _name_scenario(result: Result) -> str:
    names = [f"`{result.params[each]}`" for each in SCENARIO_PARAMS if each in result.params]
    name = names[0] if names else "the search for the capacity"
    if result.system != OURS:
        name += f" of {result.system}"
    if _is_lowered(result):
        name += f" at {result.value:g}x"
    return name


def _describe_discarded(results: Selection) -> list[str]:
    """Keep a repeat from hiding a bad result."""
    facts = []
    counts = [count for metric in LOSS_METRICS for count in results.values(DISCARDED + metric)]
    if counts:
        facts.append(f"{cell(sum(counts))} requests failed")
    delay_ms = results.highest(f"{DISCARDED}p0_ms", of="p99")
    if delay_ms is not None:
        facts.append(f"critical work's p99 was up to {cell(delay_ms)} ms")
    percents = results.values(f"{DISCARDED}settled_utilization_percent")
    late_percents = results.values(f"{DISCARDED}not_in_time_percent", during="settled")
    for percent, late_percent in zip(percents, late_percents, strict=True):
        facts.append(f"a pool was {cell(percent)} % busy with {cell(late_percent)} % of its requests refused or late")
    latencies_s = results.values(f"{DISCARDED}enough_instances_s")
    return facts + [f"a pool had enough instances after {cell(each)} s" for each in latencies_s]
