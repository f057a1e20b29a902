"""clusterctl scale simulate: compare scaling policies on a recorded load."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import click

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.console.formatting import duration
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.console.table import Column, paragraph, table
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.extras import requires_extra
from coordinator.common.model.options import DAY_S
from coordinator.features.policy.client import PolicyClient
from coordinator.fleet.scaling.autoscaling.simulation.model import (
    DEFAULT_TASKS_EACH,
    Workload,
    missing_metrics,
    simulate_policy,
)
from coordinator.fleet.scaling.autoscaling.simulation.policies import POLICIES, make_policy
from coordinator.fleet.scaling.autoscaling.simulation.reading.numbers import DECIMAL_MARKS
from coordinator.fleet.scaling.autoscaling.simulation.reading.times import TIME_FORMATS
from coordinator.fleet.scaling.autoscaling.simulation.score import BAND_PERCENT, PolicyScore
from coordinator.fleet.scaling.autoscaling.simulation.trace import read_trace
from coordinator.fleet.tasks.model import CLASSES, DEFAULT_PRIORITY, parse_priority


class _Field(NamedTuple):
    """A reported field of `PolicyScore`."""

    name: str
    title: str
    number_format: str


FIELDS = (
    _Field("instance_hours", "INSTANCE-HOURS", ",.1f"),
    _Field("in_band_share", "IN BAND", ".1%"),
    _Field("overloaded_share", "OVERLOADED", ".2%"),
    _Field("sla_share", "IN SLA", ".2%"),
    _Field("backlog_max", "PEAK BACKLOG", ",.0f"),
    _Field("instances_max", "PEAK SIZE", ","),
    _Field("changes", "CHANGES", ","),
)
CHART_FORMATS = (".png", ".svg", ".pdf")


@click.command(cls=Command, context_settings={"show_default": True})
@click.argument("path", metavar="TRACE", type=click.Path(path_type=Path))
@click.option("--policy", "policies", type=click.Choice(POLICIES), multiple=True, help="Repeatable (default: all).")
@click.option("--pool", metavar="NAME", help="Use [scaling.pools.NAME] of the file, or else of the running cluster.")
@click.option("--min", "low", type=click.IntRange(0, 100_000), help="Override instances_min.")
@click.option("--max", "high", type=click.IntRange(1, 100_000), help="Override instances_max.")
@click.option("--target", type=click.IntRange(10, 95), help="Override target_percent.")
@click.option(
    "--peak", type=click.FloatRange(0.01, 100_000), help="Scale the load to a peak of so many busy instances."
)
@click.option("--column", metavar="NAME", help="The column with the load, by name or number.")
@click.option("--time-column", metavar="NAME", help="The column with the time, by name or number.")
@click.option("--time-format", type=click.Choice(TIME_FORMATS), help="How to read times such as 03/04/2026 or 46085.5.")
@click.option("--decimal-mark", type=click.Choice(DECIMAL_MARKS), help="How to read numbers such as 1,234.")
@click.option("--requests", is_flag=True, help="Treat each row as one request, whatever the columns are.")
@click.option("--time-ms", is_flag=True, help="Numeric times are milliseconds, such as offsets from the start.")
@click.option(
    "--priority",
    type=click.Choice([each.name for each in CLASSES.values()]),
    default=CLASSES[DEFAULT_PRIORITY].name,
    help="The class of the tasks, which sets their SLA.",
)
@click.option("--slots", type=click.IntRange(1, 100_000), help="The slots per instance, if the app names them.")
@click.option("--startup-s", type=click.IntRange(0, DAY_S), default=30, help="Time until a new instance serves.")
@click.option("--service-s", type=click.FloatRange(0.001, DAY_S), default=2.0, help="Duration of one task.")
@click.option(
    "--cpu-s",
    type=click.FloatRange(0.000_001, DAY_S),
    help=f"CPU time of one task (default: {DEFAULT_TASKS_EACH} running tasks, or the --slots, fill an instance).",
)
@click.option("--cores", type=click.FloatRange(0.01, 1_024), help="Cores that an instance can use (default: 1).")
@click.option(
    "--plot",
    type=click.Path(dir_okay=False, path_type=Path),
    is_flag=False,
    flag_value="scaling.png",
    help="Draw a PNG, SVG or PDF chart (scaling.png if no file is given). Needs the plot extra.",
)
@pass_session
def simulate(
    session: Session,
    path: Path,
    policies: tuple[str, ...],
    pool: str | None,
    low: int | None,
    high: int | None,
    target: int | None,
    peak: float | None,
    column: str | None,
    time_column: str | None,
    time_format: str | None,
    decimal_mark: str | None,
    requests: bool,
    time_ms: bool,
    priority: str,
    slots: int | None,
    startup_s: int,
    service_s: float,
    cpu_s: float | None,
    cores: float | None,
    plot: Path | None,
) -> None:
    """Compare scaling policies on a recorded load, without a cluster.

    TRACE is CSV or JSON Lines. It holds a series of busy slots, as exported by `clusterctl metrics query busy_slots
    --pool NAME --csv`, or one row per request. For a series in another unit, use --peak. The CSV exports of
    spreadsheets, Grafana, CloudWatch and Performance Monitor are read as they are.

    The time is the column named "time", "timestamp" or the like, or else the one with dates. The load is the column
    named "value" or "load", or else the only other one. The command says which it used. If a file is ambiguous, it
    stops and names the option to add.

    Without --slots the pool is elastic, as it is by default: an instance takes tasks until its cores are busy.

    "tracking" and "rules" run the real autoscaler. "hpa" is the Kubernetes formula.

    \b
    Examples:
      clusterctl scale simulate load.csv --peak 70 --plot load.png
      clusterctl scale simulate requests.jsonl --service-s 8 --cpu-s 0.1 --cores 2
      clusterctl scale simulate export.csv --column gpt --time-format day-first
    """
    with requires_extra("server", "the simulation"):
        from coordinator.fleet.scaling.autoscaling.simulation.forecasts import simulate_forecasts

    if cores and cpu_s is None:
        raise click.UsageError("--cores needs --cpu-s, which says how many tasks fill them")
    if time_ms and time_format:
        raise click.UsageError("give either --time-ms or --time-format")
    cores = cores or 1.0
    if math.isnan(service_s + cores + (cpu_s or 0) + (peak or 0)):
        raise click.UsageError("--peak, --service-s, --cpu-s and --cores must be numbers")
    sla_s = CLASSES[parse_priority(priority)].sla_s
    workload = Workload(
        slots=slots,
        startup_s=startup_s,
        service_s=service_s,
        tasks_by_cpu=_count_tasks_by_cpu(slots=slots, service_s=service_s, cpu_s=cpu_s, cores=cores),
        sla_s=sla_s,
    )
    if plot:
        if plot.suffix.lower() not in CHART_FORMATS:
            raise click.BadParameter(f"{plot} must end in {', '.join(CHART_FORMATS)}", param_hint="--plot")
        # This reports a missing extra before the long part.
        from coordinator.fleet.scaling.autoscaling.simulation.plot import draw

    settings = _find_settings(session, pool) if pool else PoolScalingSettings()
    settings = _override(settings, low=low, high=high, target=target)
    trace = read_trace(
        path,
        column=column or "",
        time_column=time_column or "",
        time_format="milliseconds" if time_ms else time_format or "",
        decimal_mark=decimal_mark or "",
        is_request_log=requests,
        service_s=service_s,
    )
    if peak:
        trace = trace.scaled_to(peak * workload.tasks_each)
    peak_instances = trace.peak / workload.tasks_each
    summary = f"{trace.source} over {duration(trace.duration_s)}, peak {peak_instances:,.1f} busy instances"
    # Beside JSON or YAML too, the operator must see what was read.
    echo(join_lines(paragraph(f"{path.name}: {summary}"), paragraph(trace.columns)), err=session.output != "table")
    if trace.unit and not peak:
        echo(f"warning: values in {trace.unit!r} are taken as busy slots; use --peak to scale them", err=True)
    _warn_if_misleading(settings, workload, peak_instances)

    forecasts = simulate_forecasts(trace, settings)
    outcomes = {
        name: simulate_policy(trace, make_policy(name, settings), settings, workload, forecasts)
        for name in policies or POLICIES
    }
    session.show(
        {name: {field.name: getattr(outcome, field.name) for field in FIELDS} for name, outcome in outcomes.items()},
        lambda: _format_outcomes(outcomes, sla_s),
    )
    if plot:
        draw(plot, path.name, trace, workload.tasks_each, outcomes)
        session.say(f"Chart written to {plot}.")


def _count_tasks_by_cpu(*, slots: int | None, service_s: float, cpu_s: float | None, cores: float) -> float:
    """Return how many running tasks use up an instance's cores."""
    if cpu_s is None:
        return slots or DEFAULT_TASKS_EACH
    if cpu_s > cores * service_s:
        raise click.UsageError(
            f"a task of {service_s:g} s cannot use {cpu_s:g} s of CPU time on {cores:g} cores; check --service-s"
        )
    tasks = round(cores * service_s / cpu_s, 9)  # A rounding error must not refuse slots that just fit.
    if slots and slots > tasks:
        raise click.UsageError(
            f"{tasks:.3g} such tasks use up an instance's cores, so its {slots} slots cannot all be served; "
            "lower --slots, or omit it to simulate an elastic pool"
        )
    return tasks


def _warn_if_misleading(settings: PoolScalingSettings, workload: Workload, peak_instances: float) -> None:
    if peak_instances > settings.instances_max:
        echo(f"warning: the peak exceeds the maximum of {settings.instances_max}; use --peak or --max", err=True)
    for rule in settings.rules:
        if rule not in settings.active_rules():
            continue
        missing = ", ".join(missing_metrics(rule, workload))
        if missing:
            echo(f"warning: the simulation has no data for {missing}, which rule {rule.name} uses", err=True)


def _override(
    settings: PoolScalingSettings, *, low: int | None, high: int | None, target: int | None
) -> PoolScalingSettings:
    if low is None:
        low = settings.instances_min
    if high is None:
        high = settings.instances_max
    if low > high:
        raise click.UsageError(f"the minimum of {low} exceeds the maximum of {high}; change --min or --max")
    return replace(settings, instances_min=low, instances_max=high, target_percent=target or settings.target_percent)


def _find_settings(session: Session, pool: str) -> PoolScalingSettings:
    """Return a pool's scaling settings from the configuration file, or else from the running cluster.

    The file comes first, so that a change can be simulated before it is applied.
    """
    config = session.load_config()
    settings = config.scaling.pool(pool) if config else None
    problem = f"the configuration has no [scaling.pools.{pool}]; see --config"
    try:
        settings = settings or session.client(PolicyClient).get().effective.pools.get(pool)
    except CoordinatorError as error:
        problem += f"; the cluster cannot be asked for it: {error}"
    if settings is None:
        raise click.BadParameter(problem, param_hint="--pool")
    return settings


def _format_outcomes(outcomes: Mapping[str, PolicyScore], sla_s: float) -> str:
    columns = [Column("POLICY")]
    columns += [Column(field.title, right=True) for field in FIELDS]
    rows = []
    for name, outcome in outcomes.items():
        numbers = [format(getattr(outcome, field.name), field.number_format) for field in FIELDS]
        rows.append([name, *numbers])
    legend = "In band: utilization is {}-{}%. Overloaded: tasks wait for room.".format(*BAND_PERCENT)
    return join_lines("", table(columns, rows), "", legend, f"In SLA: tasks that start within {sla_s:g} s.")
