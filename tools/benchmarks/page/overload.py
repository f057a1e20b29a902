"""The table of overload scenarios. Related ones share a row."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from tools.benchmarks.page import targets
from tools.benchmarks.page.selection import Selection, product
from tools.benchmarks.page.tables import ZERO, cell, cells, table, with_cases


class Row(NamedTuple):
    """Scenarios that differ in one way."""

    label: str
    offered: str
    """The load, as multiples of the capacity."""
    cases: Mapping[str, str]
    """How each scenario differs, by its name in the benchmark."""
    capacity_metric: str = "capacity_per_s"


ROWS = (
    Row("Chat", "0.6 / 1 / 2", {"0.6": "light", "1": "full", "2": "double"}),
    Row("A rush of chat", "5 / 10", {"5": "fivefold", "10": "tenfold"}),
    Row(
        "Refused users retry at once",
        "5",
        {"retry": "without a proxy", "haproxy-retry": "behind HAProxy", "nginx-retry": "behind nginx"},
    ),
    Row(
        "A new TLS connection for each request",
        "5 / 10 / 10",
        {"fresh": "without a proxy", "haproxy-fresh": "behind HAProxy", "nginx-fresh": "behind nginx"},
    ),
    Row(
        "Chat beside one user who floods",
        "0.5, and 4.5 from that user",
        {"flood": "without a proxy", "haproxy-flood": "behind HAProxy"},
    ),
    Row("Slow replies", "5 / 1.5", {"think": "the model thinks for 5 s", "long": "ten times as long"}),
    Row("Other rushes", "5", {"grpc": "from the Python client", "blocking": "each turn blocks for 50 ms"}),
    Row(
        "Tasks that compute and have a deadline",
        "1.5 / 3",
        {"deadlines-1.5": "a moderate overload", "deadlines-3": "a heavy one"},
        capacity_metric="deadlines_capacity_per_s",
    ),
    Row("Chat beside a backlog", "0.5", {"chores": "250 tasks that compute", "greetings": "3,000 model calls"}),
    Row(
        "Chat beside a disturbance",
        "0.3 / 0.5",
        {"channel": "a flood of webhooks", "stall": "a handler blocks for 3 s"},
    ),
)
"""These are all the scenarios that have critical work."""


def one_worker(run: Selection) -> Selection:
    """Select the results of the default topology."""
    return run.benchmark("overload").where(topology="one-worker")


def critical_delays_ms(run: Selection) -> dict[str, float | None]:
    """Return the p99 of critical work in each scenario, by its description."""
    results = one_worker(run)
    delays_ms = {}
    for row in ROWS:
        label = row.label[0].lower() + row.label[1:]
        for scenario, case in row.cases.items():
            delays_ms[with_cases(label, [case])] = results.value("p0_ms", scenario=scenario, of="p99")
    return delays_ms


def scenarios(run: Selection) -> str:
    """Show what was served in each scenario, and how late."""
    results = one_worker(run)
    rows = [_format_row(results, row) for row in ROWS]
    burst = results.where(scenario="burst")
    burst_ms = cell(burst.value("first_token_ms", of="p99"), targets.CHAT_MS)
    rows.append(["60 turns at once, on an idle worker", "", "", burst_ms, "", cell(burst.value("lost"), ZERO)])
    headings = [
        "Load",
        "Offered, times the capacity",
        "Served in time, a second",
        f"Chat's first token, p99, ms (target {targets.CHAT_MS})",
        f"Critical work's first token, p99, ms (target {targets.CRITICAL_MS})",
        "Failed",
    ]
    return table(headings, rows)


def _format_row(results: Selection, row: Row) -> list[str]:
    cases = [results.where(scenario=scenario) for scenario in row.cases]
    capacity_per_s = results.value(row.capacity_metric)
    chat_ms = ""
    if row.capacity_metric == "capacity_per_s":  # The tasks with a deadline have no chat beside them.
        chat_ms = cells((case.value("first_token_ms", of="p99") for case in cases), targets.CHAT_MS)
    return [
        with_cases(row.label, row.cases.values()),
        row.offered,
        cells(product(case.value("goodput"), capacity_per_s) for case in cases),
        chat_ms,
        cells((case.value("p0_ms", of="p99") for case in cases), targets.CRITICAL_MS),
        cells((case.value("lost") for case in cases), ZERO),
    ]
