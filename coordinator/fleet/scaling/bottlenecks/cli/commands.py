"""clusterctl bottlenecks: show what limits the cluster."""

from __future__ import annotations

from collections.abc import Iterator

import click

from coordinator.api.records import Bottleneck, ListBottlenecksResponse, PipelineAnalysis
from coordinator.common.console.formatting import age
from coordinator.common.console.output import join_lines, join_sections
from coordinator.common.console.session import Command, Session, now_unix_ms, pass_session
from coordinator.common.console.table import Column, paragraph, table
from coordinator.fleet.monitoring.cli.formatting import NO_DATA, format_value
from coordinator.fleet.scaling.bottlenecks.client import BottlenecksClient

ACTIONS_SHOWN = 10


@click.command(cls=Command)
@pass_session
def bottlenecks(session: Session) -> None:
    """Show bottlenecks, their evidence and the actions taken.

    Also names the limiting stage of each pipeline. Earlier actions are in `clusterctl events --kind remediation`.

    \b
    Examples:
      clusterctl bottlenecks
    """
    response = session.client(BottlenecksClient).list()
    session.show(response, lambda: join_sections(*_sections(response)))


def _sections(response: ListBottlenecksResponse) -> Iterator[str]:
    yield f"Bottlenecks: {len(response.bottlenecks) or 'none'}. Automatic remediation: {response.remediation_mode}."
    yield from map(_format_bottleneck, response.bottlenecks)
    yield from map(_format_pipeline, response.pipelines)
    rows = [
        [age(each.at_unix_ms, now_unix_ms()), ("dry run: " if each.is_dry_run else "") + each.description]
        for each in response.remediations[:ACTIONS_SHOWN]
    ]
    if rows:
        yield table([Column("AGE"), Column("ACTION", wrap=True)], rows)


def _format_bottleneck(found: Bottleneck) -> str:
    since = f", detected {age(found.since_unix_ms, now_unix_ms())} ago" if found.since_unix_ms else ""
    lines = [paragraph(f"{found.signature} on {found.scope} {found.subject}: {found.severity}, {found.state}{since}")]
    if found.cause:
        lines.append(paragraph(found.cause, "  cause     "))
    for each in found.indicators:
        result = "met" if each.is_met else "not met" if each.is_met is not None else NO_DATA
        values = ", ".join(f"{name}={format_value(value)}" for name, value in sorted(each.values.items()))
        lines.append(paragraph(each.condition + (f" ({values})" if values else ""), f"  {result:<10}"))
    lines += [paragraph(each, "  withheld  ") for each in found.withheld]
    return join_lines(*lines, paragraph(found.advice, "  advice    "))


def _format_pipeline(pipeline: PipelineAnalysis) -> str:
    limiting = next((stage for stage in pipeline.stages if stage.is_limiting), None)
    if limiting is None:
        return paragraph(f"Pipeline {pipeline.name}: {pipeline.reason}.")
    numbers = (Column(title, right=True) for title in ("WAITING", "RUNNING", "WAIT", "SERVICE"))
    rows = [
        [
            stage.task + (" *" if stage.is_limiting else ""),
            stage.pool,
            str(stage.waiting),
            str(stage.running),
            format_value(stage.wait_ms, "ms"),
            format_value(stage.service_ms, "ms"),
        ]
        for stage in pipeline.stages
    ]
    title = paragraph(f"Pipeline {pipeline.name} is limited by {limiting.task}: {pipeline.reason}.")
    return join_lines(title, table([Column("STAGE"), Column("POOL"), *numbers], rows))
