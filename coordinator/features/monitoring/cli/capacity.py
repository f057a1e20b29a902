"""clusterctl capacity: show how close the cluster is to its limits, and plan for more users."""

from __future__ import annotations

import click

from coordinator.api.conversion import from_proto
from coordinator.api.records import CapacityPlan, PlanCapacityResponse
from coordinator.common.console.output import join_sections
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.structure import to_plain
from coordinator.common.console.table import Column, paragraph, table
from coordinator.common.model.errors import CoordinatorError
from coordinator.features.monitoring import capacity as model
from coordinator.features.monitoring.cli.formatting import format_value
from coordinator.features.monitoring.client import MetricsClient

MEASURE_TIMEOUT_S = 3.0
RESOURCES = ("Instances", "CPU cores", "Memory (GB)", "Disk (GB)", "Network (Mbit/s)")
PEAK_HELP = "Peak load relative to normal load."


@click.group(cls=Group)
def capacity() -> None:
    """Show capacity levels, and plan for more users."""


@capacity.command()
@click.option("--pool", metavar="NAME", default="", help="Show one pool instead of the cluster.")
@pass_session
def show(session: Session, pool: str) -> None:
    """Compare current load with the capacity thresholds.

    \b
    Examples:
      clusterctl capacity show
      clusterctl capacity show --pool gpt
    """
    response = session.client(MetricsClient).capacity(pool)
    columns = [Column("METRIC"), Column("VALUE", right=True), Column("LEVEL")]
    columns += [Column(level.upper(), right=True) for level in model.LEVELS[2:]]
    rows = [
        [
            each.title,
            format_value(each.value, each.unit) if each.value is not None else "-",
            each.level,
            *(">" + format_value(threshold, each.unit) for threshold in each.thresholds),
        ]
        for each in response.indicators
    ]
    session.show(response, lambda: table(columns, rows))


@capacity.command()
@click.option("--users", type=int, required=True, help="Concurrent users.")
@click.option("--peak", type=float, default=model.PEAK_FACTOR, show_default=True, help=PEAK_HELP)
@pass_session
def plan(session: Session, users: int, peak: float) -> None:
    """Estimate the resources for a number of users.

    It gives the workers for an agent that mostly waits for a model, from the benchmarks, and a table for heavy agents,
    which assumes 5 users per instance. Neither needs a cluster. If one is running, a second column extrapolates from
    its use per active user.

    \b
    Examples:
      clusterctl capacity plan --users 100
      clusterctl capacity plan --users 500 --peak 2
    """
    response = PlanCapacityResponse(
        model=from_proto(CapacityPlan, model.plan(users, peak)),
        growth=[from_proto(CapacityPlan, each) for each in model.growth()],
    )
    session.timeout_s = min(session.timeout_s, MEASURE_TIMEOUT_S)
    try:
        response = session.client(MetricsClient).plan(users, peak)
        note = f"No measured use: it needs {model.MEASURED_MINUTES_MIN} minutes with active users in the last day."
    except CoordinatorError as error:
        note = f"No measured use: {error}"
    plans = {"HEAVY AGENTS": response.model}
    if response.measured:
        plans["MEASURED"] = response.measured
        note = (
            f"MEASURED extrapolates the last day's use per active user, at {model.TARGET_UTILIZATION:.0%} utilization."
        )
    columns = [Column("RESOURCE"), *(Column(title, right=True) for title in plans)]
    rows = list(zip(RESOURCES, *map(_resources, plans.values()), strict=True))
    scope = paragraph(model.scope_note(users, peak))
    session.show(response, lambda: join_sections(scope, table(columns, rows), paragraph(note)))


@capacity.command()
@click.option("--peak", type=float, default=1.0, show_default=True, help=PEAK_HELP)
@pass_session
def growth(session: Session, peak: float) -> None:
    """Project the resources of heavy agents for the first two years.

    Every row has at least 3 instances. This command needs no cluster.

    \b
    Examples:
      clusterctl capacity growth --peak 1.5
    """
    plans = [from_proto(CapacityPlan, each) for each in model.growth(peak)]
    columns = [Column("TIMELINE"), *(Column(title.upper(), right=True) for title in ("Users", *RESOURCES))]
    rows = [[each.timeline, str(each.users), *_resources(each)] for each in plans]
    scope = paragraph(model.scope_note(plans[-1].users, peak))
    session.show({"growth": [to_plain(each) for each in plans]}, lambda: join_sections(scope, table(columns, rows)))


def _resources(plan: CapacityPlan) -> list[str]:
    totals = plan.cpu_cores, plan.memory_gb, plan.disk_gb, plan.network_mbps
    return [str(plan.instances), *map(format_value, totals)]
