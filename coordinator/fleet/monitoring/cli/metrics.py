"""clusterctl metrics: list metrics, and show their values and history."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import click

from coordinator.common.console.formatting import NOTHING, local_time
from coordinator.common.console.output import echo
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.structure import Plain
from coordinator.common.console.table import Column, table
from coordinator.common.console.times import MOMENT, parse_duration_s
from coordinator.common.metrics.registry import (
    CLUSTER,
    METRICS,
    NAMES_BY_SCOPE,
    SCOPES,
    Subject,
    find_metric,
    parse_scope,
)
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.fleet.monitoring.cli.formatting import format_value
from coordinator.fleet.monitoring.cli.service_levels import availability, latency
from coordinator.fleet.monitoring.client import MetricsClient

_LONG_RANGE_MS = 6 * 3_600_000
"""Beyond this, the default step exceeds a minute."""
_SELECTORS = {"pool": "NAME", "node": "ID", "class": "P0..P6", "stage": "PIPELINE/INDEX"}


def _subject_options(command: Callable[..., None]) -> Callable[..., None]:
    command = click.option("--by", type=click.Choice(SCOPES[1:]), help="Show each one separately.")(command)
    for scope, metavar in reversed(_SELECTORS.items()):
        command = click.option(f"--{scope}", metavar=metavar, help=f"Show one {scope}.")(command)
    return command


def _select(options: Mapping[str, str | None]) -> Subject:
    """Return the subject that the options name. Its name is empty for a whole scope."""
    chosen = [(option, value) for option, value in options.items() if value]
    if len(chosen) > 1:
        raise click.UsageError(f"--{chosen[0][0]} and --{chosen[1][0]} cannot be combined")
    for option, value in chosen:
        return Subject(parse_scope(value)) if option == "by" else Subject(parse_scope(option), value)
    return CLUSTER


@click.group(cls=Group)
def metrics() -> None:
    """Show current metrics and their history."""


metrics.add_command(latency)
metrics.add_command(availability)


@metrics.command("list")
@pass_session
def list_metrics(session: Session) -> None:
    """List the metrics that queries and rules can use.

    All exist for the cluster as a whole. This command needs no cluster.

    \b
    Examples:
      clusterctl metrics list
    """
    columns = Column("NAME"), Column("UNIT"), Column("ALSO PER"), Column("DESCRIPTION", wrap=True)
    known = METRICS.values()
    rows = [[each.name, each.unit or NOTHING, ",".join(each.scopes[1:]) or NOTHING, each.description] for each in known]
    plain: Plain = [{**each._asdict(), "scopes": [*each.scopes]} for each in known]
    session.show({"metrics": plain}, lambda: table(columns, rows))


@metrics.command()
@click.argument("names", metavar="[METRIC]...", nargs=-1)
@_subject_options
@pass_session
def show(session: Session, /, names: tuple[str, ...], **selection: str | None) -> None:
    """Show current values, by default of the whole cluster.

    \b
    Examples:
      clusterctl metrics show --pool gpt
      clusterctl metrics show cpu_percent memory_percent --by node
      clusterctl metrics show sla_percent wait_time_p95 --by class
    """
    scope, wanted = _select(selection)
    chosen = [find_metric(name, scope) for name in names or NAMES_BY_SCOPE[scope]]
    found = session.client(MetricsClient).current(scope)
    if wanted and wanted not in found:
        known = ", ".join(list(found)[:20]) or "none"
        raise Refused(RefusalReason.NOT_FOUND, f"no metrics for {scope} {wanted!r}; available: {known}")
    subjects = {name or scope: values for name, values in found.items() if wanted in ("", name)}
    grid = [[scope.upper(), *(each.name for each in chosen)]]
    grid += [
        [name, *(format_value(row.get(each.name), each.unit) for each in chosen)] for name, row in subjects.items()
    ]
    if not names:
        grid[0][0] = "METRIC"
        grid = [list(row) for row in zip(*grid, strict=True)]
    plain: Plain = {name: {each.name: row.get(each.name) for each in chosen} for name, row in subjects.items()}
    session.show(plain, lambda: _grid_table(grid) if subjects else f"No {scope} reports metrics.")


@metrics.command()
@click.argument("metric")
@_subject_options
@click.option("--since", type=MOMENT, help="The start, as a time or an age.  [default: an hour before the end]")
@click.option("--until", type=MOMENT, help="The end.  [default: now]")
@click.option(
    "--step",
    metavar="DURATION",
    help="The period of one row.  [default: about 360 rows; at most 1m for one series as CSV]",
)
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV with Unix timestamps in seconds.")
@pass_session
def query(
    session: Session,
    /,
    metric: str,
    since: int | None,
    until: int | None,
    step: str | None,
    as_csv: bool,
    **selection: str | None,
) -> None:
    """Show the history of METRIC.

    \b
    Examples:
      clusterctl metrics query queue_depth --by pool --since 10m
      clusterctl metrics query response_time_p99 --class P2 --since 1d --step 1h
      clusterctl metrics query demand --pool gpt --since 7d --step 1m --csv
    """
    scope, name = _select(selection)
    unit, step_s = find_metric(metric, scope).unit, parse_duration_s(step or "0s")
    if step_s is None:
        raise click.BadParameter(f'{step!r} is not a duration; use "10s", "5m" or "1d"', param_hint="--step")
    if since and since > (until or now_unix_ms()):
        raise click.UsageError("--since is later than --until, which defaults to now; give an earlier time")
    if as_csv and not step_s and not selection["by"] and since and (until or now_unix_ms()) - since > _LONG_RANGE_MS:
        step_s = 60  # Longer means would hide the peaks from `scale simulate`.
    found = session.client(MetricsClient).query(
        metric, scope=scope, name=name, start_ms=since or 0, end_ms=until or 0, step_s=step_s
    )
    series = {subject or scope: dict(points) for subject, points in found.items()}
    times = sorted(set().union(*series.values()))
    if as_csv:
        echo(",".join(["timestamp", *series]))
        for at_ms in times:
            echo(",".join([f"{at_ms / 1000:.13g}", *(str(each.get(at_ms, "")) for each in series.values())]))
        return
    rows = [[local_time(at), *(format_value(each.get(at), unit) for each in series.values())] for at in times]
    plain: Plain = {subject: [[at_ms, value] for at_ms, value in each.items()] for subject, each in series.items()}
    session.show(
        {"metric": metric, "unit": unit, "series": plain},
        lambda: _grid_table([["TIME", *series], *rows]) if rows else f"No data for {metric} in this range.",
    )


def _grid_table(grid: list[list[str]]) -> str:
    return table([Column(title, right=index > 0) for index, title in enumerate(grid[0])], grid[1:])
