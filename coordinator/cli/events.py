"""clusterctl events: show the event log, or the audit log."""

from __future__ import annotations

from itertools import islice

import click

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.common.console.formatting import local_time
from coordinator.common.console.output import join_lines
from coordinator.common.console.session import RunnableGroup, Session, pass_session
from coordinator.common.console.table import WIDTH, is_for_terminal, paragraph
from coordinator.common.console.times import period_options
from coordinator.common.feature_list import FEATURES
from coordinator.features.auth.access.cli.commands import audit

INDENT = "    "
HEAD_MAX = 60
LATEST = 50
_CORE_KINDS = ("cluster", "master", "move", "node", "settings", "shard")
KINDS = sorted({*_CORE_KINDS, *(kind for feature in FEATURES for kind in feature.event_kinds)})


def event_text(event: records.Event) -> str:
    """Format an event's time, kind, subject and message."""
    head = f"{local_time(event.at_unix_ms)}  {event.kind:<7}  {event.subject:<8}  "
    line = f"{head}{event.message}"
    if len(line) <= WIDTH or not is_for_terminal():
        return line
    if len(head) <= HEAD_MAX:
        return paragraph(event.message, head)
    # A long subject leaves too little room, so start the message on its own line.
    return join_lines(head.rstrip(), paragraph(event.message, INDENT))


@click.group(cls=RunnableGroup, commands=[audit], invoke_without_command=True, subcommand_metavar="[audit]")
@click.option("--follow", "-f", is_flag=True, help="Print new events until interrupted.")
@click.option("--kind", type=click.Choice(KINDS), metavar="KIND", help=f"Only this kind: {', '.join(KINDS)}.")
@click.option(
    "--latest", "-n", type=click.IntRange(min=1), help="Number of events. Defaults to 50 without --from or --since."
)
@click.option("--from", "from_sequence", type=click.IntRange(min=1), help="Start at this sequence number.")
@period_options("Only events from then on.", "Only events up to this time.")
@pass_session
def events(
    session: Session,
    follow: bool,
    kind: str | None,
    latest: int | None,
    from_sequence: int | None,
    since_ms: int,
    until_ms: int,
) -> None:
    """Show or follow the event log, which keeps the latest 10,000 events.

    With -o json, each event is printed on one line so that scripts can stream them.

    \b
    Examples:
      clusterctl events
      clusterctl events --since "2026-11-23 09:00" --until "2026-11-23 10:00"
      clusterctl events --follow --kind move
      clusterctl events -n 1000 -o json | jq -r 'select(.subject == "w1") | .message'
    """
    if click.get_current_context().invoked_subcommand:
        return
    stream = session.client(ClusterClient).events(
        from_sequence=from_sequence or 0,
        latest=latest or (0 if since_ms else LATEST),
        follow=follow,
        kind=kind or "",
        since_ms=since_ms,
        until_ms=until_ms,
    )
    for event in islice(stream, latest if from_sequence else None):
        session.show_item(event, event_text(event))
