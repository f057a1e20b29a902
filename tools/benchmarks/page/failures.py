"""Every count of failed requests and lost work that no other table has."""

from __future__ import annotations

from tools.benchmarks.page.scaling import LOAD_LABELS, fleet_total
from tools.benchmarks.page.selection import Selection, add
from tools.benchmarks.page.tables import ZERO, cell, table


def failures(run: Selection) -> str:
    """Return a row for each count that is not zero, and a list of the others."""
    counts = _count(run)
    rows = [[label[0].upper() + label[1:], cell(count, ZERO)] for label, count in counts.items() if count != 0]
    absent = [label for label, count in counts.items() if count == 0]
    parts = []
    if rows:
        parts.append(table(["What went wrong", "Count"], rows))
    if absent:
        parts.append("These were counted, and there were none:")
        parts.append("\n".join(f"- {each}" for each in absent))
    return "\n\n".join(parts)


def _count(run: Selection) -> dict[str, float | None]:
    def total(benchmark: str, *metrics: str, **params: object) -> float | None:
        return add(*(run.benchmark(benchmark).total(metric, **params) for metric in metrics))

    def in_failovers_and_moves(metric: str) -> float | None:
        return add(total("failover", metric), total("migration", metric))

    streams = [total("stream", "turns", of="failed"), total("calls", "failed")]
    return {
        "requests that ran twice, or were answered but not stored, through faults": total(
            "availability", "ran_twice", "answered_but_not_stored"
        ),
        "writes lost in failovers and shard moves": in_failovers_and_moves("lost_writes"),
        "failed requests in failovers and shard moves": in_failovers_and_moves("failed_requests"),
        "failed requests while one worker of five restarts gracefully": total("resume", "failed_requests"),
        "failed requests, broken streams or lost tasks in deployments": total(
            "deploy", "failed_requests", "broken_streams", "lost"
        ),
        "failed requests among 100 instances that have CPU time": fleet_total(run, "failed_requests"),
        "failed requests or needless elections among 200 simulated shard workers": total(
            "scale", "failed_requests", "unplanned_elections", fleet="protocol"
        ),
        "failures of accepted requests while a pool grows": add(
            *(total("scaling", "failed", load=load) for load in LOAD_LABELS)
        ),
        "failures of accepted streams": add(*streams),
        "failed turns of 64 clients that never pause": total("overload", "lost", scenario="short"),
        "failed writes of 8,000 callers at once": total("state", "failed_requests"),
        "shards that failed over or lost a replica under 8,000 callers": total("state", "overload_epoch_changes"),
        "failed turns, elections or failovers under hostile requests": total(
            "abuse", "failed", "elections", "failovers"
        ),
        "lost tasks or schedules": add(total("tasks", "lost_tasks"), total("waits", "lost")),
        "missed or doubled cron runs": total("cron", "missed", "doubled"),
        "requests admitted beyond a budget": total("quota", "overshoot"),
    }
