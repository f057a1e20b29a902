"""clusterctl scale: inspect and control the autoscaler."""

from __future__ import annotations

from dataclasses import replace

import click

from coordinator.api.conversion import to_proto
from coordinator.api.records import DemandForecast, ScalingDecision, ScalingStatus, ShardScalingStatus
from coordinator.common.console.formatting import NOTHING, age, ahead, local_time
from coordinator.common.console.output import join_lines, join_sections
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.table import facts, paragraph
from coordinator.fleet.scaling.autoscaling.client import ScalingClient
from coordinator.fleet.scaling.autoscaling.model import DECISIONS_KEPT, Decision
from coordinator.fleet.scaling.provisioning.cli.commands import list_instances, replace_instance, roll

NO_POOLS = "No pool is autoscaled. Add a [scaling.pools.NAME] table to cluster.toml and run `clusterctl config apply`."


@click.group(
    cls=Group,
    commands=[list_instances, roll, replace_instance],
    on_demand={"simulate": "coordinator.fleet.scaling.autoscaling.cli.simulate:simulate"},
)
def scale() -> None:
    """Control the autoscaling of pools, and roll or replace instances."""


@scale.command()
@click.argument("pool", default="")
@pass_session
def status(session: Session, pool: str) -> None:
    """Show the size of each pool, or of POOL, and the reason for it.

    Without POOL, it also shows whether the cluster needs more or fewer workers with shards.

    \b
    Examples:
      clusterctl scale status
    """
    response = session.client(ScalingClient).status(pool)
    sections = [_format_status(each) for each in response.pools] or [NO_POOLS]
    if response.shard_workers:
        sections.append(_format_shard_workers(response.shard_workers))
    session.show(response, lambda: join_sections(*sections))


@scale.command()
@click.argument("pool", default="")
@click.option(
    "--limit", type=click.IntRange(1, DECISIONS_KEPT), default=20, show_default=True, help="Decisions per pool."
)
@pass_session
def history(session: Session, pool: str, limit: int) -> None:
    """List decisions with their inputs, rule and limiting factor.

    \b
    Examples:
      clusterctl scale history gpt --limit 5
    """
    response = session.client(ScalingClient).history(pool)
    response = replace(response, pools=[replace(each, decisions=each.decisions[-limit:]) for each in response.pools])
    response = replace(response, shard_decisions=response.shard_decisions[-limit:])
    rows = [(each.pool, decision) for each in response.pools for decision in each.decisions]
    rows += [("shard workers", decision) for decision in response.shard_decisions]
    lines = []
    for name, decision in sorted(rows, key=lambda row: row[1].at_unix_ms):
        prefix = f"{local_time(decision.at_unix_ms)}  {name}  "
        lines.append(paragraph(_describe(decision), prefix))
        if decision.inputs:
            lines.append(paragraph(_format_inputs(decision), " " * len(prefix)))
    session.show(response, lambda: join_lines(*lines) or ("No decisions yet." if response.pools else NO_POOLS))


@scale.command("set")
@click.argument("pool")
@click.argument("instances", type=click.IntRange(0, 100_000))
@pass_session
def set_size(session: Session, pool: str, instances: int) -> None:
    """Set the size of POOL now, within its limits.

    Surplus instances finish their tasks first. Pause the pool to keep the size.

    \b
    Examples:
      clusterctl scale set gpt 8
    """
    response = session.client(ScalingClient).set_size(pool, instances)
    note = "Autoscaling is paused." if response.paused else f"To keep it, run `clusterctl scale pause {pool}`."
    session.show(response, lambda: f"The desired size of pool {pool} is {instances}. {note}")


@scale.command()
@click.argument("pool")
@pass_session
def pause(session: Session, pool: str) -> None:
    """Keep POOL at its current size.

    Crashed instances are still restarted, and `scale status` shows what the autoscaler would do.

    \b
    Examples:
      clusterctl scale pause gpt
    """
    session.client(ScalingClient).set_paused(pool, True)
    session.show({}, lambda: f"Autoscaling of pool {pool} paused.")


@scale.command()
@click.argument("pool")
@pass_session
def resume(session: Session, pool: str) -> None:
    """Resume the autoscaling of POOL.

    \b
    Examples:
      clusterctl scale resume gpt
    """
    session.client(ScalingClient).set_paused(pool, False)
    session.show({}, lambda: f"Autoscaling of pool {pool} resumed.")


@scale.command()
@pass_session
def unblock(session: Session) -> None:
    """Allow another worker with shards after a failed start.

    First look at the machine of the failed start, which is never deleted for you. If its worker has not joined, it no
    longer can.

    \b
    Examples:
      clusterctl scale unblock
    """
    session.client(ScalingClient).unblock()
    session.show({}, lambda: "Cleared the failed start. Another worker is started if the others stay busy.")


def _format_shard_workers(status: ShardScalingStatus) -> str:
    limit = f" of at most {status.workers_max}" if status.workers_max else ""
    pairs = [("shard workers", f"{status.workers}{limit}"), ("load", status.load)]
    if status.drain_candidate:
        drain = f"`clusterctl nodes drain {status.drain_candidate} --wait`"
        remove = f"`clusterctl nodes remove {status.drain_candidate}`"
        pairs.append(("advice", f"fewer would do; run {drain}, stop that worker for good, and run {remove}"))
    elif status.hold:
        pairs.append(("hold", f"{status.hold}: {status.advice}"))
    return facts(pairs)


def _format_status(pool: ScalingStatus) -> str:
    if pool.table_error:
        return facts([("pool", pool.pool), ("error", pool.table_error)])
    now_ms = now_unix_ms()
    ready = f"{pool.ready} ready"
    if pool.unmanaged:
        ready += f" ({pool.unmanaged} started by hand)"
    scale_out = ahead(pool.scale_out_at_unix_ms, now_ms)
    scale_in = ahead(pool.scale_in_at_unix_ms, now_ms)
    pairs = [
        ("pool", pool.pool + (" (paused)" if pool.paused else "")),
        ("policy", f"{pool.policy}, {pool.instances_min} to {pool.instances_max} instances"),
        ("instances", f"{pool.desired} desired, {ready}, {pool.starting} starting, {pool.draining} draining"),
        ("decision", _describe(pool.decision) if pool.decision else "waiting for the first metrics"),
        ("inputs", _format_inputs(pool.decision)),
        ("cooldowns", f"scale-out allowed {scale_out}, scale-in allowed {scale_in}"),
        ("forecast", _format_forecast(pool.forecast)),
    ]
    if pool.last_change:
        pairs.append(("last change", f"{age(pool.last_change.at_unix_ms, now_ms)} ago: {_describe(pool.last_change)}"))
    if pool.start_failures:
        pairs.append(("failed starts", f"{pool.start_failures} in a row: {pool.start_error}"))
    elif pool.start_error:
        pairs.append(("provisioner", pool.start_error))
    return facts(pairs)


def _describe(decision: ScalingDecision) -> str:
    return Decision.from_proto(to_proto(decision)).describe()


def _format_inputs(decision: ScalingDecision) -> str:
    return " ".join(f"{each.name}={each.value:.1f}".removesuffix(".0") for each in decision.inputs) or NOTHING


def _format_forecast(forecast: DemandForecast) -> str:
    if forecast.slots is None:
        return f"none ({forecast.absent_reason})"
    errors = ", ".join(f"{model} {error:.1%}" for model, error in sorted(forecast.errors.items()))
    mode = "shadow mode" if forecast.shadow else "active"
    return f"{forecast.slots:.1f} busy slots in 15 minutes ({forecast.model}, {mode}); backtest error: {errors}"
