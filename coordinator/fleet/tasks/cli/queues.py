"""clusterctl queues: inspect queues, and run dead letters again or drop them."""

from __future__ import annotations

import click

from coordinator.common.console.errors import EXIT_FAILED
from coordinator.common.console.output import echo
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.fleet.tasks.cli.formatting import dead_letters_table, queues_table
from coordinator.fleet.tasks.cli.options import limit_option, pool_option, queue_option, submitted_options
from coordinator.fleet.tasks.client import QueuesClient
from coordinator.fleet.tasks.router import check_complete
from coordinator.fleet.tasks.summary import summary_to_plain

_all_option = click.option("--all", is_flag=True, help="Select every dead letter that matches --pool and --queue.")


@click.group(cls=Group)
def queues() -> None:
    """Inspect task queues, and run dead letters again or drop them."""


@queues.command("list")
@pool_option
@pass_session
def list_queues(session: Session, pool: str) -> None:
    """List the four queues of each pool.

    READY tasks only need a slot, and OLDEST is how long the next one has waited. BLOCKED tasks are held by serial order
    or back pressure. SLA is the share of tasks that started on time since the workers started.

    \b
    Example:
      clusterctl queues list --pool gpt
    """
    summaries = session.client(QueuesClient).list(pool=pool)
    session.show({"queues": [summary_to_plain(queue) for queue in summaries]}, lambda: queues_table(summaries))


@queues.command()
@pool_option
@queue_option
@submitted_options
@limit_option
@pass_session
def dead(session: Session, pool: str, queue: str | None, since_ms: int, until_ms: int, limit: int) -> None:
    """List dead letters: tasks that have failed permanently, or expired without a deadline.

    Errors may contain user data, so read-only roles do not see them. `tasks show` has the logs.

    \b
    Example:
      clusterctl queues dead --pool gpt
    """
    response = session.client(QueuesClient).dead(
        pool=pool, queue=queue or "", since_ms=since_ms, until_ms=until_ms, limit=limit, allow_partial=True
    )
    session.show(response, lambda: dead_letters_table(response))
    check_complete(response.silent_shards, "dead letters")


@queues.command()
@click.argument("ids", nargs=-1, metavar="[ID]...")
@_all_option
@click.option("--expired", is_flag=True, help="With --all, select the expired tasks, even those with a deadline.")
@click.option("--paused", is_flag=True, help="With --all, select the paused tasks instead.")
@pool_option
@queue_option
@pass_session
def redrive(session: Session, /, ids: tuple[str, ...], all: bool, pool: str, queue: str | None, **kinds: bool) -> int:
    """Queue dead letters, expired or paused tasks again.

    The task keeps its id and its completed steps, and gets a new set of attempts. It has no deadline.
    A run of a schedule is refused while that schedule has an unfinished run. So is a turn that an edit, a
    regeneration or a reset has replaced. A paused task is only tried again now.

    \b
    Examples:
      clusterctl queues redrive --all --pool gpt
      clusterctl queues redrive --all --expired
      clusterctl queues redrive --all --paused
    """
    _check_selection(ids, all)
    count = session.client(QueuesClient).redrive(ids, all=all, pool=pool, queue=queue or "", **kinds)
    return _report(session, "redrove", ids, count)


@queues.command()
@click.argument("ids", nargs=-1, metavar="[ID]...")
@_all_option
@pool_option
@queue_option
@pass_session
def drop(session: Session, ids: tuple[str, ...], all: bool, pool: str, queue: str | None) -> int:
    """Delete dead letters permanently.

    \b
    Example:
      clusterctl queues drop "$id"
    """
    _check_selection(ids, all)
    return _report(
        session, "dropped", ids, session.client(QueuesClient).drop(ids, all=all, pool=pool, queue=queue or "")
    )


def _check_selection(ids: tuple[str, ...], all: bool) -> None:
    if bool(ids) == all:
        raise click.UsageError("give either task ids or --all")


def _report(session: Session, verb: str, ids: tuple[str, ...], count: int) -> int:
    session.show({"count": count}, lambda: f"{verb} {count} task{'' if count == 1 else 's'}")
    if (skipped := len(set(ids)) - count) > 0:
        echo(
            f"error: {skipped} of the ids matched no task that can be {verb}; see `clusterctl queues dead`",
            err=True,
        )
        return EXIT_FAILED
    return 0
