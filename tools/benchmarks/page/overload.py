"""The table of overload scenarios. It has the chief ones, and every other in which something went wrong."""

from __future__ import annotations

from tools.benchmarks.page import targets
from tools.benchmarks.page.selection import Selection, product
from tools.benchmarks.page.tables import ANY, ZERO, cell, table

LABELS = {
    "0.6": "Chat at 0.6x",
    "1": "Chat at 1x",
    "2": "Chat at 2x",
    "5": "Chat at 5x",
    "10": "Chat at 10x",
    "retry": "Refused users retry at once, at 5x",
    "haproxy-retry": "Refused users retry at once, at 5x, behind HAProxy",
    "nginx-retry": "Refused users retry at once, at 5x, behind nginx",
    "fresh": "A new TLS connection for each request, at 5x",
    "haproxy-fresh": "A new TLS connection for each request, at 10x, behind HAProxy",
    "nginx-fresh": "A new TLS connection for each request, at 10x, behind nginx",
    "flood": "Chat at 0.5x, beside one user who floods",
    "haproxy-flood": "Chat at 0.5x, beside one user who floods, behind HAProxy",
    "think": "The model thinks for 5 s, at 5x",
    "long": "Replies of ten times the length, at 1.5x",
    "grpc": "Chat from the Python client, at 5x",
    "blocking": "Each turn blocks for 50 ms, at 5x",
    "deadlines-1.5": "Tasks that compute and have a deadline, at 1.5x",
    "deadlines-3": "Tasks that compute and have a deadline, at 3x",
    "chores": "Chat at 0.5x, beside 250 tasks that compute",
    "greetings": "Chat at 0.5x, beside 3,000 model calls",
    "channel": "Chat at 0.3x, beside a flood of webhooks",
    "stall": "Chat at 0.5x, beside a handler that blocks for 3 s",
    "burst": "60 turns at once, on an idle worker",
}
"""By the scenario's name in the benchmark. `short` is in the list of failures instead."""
ORDINARY_PORT = "ordinary-port"
"""In this scenario, critical work does not use its entrance. It is outside the verdict."""
WITH_CRITICAL_WORK = [name for name in LABELS if name != "burst"]
CHIEF_SCENARIOS = ("1", "2", "10", "retry", "haproxy-retry", "nginx-retry", "flood")

SERVED = "Served in time, a second"
CHAT = f"Chat's first token, p99, ms (target {targets.CHAT_MS})"
CRITICAL = f"Critical work's first token, p99, ms (target {targets.CRITICAL_MS})"
FAILED = "Failed"
COLUMNS = {SERVED: ANY, CHAT: targets.CHAT_MS, CRITICAL: targets.CRITICAL_MS, FAILED: ZERO}


def one_worker(run: Selection) -> Selection:
    """Select the results of the default topology."""
    return run.benchmark("overload").where(topology="one-worker")


def critical_delays_ms(run: Selection) -> list[float]:
    """Return the p99 of critical work in each scenario that was measured."""
    results = one_worker(run)
    delays_ms = [results.value("p0_ms", scenario=name, of="p99") for name in WITH_CRITICAL_WORK]
    return [each for each in delays_ms if each is not None]


def scenarios(run: Selection) -> str:
    """Show what was served in each scenario, and how late."""
    results = one_worker(run)
    rows = []
    for name, label in LABELS.items():
        values = _read_scenario(results, name)
        is_bad = any(value is None or COLUMNS[column].is_missed_by(value) for column, value in values.items())
        if is_bad or name in CHIEF_SCENARIOS:
            texts = {column: cell(value, COLUMNS[column]) for column, value in values.items()}
            rows.append([label, *(texts.get(column, "") for column in COLUMNS)])

    met_count = sum(not targets.CRITICAL_MS.is_missed_by(each) for each in critical_delays_ms(run))
    summary = f"Critical work met its target in {met_count} of {len(WITH_CRITICAL_WORK)} scenarios."
    return f"{table(['Load', *COLUMNS], rows)}\n\n{summary}"


def _read_scenario(results: Selection, name: str) -> dict[str, float | None]:
    """Return a scenario's values by column, without the columns that do not apply to it."""
    scenario = results.where(scenario=name)
    values = {FAILED: scenario.value("lost")}
    if name.startswith("deadlines"):  # These tasks have their own capacity, and no chat beside them.
        capacity_per_s = results.value("deadlines_capacity_per_s")
    else:
        capacity_per_s = results.value("capacity_per_s")
        values[CHAT] = scenario.value("first_token_ms", of="p99")
    if name in WITH_CRITICAL_WORK:  # A single burst has no rate either.
        values[SERVED] = product(scenario.value("goodput"), capacity_per_s)
        values[CRITICAL] = scenario.value("p0_ms", of="p99")
    return values
