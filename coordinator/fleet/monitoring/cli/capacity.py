"""clusterctl capacity: show how close the cluster is to its limits, and plan for more users."""

from __future__ import annotations

from dataclasses import replace

import click

from coordinator.api.conversion import from_proto
from coordinator.api.records import CapacityPlan, PlanCapacityResponse
from coordinator.common.console.output import join_sections
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.table import Column, paragraph, table
from coordinator.common.model.errors import CoordinatorError
from coordinator.fleet.monitoring import capacity as model
from coordinator.fleet.monitoring.cli.formatting import format_value
from coordinator.fleet.monitoring.client import MetricsClient
from coordinator.fleet.monitoring.planning.answer import plan_capacity

MEASURE_TIMEOUT_S = 3.0
RESOURCES = ("Instances", "CPU cores", "Memory (GB)", "Disk (GB)", "Network (Mbit/s)")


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
@click.option("--users", type=int, required=True, help="Users who are active in the busiest five minutes.")
@click.option("--peak", type=float, help="Multiply the users by this. [default: 1, and 1.5 with --formula]")
@click.option("--formula", is_flag=True, help="Also show the rule of thumb for heavy agents.")
@pass_session
def plan(session: Session, users: int, peak: float | None, formula: bool) -> None:
    """Say how many workers a number of users needs, and how many of them must hold shards.

    It measures what a turn cost at the last day's peak, and plans for each pool's target_percent, or for 70%.
    Without a cluster, or before it has had some load, it uses the benchmark's figure for streaming chat.

    --formula also projects two years of growth, with at least 3 instances and a default peak of 1.

    \b
    Examples:
      clusterctl capacity plan --users 500
      clusterctl capacity plan --users 100 --peak 2 --formula
    """
    response = from_proto(PlanCapacityResponse, plan_capacity(users, peak, None))
    session.timeout_s = min(session.timeout_s, MEASURE_TIMEOUT_S)
    notes = []
    try:
        response = session.client(MetricsClient).plan(users, peak)
    except CoordinatorError as error:
        notes.append(f"Cannot read the cluster's measurements: {error}")
    sections = [paragraph(text) for text in (response.answer, *response.basis.splitlines(), *notes)]
    if formula:
        columns = [Column("RESOURCE"), Column("FORMULA", right=True)]
        rows = list(zip(RESOURCES, _resources(response.model), strict=True))
        growth = [from_proto(CapacityPlan, each) for each in model.growth(peak or 1.0)]
        response = replace(response, growth=growth)
        sections += [paragraph(model.FORMULA_NOTE), table(columns, rows), _growth_table(growth)]
    session.show(response, lambda: join_sections(*sections))


def _growth_table(plans: list[CapacityPlan]) -> str:
    columns = [Column("TIMELINE"), *(Column(title.upper(), right=True) for title in ("Users", *RESOURCES))]
    return table(columns, [[each.timeline, str(each.users), *_resources(each)] for each in plans])


def _resources(plan: CapacityPlan) -> list[str]:
    totals = plan.cpu_cores, plan.memory_gb, plan.disk_gb, plan.network_mbps
    return [str(plan.instances), *map(format_value, totals)]
