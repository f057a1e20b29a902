"""clusterctl users: show, suspend, export, import or erase one user as a whole."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from coordinator.apps.users.client import UsersClient
from coordinator.apps.users.model import Contents, LinkOutcome, UserSummary
from coordinator.common.console.formatting import money, size
from coordinator.common.console.output import join_lines
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.table import facts
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.escaping import escape

FILE = click.Path(dir_okay=False, path_type=Path)
PURGE_WAIT_S = 15.0
PURGE_POLL_S = 0.5
LINK_TEXTS: dict[LinkOutcome, str] = {
    "linked": "linked",
    "pending": "linked as soon as the user's tasks can run; see `clusterctl tasks list`",
    "taken": "not linked, because the address belongs to another user",
    "no_channel": "not linked, because the app has no such channel; add it, then link the user again",
    "skipped": "not linked; link the user again, or use --with-links if the old address is still theirs",
}
replace_option = click.option("--replace", is_flag=True, help="Erase an existing user's data and tasks first.")
with_links_option = click.option("--with-links", is_flag=True, help="Also bring back the old channel links and PIN.")


def summary_text(found: UserSummary) -> str:
    """Format what the cluster holds for a user."""
    tasks = ", ".join(f"{count:,} {state}" for state, count in found.tasks.items()) or "none"
    used = found.usage
    tokens, cost = used.input_tokens + used.output_tokens, money(used.cost_usd, used.unpriced_calls)
    workspace = " and the workspace" * found.has_workspace
    rows = [
        ("user", escape(found.user)),
        ("shard", str(found.shard_id)),
        ("state", f"{found.keys:,} keys, {size(found.state_bytes)}"),
        ("blobs", f"{found.blobs:,} named, {size(found.blob_bytes)} with large values{workspace}"),
        ("threads", size(found.thread_bytes)),
        ("secrets", str(found.secrets)),
        ("schedules", f"{found.schedules} ({found.paused_schedules} paused)"),
        ("tasks", tasks + " among the latest" * found.has_more_tasks),
        ("model calls", f"{used.calls:,}, with {tokens:,} tokens, cost {cost}" if used.calls else "none"),
        ("generation", f"{found.generation} (erased before)" if found.generation else "0 (never erased)"),
    ]
    if found.residents:
        rows.append(("residents", escape(", ".join(found.residents))))
    if found.is_suspended:
        rows.append(("suspended", "yes, until `clusterctl users resume`"))
    if found.unfinished:
        command = "`clusterctl users erase`" if found.unfinished == "erase" else "an import or a restore"
        rows.append(("unfinished", f"{command} is running, or must be repeated"))
    return facts(rows)


def contents_text(contents: Contents) -> str:
    """Format what a file holds."""
    counts = asdict(contents)
    del counts["links"]
    return ", ".join(f"{name.replace('_', ' ')}: {count:,}" for name, count in counts.items())


def imported_text(user: str, contents: Contents, *, is_replacement: bool) -> str:
    """Format the result of an import."""
    note = "; the schedules are paused" if contents.schedules else ""
    links = [f"{escape(channel)}: {LINK_TEXTS[outcome]}" for channel, outcome in contents.links.items()]
    lines = [f"imported {escape(user)} ({contents_text(contents)}){note}", *links]
    if is_replacement:
        lines.append("the user's earlier tokens are no longer valid; issue a new one, or have them sign in again")
    return join_lines(*lines)


def _show_with_remains(session: Session, user: str, plain: dict[str, Any], text: str, wait_s: float = 0) -> None:
    """Show a result and the files that may still hold an erased user's data. Wait up to `wait_s` for their purge."""
    client, end_s = session.client(UsersClient), time.monotonic() + wait_s
    while (remains := client.remains(user)) and time.monotonic() < end_s:
        time.sleep(PURGE_POLL_S)
    lines = ["the erased data is gone from the cluster's data files"]
    if remains:
        lines = ["the erased data may still be in these files; `clusterctl users show` tells when it is gone:"]
        lines += [f"  {escape(place)}" for place in remains]
    try:
        backups = client.backups(user)
    except CoordinatorError as error:
        backups = [f"unknown ({error})"]
    lines.append(f"scheduled backups that may hold it until they are deleted: {', '.join(backups) or 'none'}")
    lines.append("exports and manual backups from before the erasure keep it too")
    lines.append("the workers' logs are not erased, and have whatever the app's subprocesses and hooks printed")
    session.show({**plain, "remains": list(remains), "backups": list(backups)}, lambda: join_lines(text, *lines))


@click.group(cls=Group)
def users() -> None:
    """Suspend one user, or show, export, import, restore or erase everything that the cluster holds for them.

    \b
    Examples:
      clusterctl users show ann
      clusterctl users suspend ann
      clusterctl users export ann ann.jsonl.gz
      clusterctl users import ann-copy ann.jsonl.gz
      clusterctl users erase ann-copy
    """


@users.command("show")
@click.argument("user")
@pass_session
def show_user(session: Session, user: str) -> None:
    """Show the state, blobs, schedules, tasks and model usage of USER in numbers.

    After an erasure, also show which files and backups may still hold the erased data.

    \b
    Example:
      clusterctl users show ann
    """
    found = session.client(UsersClient).show(user)
    if found.generation and not found.unfinished:
        _show_with_remains(session, user, asdict(found), summary_text(found))
    else:
        session.show(asdict(found), lambda: summary_text(found))


@users.command("suspend", short_help="Lock USER out, and hold back their tasks.")
@click.argument("user")
@pass_session
def suspend_user(session: Session, user: str) -> None:
    """Refuse the tokens that act for USER, end their streams, and start no task or schedule of USER.

    A running task finishes its steps in flight. Nothing is deleted, and events from webhooks are kept for later.

    \b
    Example:
      clusterctl users suspend ann
    """
    session.client(UsersClient).suspend(user)
    session.show({"user": user, "is_suspended": True}, lambda: f"suspended {escape(user)}")


@users.command("resume", short_help="End the suspension of USER.")
@click.argument("user")
@pass_session
def resume_user(session: Session, user: str) -> None:
    """Let the tokens, tasks and schedules of USER go on. A schedule that has missed times runs once.

    \b
    Example:
      clusterctl users resume ann
    """
    session.client(UsersClient).resume(user)
    session.show({"user": user, "is_suspended": False}, lambda: f"resumed {escape(user)}")


@users.command("export", short_help="Write the data of USER to FILE.")
@click.argument("user")
@click.argument("file", type=FILE)
@pass_session
def export_user(session: Session, user: str, file: Path) -> None:
    """Write the values, logs, schedules, blobs and usage history of USER to FILE, as compressed JSON lines.

    \b
    Example:
      clusterctl users export ann ann.jsonl.gz
    """
    contents = session.client(UsersClient).export(user, file)
    session.show(asdict(contents), lambda: f"exported {escape(user)} to {file} ({contents_text(contents)})")


@users.command("import", short_help="Create USER from an export.")
@click.argument("user")
@click.argument("file", type=FILE)
@replace_option
@with_links_option
@pass_session
def import_user(session: Session, user: str, file: Path, replace: bool, with_links: bool) -> None:
    """Create USER from an export of any user. The copy has no tasks, and its schedules are paused.

    The channel links, PIN, secrets, connections and suspension of USER stay as they are. A corrupt file changes
    nothing. If the import is interrupted, repeat it.

    \b
    Examples:
      clusterctl users import ann-copy ann.jsonl.gz
      clusterctl users import ann ann.jsonl.gz --replace
    """
    contents = session.client(UsersClient).import_(user, file, replace=replace, with_links=with_links)
    session.show(asdict(contents), lambda: imported_text(user, contents, is_replacement=replace))


@users.command("erase", short_help="Delete all data and tasks of USER.")
@click.argument("user")
@pass_session
def erase_user(session: Session, user: str) -> None:
    """Delete the state, tasks, journals, schedules, secrets, blobs and private cache of USER. This cannot be undone.

    Running tasks cannot write afterwards, older tokens of USER stop working, and a suspension ends. If a part of the
    cluster cannot be reached, the command names it and fails; repeat it later. `clusterctl quota usage` then counts
    USER as (erased).

    The workers then remove the deleted bytes from their files. The command waits briefly for that, and names the files
    and backups that still hold them. `clusterctl users show` does the same later.

    \b
    Example:
      clusterctl users erase ann
    """
    client, text = session.client(UsersClient), f"erased {escape(user)}"
    with suppress(CoordinatorError):  # The erasure does what it can without the parts that are down.
        if not client.show(user).exists:
            text += ", who had NO data or tasks; check the id, unless this is a repetition"
    client.erase(user)
    _show_with_remains(session, user, {"user": user}, text, PURGE_WAIT_S)
