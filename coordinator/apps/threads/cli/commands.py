"""clusterctl threads: read and manage the conversations of a user."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

import click

from coordinator.api.records import ThreadEvent
from coordinator.apps.threads.client import ThreadsClient
from coordinator.apps.threads.formatting import activity, event_text, match_text
from coordinator.apps.threads.links import create_link, find_gateway, offered_tasks
from coordinator.apps.threads.search import MATCHES_DEFAULT, MATCHES_MAX
from coordinator.common.console.formatting import age, duration
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.table import Column, table
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.scope import Scope
from coordinator.features.auth.tokens.cli.commands import parse_ttl_s
from coordinator.features.auth.tokens.client import TokensClient
from coordinator.fleet.tasks.client import TasksClient
from coordinator.fleet.tasks.waits import parse_value

_user_option = click.option("--user", required=True, help="The user that the threads belong to.")


@click.group(cls=Group)
def threads() -> None:
    """Read and manage a user's conversations. `clusterctl chat` posts to one."""


@threads.command()
@_user_option
@click.option(
    "--task",
    "wanted",
    metavar="NAME",
    multiple=True,
    help='A task to talk to. May be repeated (default: all with serial="thread").',
)
@click.option("--url", metavar="URL", help="Where browsers reach the gateway (default: a worker's own address).")
@click.option("--ttl", metavar="DURATION", default="30d", show_default=True, help="How long the link works.")
@pass_session
def link(session: Session, user: str, wanted: Sequence[str], url: str | None, ttl: str) -> None:
    """Print a link that signs a user in to the chat page.

    The link holds a new token for this user and these tasks, so send it as you would a password. It works on any number
    of devices, until it expires or you revoke it.

    \b
    Examples:
      clusterctl threads link --user ann
      clusterctl threads link --user ann --task support --url https://agent.example.com
    """
    ttl_s = parse_ttl_s(ttl)
    if url and not url.startswith(("https://", "http://")):
        raise click.BadParameter(f"{url!r} is not a URL; use one like https://agent.example.com", param_hint="--url")
    catalog = session.client(TasksClient).catalog()
    tasks = offered_tasks(catalog, Scope.parse(user, wanted or None))
    for name in wanted:
        if name not in tasks:
            raise InvalidRequest(f"there is no task {name!r} that needs only a message; see `clusterctl tasks catalog`")
    if not tasks:
        raise InvalidRequest(
            'no task has serial="thread" and needs only a message; add one, or name another with --task'
        )
    gateway_url = url or find_gateway(catalog)
    created = create_link(session.client(TokensClient), gateway_url, user=user, tasks=tasks, ttl_s=ttl_s)
    session.show(created._asdict(), lambda: created.url)
    if session.output == "table":
        echo(f"It works for {duration(ttl_s)}, or until `clusterctl tokens revoke {created.token_name}`.", err=True)


@threads.command("list")
@_user_option
@click.option("--start", default="", help="Continue a list that was cut.")
@pass_session
def list_threads(session: Session, user: str, start: str) -> None:
    """List a user's threads, the most recently updated one first.

    \b
    Example:
      clusterctl threads list --user ann
    """
    page, now_ms = session.client(ThreadsClient).list(user=user, start=start), now_unix_ms()
    columns = [*map(Column, ("ID", "TASK", "STATE", "UPDATED")), Column("TITLE", wrap=True)]
    rows = [
        [each.id, each.task, activity(each), age(each.updated_unix_ms, now_ms), each.title] for each in page.threads
    ]
    session.show(page, lambda: table(columns, rows) if rows else "no threads")
    if page.next:
        session.say(f"there are more; add --start {page.next}")


@threads.command()
@click.argument("thread")
@_user_option
@click.option("--after", type=click.IntRange(0), metavar="POSITION", help="The first events after this one.")
@click.option("--before", type=click.IntRange(0), default=0, metavar="POSITION", help="Only events before this one.")
@click.option("--limit", type=click.IntRange(1), default=100, show_default=True, help="The most events of a page.")
@click.option("--all", "shows_all", is_flag=True, help="Also the events that a rewind or a reset has superseded.")
@click.option("-f", "--follow", is_flag=True, help="Go on with the later events until Ctrl-C.")
@pass_session
def show(
    session: Session, thread: str, user: str, after: int | None, before: int, limit: int, shows_all: bool, follow: bool
) -> None:
    """Show the last events of a thread with their positions, and its open approvals.

    With --follow, `-o json` prints one event per line, and drafts too.

    \b
    Example:
      clusterctl threads show main --user ann --after 120 --follow
    """
    client = session.client(ThreadsClient)
    page = client.read(
        thread, user=user, after=after, before=before, limit=limit, view="all" if shows_all else "visible"
    )
    if not follow:
        approvals = (event_text(each, f"open {each.id} ") for each in page.approvals)
        session.show(page, lambda: join_lines(*map(_numbered, page.events), *approvals))
        return
    position = page.events[-1].position if page.events else after or 0
    for event in chain(page.events, client.follow(thread, user=user, after=position)):
        session.show_item(event, "" if event.type == "draft" else _numbered(event))


def _numbered(event: ThreadEvent) -> str:
    mark = "superseded " if event.superseded_by else ""
    return event_text(event, f"{event.position or '':>4}  {mark}")


@threads.command()
@click.argument("query")
@_user_option
@click.option("--thread", default="", help="Search only this thread.")
@click.option("--start", default="", help="Continue a search that was cut.")
@click.option(
    "--limit",
    type=click.IntRange(1, MATCHES_MAX),
    default=MATCHES_DEFAULT,
    show_default=True,
    help="The most messages.",
)
@pass_session
def search(session: Session, query: str, user: str, thread: str, start: str, limit: int) -> None:
    """Find the messages that contain all words of a query, with their threads and positions.

    \b
    Example:
      clusterctl threads search "passport number" --user ann
    """
    page = session.client(ThreadsClient).search(query, user=user, thread=thread, start=start, limit=limit)
    session.show(page, lambda: join_lines(*map(match_text, page.matches)) if page.matches else "no messages")
    if page.next:
        session.say(f"there may be more; add --start {page.next}")


@threads.command()
@click.argument("thread")
@click.argument("title")
@_user_option
@pass_session
def rename(session: Session, thread: str, title: str, user: str) -> None:
    """Change the title of a thread.

    \b
    Example:
      clusterctl threads rename main "Trip to Oslo" --user ann
    """
    changed = session.client(ThreadsClient).set_title(thread, title, user=user)
    session.show(changed, lambda: f"renamed thread {thread}")


@threads.command()
@click.argument("thread")
@click.argument("position", type=click.IntRange(1))
@_user_option
@pass_session
def rewind(session: Session, thread: str, position: int, user: str) -> None:
    """Supersede the user's message at a position and all that follows, and cancel the turns there.

    The model no longer gets them. Nothing is deleted, and what tools have done is not undone.

    \b
    Example:
      clusterctl threads rewind main 121 --user ann
    """
    changed = session.client(ThreadsClient).rewind(thread, position, user=user)
    session.show(changed, lambda: f"rewound thread {thread} to before position {position}")


@threads.command()
@click.argument("thread")
@_user_option
@pass_session
def reset(session: Session, thread: str, user: str) -> None:
    """Start a conversation anew, and cancel its turns. A search still finds the earlier messages.

    \b
    Example:
      clusterctl threads reset main --user ann
    """
    changed = session.client(ThreadsClient).reset(thread, user=user)
    session.show(changed, lambda: f"reset thread {thread}")


@threads.command()
@click.argument("thread")
@click.argument("approval_id", metavar="APPROVAL")
@click.argument("value", metavar="[JSON]", default="true")
@_user_option
@pass_session
def answer(session: Session, thread: str, approval_id: str, value: str, user: str) -> None:
    """Answer an open approval, by default with true. `threads show` prints its id.

    \b
    Example:
      clusterctl threads answer main "$id" false --user ann
    """
    session.client(ThreadsClient).answer(thread, approval_id, parse_value(value), user=user)
    session.show({"answered": approval_id}, lambda: f"answered approval {approval_id}")


@threads.command()
@click.argument("thread")
@_user_option
@pass_session
def stop(session: Session, thread: str, user: str) -> None:
    """Cancel the unfinished turns of a thread. Their text so far is kept.

    \b
    Example:
      clusterctl threads stop main --user ann
    """
    count = session.client(ThreadsClient).stop(thread, user=user)
    session.show({"stopped": count}, lambda: f"turns stopped: {count}")


@threads.command()
@click.argument("thread")
@_user_option
@pass_session
def delete(session: Session, thread: str, user: str) -> None:
    """Delete a thread with its attachments, and cancel its turns.

    \b
    Example:
      clusterctl threads delete main --user ann
    """
    client = session.client(ThreadsClient)
    client.read(thread, user=user, limit=1)  # A mistyped id must not look deleted.
    client.delete(thread, user=user)
    session.show({"deleted": thread}, lambda: f"deleted thread {thread}")
