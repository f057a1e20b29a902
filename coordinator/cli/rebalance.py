"""clusterctl rebalance: inspect and control shard balancing."""

from __future__ import annotations

from collections.abc import Iterable

import click

from coordinator.api import records
from coordinator.cli.moves import moves_table, planned_moves_table
from coordinator.client import ClusterClient
from coordinator.common.console.formatting import duration, percent, size
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.progress import Progress, wait_until
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.structure import to_plain
from coordinator.common.console.table import Column, paragraph, table

LOAD_COLUMNS = (
    Column("NODE"),
    Column("FAIR SHARE", right=True),
    Column("REPLICAS NOW", right=True),
    Column("AFTER", right=True),
    Column("PRIMARIES NOW", right=True),
    Column("AFTER", right=True),
    Column("OPS/S", right=True),
)
UNEVEN_PEAK_TO_AVERAGE = 1.25


def loads_table(loads: Iterable[records.LoadChange]) -> str:
    """Format each worker's load before and after a plan."""
    rows = [
        [
            load.node_id,
            f"{load.fair_share:.1f}",
            str(load.replicas_before),
            str(load.replicas_after),
            str(load.primaries_before),
            str(load.primaries_after),
            f"{load.operations_per_s:.1f}",
        ]
        for load in loads
    ]
    return table(LOAD_COLUMNS, rows)


def traffic_text(plan: records.PlanRebalanceResponse) -> str:
    """Say how evenly the operations are spread, which the counts of replicas do not show."""
    if not plan.traffic_peak_to_average:
        return "traffic: none reported"
    text = f"traffic: peak to average {plan.traffic_peak_to_average:.3f}"
    if plan.traffic_peak_to_average > UNEVEN_PEAK_TO_AVERAGE:
        return f"{text}, which is uneven; see `clusterctl shards top`"
    return text


def _obstacle_lines(plan: records.PlanRebalanceResponse) -> list[str]:
    refusals = [paragraph(refusal, "not possible: ") for refusal in plan.refusals]
    return [*refusals, *(paragraph(goal, "waiting: ") for goal in plan.deferred)]


def plan_text(plan: records.PlanRebalanceResponse) -> str:
    """Format a plan's moves and their effect on the balance."""
    lines = _obstacle_lines(plan)
    if plan.paused:
        lines.append("rebalancing is paused: only repairs and drains would start")
    if plan.moves:
        now = sum(1 for move in plan.moves if move.within_budget)
        lines += [
            f"{len(plan.moves)} moves, {now} at once; they copy {percent(plan.key_share_moved)} of the key space",
            f"replicas: peak to average {plan.peak_to_average_before:.3f} now, {plan.peak_to_average_after:.3f} after",
            "",
            planned_moves_table(plan.moves),
        ]
    else:
        lines.append(f"replicas: nothing to move; peak to average {plan.peak_to_average_before:.3f}")
    return join_lines(*lines, traffic_text(plan), "", loads_table(plan.loads))


def activity_text(plan: records.PlanRebalanceResponse, moves: records.ListMovesResponse) -> str:
    """Format the current balance and the active moves."""
    lines = _obstacle_lines(plan)
    lines += [
        f"rebalancing is {'paused: only repairs and drains start' if plan.paused else 'on'}",
        f"{len(moves.moves)} moves in progress, {len(plan.moves)} more planned",
        f"replicas: peak to average {plan.peak_to_average_before:.3f}",
        traffic_text(plan),
    ]
    if moves.moves:
        lines += ["", moves_table(moves.moves, moves.progress)]
    return join_lines(*lines, "", loads_table(plan.loads))


def settings_text(settings: records.Settings) -> str:
    """Format the rebalancing settings."""
    message = "paused: only repairs and drains start" if settings.rebalance_paused else "on"
    rate = f"{size(settings.copy_bytes_per_s)}/s per worker" if settings.copy_bytes_per_s else "not limited"
    replicas = f"up to {settings.replicas_max}" if settings.replicas_max else settings.replicas
    return f"rebalancing is {message}; each shard gets {replicas} replicas; the copy rate is {rate}"


def left_to_move(client: ClusterClient) -> str | None:
    """Describe what remains while `clusterctl status` says "rebalancing", or else return None."""
    # One response has all of it. Between two, a move could start and be in neither.
    plan = client.shards.plan_rebalance()
    if not (plan.running_moves or plan.moves or plan.deferred):
        return None
    moves = f"{plan.running_moves} moves in progress, {len(plan.moves)} planned"
    return "; ".join([f"{moves}, balance {plan.peak_to_average_before:.3f}", *plan.deferred])


@click.group(cls=Group)
def rebalance() -> None:
    """Inspect, pause or tune shard balancing, which is automatic."""


@rebalance.command()
@pass_session
def status(session: Session) -> None:
    """Show the balance, each worker's traffic and the active moves.

    \b
    Examples:
      clusterctl rebalance status
    """
    client = session.client(ClusterClient)
    plan = client.shards.plan_rebalance()
    moves = client.moves.list(with_progress=True)
    session.show({"plan": to_plain(plan), **to_plain(moves)}, lambda: activity_text(plan, moves))


@rebalance.command("plan")
@pass_session
def show_plan(session: Session) -> None:
    """Show the planned moves and their effect on the balance.

    \b
    Examples:
      clusterctl rebalance plan
    """
    plan = session.client(ClusterClient).shards.plan_rebalance()
    session.show(plan, lambda: plan_text(plan))


@rebalance.command()
@pass_session
def pause(session: Session) -> None:
    """Pause balancing, for example before an upgrade of many workers. Repairs and drains continue.

    \b
    Examples:
      clusterctl rebalance pause
    """
    response = session.client(ClusterClient).change_settings(rebalance_paused=True)
    session.show(response, lambda: settings_text(response.settings))


@rebalance.command()
@pass_session
def resume(session: Session) -> None:
    """Resume balancing.

    \b
    Examples:
      clusterctl rebalance resume
    """
    response = session.client(ClusterClient).change_settings(rebalance_paused=False)
    session.show(response, lambda: settings_text(response.settings))


@rebalance.command("set")
@click.option(
    "--copy-rate",
    type=click.IntRange(min=0),
    metavar="BYTES",
    help="Limit each worker's copy rate, in bytes per second. 0 means unlimited.",
)
@click.option("--replicas", type=click.IntRange(min=1), metavar="N", help="The number of replicas per shard.")
@pass_session
def change(session: Session, copy_rate: int | None, replicas: int | None) -> None:
    """Change the number of replicas or the copy rate.

    \b
    Examples:
      clusterctl rebalance set --replicas 3
      clusterctl rebalance set --copy-rate 20000000    limit each worker to 20 MB/s
    """
    if copy_rate is None and replicas is None:
        raise click.UsageError("nothing to change; give --replicas or --copy-rate")
    response = session.client(ClusterClient).change_settings(copy_bytes_per_s=copy_rate, replicas=replicas)
    session.show(response, lambda: settings_text(response.settings))


@rebalance.command()
@click.option("--wait-timeout", type=float, default=3600.0, show_default=True, help="Seconds to wait.")
@pass_session
def wait(session: Session, wait_timeout: float) -> int:
    """Wait until rebalancing has ended.

    That includes the wait for shards that have just moved, which rest for `placement.move_cooldown_s`.

    \b
    Examples:
      clusterctl rebalance wait
    """
    client = session.client(ClusterClient)
    with Progress() as progress:
        if not wait_until(lambda: left_to_move(client), wait_timeout, progress):
            echo(f"error: {left_to_move(client)} after {duration(wait_timeout)}; rebalancing continues", err=True)
            return 1
        session.say(f"no moves are active or planned, after {duration(progress.elapsed_s)}")
    plan = client.shards.plan_rebalance()
    for line in _obstacle_lines(plan):
        session.say(line)
    if plan.paused:
        session.say("rebalancing is paused, so the load may be uneven; see `clusterctl rebalance resume`")
    return 0
