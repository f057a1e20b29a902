"""clusterctl residents: list resident programs, read their logs, restart them and run commands on their files."""

from __future__ import annotations

import shlex
from typing import Any

import click

from coordinator.api import records
from coordinator.apps.residents.client import ResidentsClient
from coordinator.apps.residents.formatting import describe_size
from coordinator.common.console.formatting import NOTHING, ahead, money, size
from coordinator.common.console.output import RawOutput, echo, join_sections, multiline
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.table import Column, table
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.escaping import escape
from coordinator.fleet.tasks.cli.tasks import show_logs
from coordinator.fleet.tasks.model import LIST_RESIDENTS_MAX, LIST_TASKS_DEFAULT
from coordinator.fleet.tasks.router import check_complete


@click.group(cls=Group)
def residents() -> None:
    """Inspect and repair the users' resident programs."""


@residents.command("list")
@click.option("--user", default="", help="Only this user.")
@click.option("--name", default="", help="Only this resident.")
@click.option(
    "--limit",
    type=click.IntRange(1, LIST_RESIDENTS_MAX),
    default=LIST_TASKS_DEFAULT,
    show_default=True,
    help="The size of a page.",
)
@click.option("--after", default="", metavar="USER/NAME", help="Continue after this resident.")
@pass_session
def list_residents(session: Session, /, **filters: Any) -> None:
    """List residents with their state, memory (used and reserved), stored files and cost, ordered by user.

    \b
    Example:
      clusterctl residents list --user ann
    """
    page = session.client(ResidentsClient).list(allow_partial=True, **filters)
    session.show(page, lambda: _table(page))
    check_complete(page.silent_shards, "residents")


def _table(page: records.ListResidentsResponse) -> str:
    rows = [
        [
            each.user,
            each.name,
            each.state + (f", wakes {ahead(each.wake_unix_ms, now_unix_ms())}" if each.wake_unix_ms else ""),
            each.instance_id or NOTHING,
            f"{size(each.memory_bytes)} of {size(each.reserved_bytes)}" if each.instance_id else NOTHING,
            describe_size(each.size),
            f"{each.tokens:,.0f}",
            money(each.cost_usd),
            each.reason or each.error or NOTHING,
        ]
        for each in page.residents
    ]
    columns = [
        *map(Column, ("USER", "NAME", "STATE", "INSTANCE", "MEMORY", "FILES", "TOKENS", "COST")),
        Column("REASON", wrap=True),
    ]
    empty = "" if page.silent_shards else "no residents"
    return join_sections(
        table(columns, rows) if rows else empty,
        page.next and f"there are more; continue with --after {shlex.quote(escape(page.next))}",
    )


@residents.command()
@click.argument("user")
@click.argument("name")
@click.option("-f", "--follow", is_flag=True, help="Continue until it sleeps or fails.")
@pass_session
def logs(session: Session, user: str, name: str, follow: bool) -> None:
    """Print the output of a resident's current or last run.

    Earlier runs are tasks with the resident's name; see `tasks list` and `tasks logs`.

    \b
    Example:
      clusterctl residents logs ann openclaw --follow
    """
    show_logs(session, session.client(ResidentsClient).get(name, user=user).task_id, follow)


@residents.command()
@click.argument("user")
@click.argument("name")
@pass_session
def restart(session: Session, user: str, name: str) -> None:
    """Have a resident store its files and start again. One that sleeps or backs off starts now.

    \b
    Example:
      clusterctl residents restart ann openclaw
    """
    session.client(ResidentsClient).restart(name, user=user)
    session.show({"restarting": name}, lambda: f"restarting resident {name} of user {user}")


@residents.command()
@click.argument("user")
@click.argument("name")
@click.argument("command", nargs=-1, required=True)
@pass_session
def run(session: Session, user: str, name: str, command: tuple[str, ...]) -> None:
    """Run a command on a resident's files, and store what it changes.

    The resident is put to sleep first, and its turns wait. The command runs in its sandbox for up to ten minutes,
    without input, secrets or a model. If it fails, the exit status is 1.

    \b
    Example:
      clusterctl residents run ann openclaw -- du -h -d 3
    """
    result = session.client(ResidentsClient).run(name, command, user=user)
    if session.output == "table":
        RawOutput().write(result.stdout.encode(), is_last=True)
        echo(multiline(result.stderr), err=True, newline=False)
    else:
        session.show(result, lambda: "")
    if result.exit_status or result.is_timed_out:
        ending = "was killed after ten minutes" if result.is_timed_out else f"exited with status {result.exit_status}"
        raise CoordinatorError(f"{command[0]} {ending}; any changes that it made are stored")
