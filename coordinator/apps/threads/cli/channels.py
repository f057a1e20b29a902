"""clusterctl channels: link a user's addresses. Each command runs a task of the app's channels."""

from __future__ import annotations

from typing import Any

import click

from coordinator.apps.threads.model import channel_task
from coordinator.common.console.formatting import NOTHING, local_time
from coordinator.common.console.output import join_lines
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.table import Column, table
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks.client import TasksClient

DEADLINE_S = 60

_user_argument = click.argument("user")
_channel_argument = click.argument("channel", default="")


@click.group(cls=Group)
def channels() -> None:
    """Link a user's addresses, such as a Telegram account or a phone number."""


def _run(session: Session, action: str, user: str, channel: str = "") -> dict[str, Any]:
    """Run a task of one channel or of all, and return the results by channel."""
    tasks = session.client(TasksClient)
    names = sorted(tasks.catalog().tasks)
    known = [each for name in names for each in name.split(".")[1:2] if name == channel_task(each, action)]
    if not known or channel not in ("", *known):
        advice = f"use {' or '.join(known)}" if known else "add one to the app with app.channel(...)"
        raise InvalidRequest(f"the cluster has no channel{f' {channel!r}' if channel else ''}; {advice}")
    chosen = [channel] if channel else known
    return {
        each: tasks.submit(channel_task(each, action), user=user, deadline_s=DEADLINE_S).result() for each in chosen
    }


@channels.command()
@_user_argument
@_channel_argument
@pass_session
def link(session: Session, user: str, channel: str) -> None:
    """Print a code for CHANNEL, or for each channel. Whoever sends it within ten minutes speaks as USER.

    \b
    Example:
      clusterctl channels link ann telegram
    """
    codes = _run(session, "link", user, channel)
    session.show(codes, lambda: join_lines(*(f"{name}: {each['instructions']}" for name, each in codes.items())))


@channels.command("list")
@_user_argument
@pass_session
def list_addresses(session: Session, user: str) -> None:
    """List the address that USER has linked in each channel.

    \b
    Example:
      clusterctl channels list ann
    """
    found = _run(session, "address", user)
    session.show(found, lambda: join_lines(*(f"{name}: {each or 'not linked'}" for name, each in found.items())))


@channels.command()
@_user_argument
@_channel_argument
@pass_session
def unlink(session: Session, user: str, channel: str) -> None:
    """Unlink the address of USER in CHANNEL, or in every channel. The threads stay.

    \b
    Example:
      clusterctl channels unlink ann sms
    """
    names: list[Any] = list(_run(session, "unlink", user, channel))
    session.show({"unlinked": names}, lambda: f"unlinked {', '.join(names)}")


@channels.command()
@pass_session
def refusals(session: Session) -> None:
    """List the mail that was refused in the last week, with reasons and remedies. A sender may be forged.

    \b
    Example:
      clusterctl channels refusals
    """
    found = _run(session, "refusals", channel_task("email", "poll"), "email")["email"]
    columns = [
        Column("LAST"),
        Column("COUNT", right=True),
        Column("SENDER"),
        Column("REASON", wrap=True),
        Column("REMEDY", wrap=True),
    ]
    rows = [
        [
            local_time(each["last_unix_ms"]),
            str(each["count"]),
            each["sender"] or NOTHING,
            each["reason"],
            each["remedy"],
        ]
        for each in found
    ]
    session.show({"refusals": found}, lambda: table(columns, rows) if rows else "no mail was refused in the last week")
