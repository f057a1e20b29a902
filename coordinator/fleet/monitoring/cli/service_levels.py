"""clusterctl metrics latency and availability: what users experienced over a period."""

from __future__ import annotations

import click

from coordinator.api.records import GetAvailabilityResponse, LatencyRow
from coordinator.common.console.formatting import NOTHING, duration, local_time
from coordinator.common.console.output import join_lines
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.console.structure import to_plain
from coordinator.common.console.table import Column, table
from coordinator.common.console.times import period_options
from coordinator.common.metrics.registry import LATENCIES
from coordinator.fleet.monitoring.cli.formatting import format_share, format_value
from coordinator.fleet.monitoring.client import MetricsClient


@click.command(cls=Command)
@click.option("--pool", metavar="NAME", default="", help="Only this pool.")
@click.option("--class", "task_class", metavar="P0..P6", default="", help="Only this class.")
@click.option(
    "--by",
    type=click.Choice(("pool", "class", "cluster")),
    multiple=True,
    default=("pool", "class"),
    help="What gets rows of its own. May be repeated.  [default: pool and class]",
)
@period_options("The start.  [default: an hour before the end]")
@pass_session
def latency(session: Session, pool: str, task_class: str, by: tuple[str, ...], since_ms: int, until_ms: int) -> None:
    """Show percentiles of waiting, first output, completion and model calls.

    They are computed from all events of the period. IN SLA is the share of tasks whose handler started in time.

    \b
    Examples:
      clusterctl metrics latency --since 10m
      clusterctl metrics latency --by class --since "2026-11-23 09:00" --until "2026-11-23 10:00"
    """
    groups = [each for each in by if each != "cluster"]
    rows = session.client(MetricsClient).latency(
        by=groups, pool=pool, task_class=task_class, start_ms=since_ms, end_ms=until_ms
    )
    session.show({"rows": [to_plain(row) for row in rows]}, lambda: _latency_table(rows, pool, task_class))


def _latency_table(rows: list[LatencyRow], pool: str, task_class: str) -> str:
    cells = []
    for row in rows:
        sla = format_share(row.sla_percent) if row.sla_percent is not None else NOTHING
        for name in LATENCIES:
            if name in row.latencies:
                each = row.latencies[name]
                values = [
                    f"{each.count:,}",
                    *(format_value(ms, "ms") for ms in (each.p50_ms, each.p95_ms, each.p99_ms)),
                ]
            elif name == "wait_time" and row.sla_percent is not None:  # All of them expired.
                values = ["0", *[NOTHING] * 3]
            else:
                continue
            group = row.pool or pool or "all", row.task_class or task_class.upper() or "all"
            cells.append([*group, name, *values, sla if name == "wait_time" else ""])
    numbers = [Column(title, right=True) for title in ("COUNT", "P50", "P95", "P99", "IN SLA")]
    return table([*map(Column, ("POOL", "CLASS", "METRIC")), *numbers], cells) if cells else "No tasks in this period."


@click.command(cls=Command)
@period_options("The start.  [default: 30 days before the end]")
@pass_session
def availability(session: Session, since_ms: int, until_ms: int) -> None:
    """Compare the time in which the cluster served with the target of 99.99%.

    Time in which nothing reported counts as down. Time before the cluster first served is left out.

    \b
    Examples:
      clusterctl metrics availability
      clusterctl metrics availability --since 1d
    """
    found = session.client(MetricsClient).availability(start_ms=since_ms, end_ms=until_ms)
    session.show(found, lambda: _availability_text(found))


def _availability_text(found: GetAvailabilityResponse) -> str:
    if found.percent is None:
        return "No data for this period. Measuring begins 20 s after the cluster first serves."
    verdict = "meets" if found.percent >= found.target_percent else "is below"
    return join_lines(
        f"Availability: {format_share(found.percent, 3)}, which {verdict} the target of {found.target_percent:g}%",
        f"Measured:     {local_time(found.start_unix_ms)} to {local_time(found.end_unix_ms)}",
        f"Downtime:     {duration(found.downtime_s) if found.downtime_s else 'none'}",
        f"Allowed:      {duration(found.budget_s)} in the whole period",
    )
