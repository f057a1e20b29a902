"""The verdict on availability, and the cost of each fault for each kind of caller."""

from __future__ import annotations

from collections.abc import Callable

from tools.benchmarks.availability.load import RECOMMENDED
from tools.benchmarks.page.selection import Selection
from tools.benchmarks.page.tables import ANY, ZERO, Figure, Target, cell, figure_table, table

REQUESTS_MIN = 30_000
REQUESTS_PER_BAD_MIN = 10_000
"""That is 99.99 %."""
NGINX_LOST_S = Target(high=1)
PLANNED_DELAY_S = Target(high=2)


def judge(run: Selection) -> tuple[str, str]:
    """Return the objective's result and verdict. A run that is short or has ended early can only miss it."""
    results = run.benchmark("availability")
    counted = [results.where(caller=caller.name) for caller in RECOMMENDED]
    requests = sum(each.total("requests") or 0 for each in counted)
    bad = sum(each.total("bad_requests") or 0 for each in counted)
    if not requests:
        return "", "**Not shown**"
    answered = _format_answered(requests=requests, bad=bad)
    wrong_counts = results.values("ran_twice") + results.values("answered_but_not_stored")
    bad_for_client = results.where(caller="client").total("bad_requests")
    if bad * REQUESTS_PER_BAD_MIN > requests or bad_for_client or any(wrong_counts):
        return answered, "**Missed**"
    has_ended = bool(wrong_counts)
    return answered, "Met" if has_ended and requests >= REQUESTS_MIN else "**Not shown**"


def _format_answered(*, requests: float, bad: float) -> str:
    text = f"{100 * (1 - bad / requests):.5g}"
    return f"**{text}**" if bad * REQUESTS_PER_BAD_MIN > requests else text


def callers(run: Selection) -> str:
    """Add up all faults for each kind of caller."""
    rows = []
    for caller, results in run.benchmark("availability").by("caller").items():
        requests = results.total("requests")
        bad = results.total("bad_requests") or 0
        if requests:
            bad_cell = cell(bad, ZERO if caller == "client" else ANY)
            rows.append([f"`{caller}`", cell(requests), bad_cell, _format_answered(requests=requests, bad=bad)])
    return table(["Caller", "Requests", "Bad", "Answered in time, %"], rows)


def lost_traffic(run: Selection) -> str:
    """Show the seconds of traffic that each fault has cost."""

    def target(caller: str, is_planned: bool) -> Target:
        if is_planned or caller == "client":
            return ZERO
        return NGINX_LOST_S if caller.startswith("nginx") else ANY

    return _fault_table(run, "lost_s", target)


def delays(run: Selection) -> str:
    """Show the longest delay during each fault."""
    return _fault_table(run, "delay_s_max", lambda caller, is_planned: PLANNED_DELAY_S if is_planned else ANY)


def _fault_table(run: Selection, metric: str, target: Callable[[str, bool], Target]) -> str:
    results = run.benchmark("availability")
    names = list(results.by("caller"))
    rows = []
    for fault, case in results.by("fault").items():
        is_planned = "planned" in case.by("kind")
        cells = [cell(case.value(metric, caller=name), target(name, is_planned)) for name in names]
        rows.append([f"`{fault}`", *cells])
    return table(["Fault", *(f"`{name}`" for name in names)], rows)


def counters(run: Selection) -> str:
    """Show what the users' counters said at the end."""
    results = run.benchmark("availability")
    figures = [
        Figure("Requests that ran twice", results.value("ran_twice"), ZERO),
        Figure("Answered requests that left no trace", results.value("answered_but_not_stored"), ZERO),
    ]
    return figure_table(figures)
