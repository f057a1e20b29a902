"""clusterctl schedules: create, inspect, pause and delete the schedules of a user."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import datetime
from typing import Any, Unpack

import click

from coordinator.apps.schedules.client import SchedulesClient, not_found
from coordinator.apps.schedules.model import Schedule, ScheduleOptions
from coordinator.common.console.formatting import NOTHING, age, ahead, duration, local_time
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.table import Column, facts, table
from coordinator.fleet.tasks.cli.options import arguments_option, parse_seconds

_user_option = click.option("--user", required=True, help="The user that the schedules belong to.")


def _selection(command: Callable[..., Any]) -> Callable[..., Any]:
    command = click.option("--all", "is_all", is_flag=True, help="All schedules of the user.")(command)
    return click.argument("name", default="", required=False)(_user_option(command))


@click.group(cls=Group)
def schedules() -> None:
    """Run tasks for a user at given times."""


@schedules.command()
@click.argument("name")
@click.argument("task")
@_user_option
@arguments_option
@click.option("--cron", metavar="EXPRESSION", help="Run at these calendar times.")
@click.option("--every", "every_s", type=parse_seconds, metavar="DURATION", help="Run at this interval.")
@click.option("--at", type=datetime.fromisoformat, metavar="TIME", help="Run once, at this ISO 8601 time.")
@click.option("--timezone", default="", help="The zone of --cron (default: UTC), or of an --at without an offset.")
@click.option("--priority", default="", metavar="P0..P6", help="Defaults to the handler's, or P5 if it recurs.")
@click.option("--paused", is_flag=True, help="Start no runs until it is resumed.")
@pass_session
def create(
    session: Session,
    name: str,
    task: str,
    user: str,
    arguments: dict[str, Any],
    paused: bool,
    **options: Unpack[ScheduleOptions],
) -> None:
    """Create a schedule, or replace the user's schedule of that name.

    \b
    Examples:
      clusterctl schedules create heartbeat check_in --user ann --every 30m
      clusterctl schedules create briefing brief --user ann --cron '0 9 * * *' --timezone Europe/Oslo
      clusterctl schedules create trial end_trial --user ann --at 2030-01-05T10:00Z
    """
    _show(session, session.client(SchedulesClient).create(name, task, arguments, user=user, paused=paused, **options))


@schedules.command("enable-loop")
@click.argument("task")
@_user_option
@click.option("--timezone", default="", help="Read the job's schedule in this zone, and run within an hour of it.")
@pass_session
def enable_loop(session: Session, task: str, user: str, timezone: str) -> None:
    """Run a task at the times of the cron job that fans it out.

    The schedule is named after the task. Delete it to disable the loop.

    \b
    Example:
      clusterctl schedules enable-loop daily_summary --user ann --timezone Europe/Oslo
    """
    _show(session, session.client(SchedulesClient).enable_loop(task, user=user, timezone=timezone))


@schedules.command("list")
@_user_option
@pass_session
def list_schedules(session: Session, user: str) -> None:
    """List a user's schedules.

    \b
    Example:
      clusterctl schedules list --user ann
    """
    found = session.client(SchedulesClient).list(user=user)
    columns = [Column(title) for title in ("NAME", "TASK", "WHEN", "STATE", "NEXT", "LAST RUN")]
    rows = [[each.name, each.task, _when(each), each.state, _next(each), _last_run(each)] for each in found]
    plain: Any = {"schedules": [each.to_plain() for each in found]}
    session.show(plain, lambda: table(columns, rows) if rows else f"user {user} has no schedules")


@schedules.command()
@click.argument("name")
@_user_option
@pass_session
def show(session: Session, name: str, user: str) -> None:
    """Show a schedule with its last run and last error.

    \b
    Example:
      clusterctl schedules show heartbeat --user ann
    """
    _show(session, session.client(SchedulesClient).get(name, user=user))


@schedules.command()
@_selection
@pass_session
def delete(session: Session, name: str, user: str, is_all: bool) -> None:
    """Delete a schedule. A run that is already queued continues.

    \b
    Example:
      clusterctl schedules delete --all --user ann
    """
    count = session.client(SchedulesClient).delete(name, user=user, all=is_all)
    if name and not count:
        raise not_found(user, name)
    _show_count(session, "deleted", count)


@schedules.command()
@_selection
@pass_session
def pause(session: Session, name: str, user: str, is_all: bool) -> None:
    """Start no more runs of a schedule, even if it is replaced.

    \b
    Example:
      clusterctl schedules pause heartbeat --user ann
    """
    _show_count(session, "paused", session.client(SchedulesClient).pause(name, user=user, all=is_all))


@schedules.command()
@_selection
@pass_session
def resume(session: Session, name: str, user: str, is_all: bool) -> None:
    """Continue a paused schedule with its next time.

    \b
    Example:
      clusterctl schedules resume heartbeat --user ann
    """
    _show_count(session, "resumed", session.client(SchedulesClient).resume(name, user=user, all=is_all))


def _show_count(session: Session, verb: str, count: int) -> None:
    session.show({"count": count}, lambda: f"{verb} {count} schedule{'' if count == 1 else 's'}")


def _show(session: Session, schedule: Schedule) -> None:
    next_ms, run = schedule.next_run_unix_ms, schedule.last_run
    error_age = age(schedule.last_error_unix_ms or 0, now_unix_ms())
    pairs = [
        ("name", schedule.name),
        ("user", schedule.user),
        ("task", schedule.task),
        ("arguments", json.dumps(schedule.arguments, ensure_ascii=False)),
        ("priority", schedule.priority or "the default"),
        ("when", _when(schedule)),
        ("state", schedule.state),
        ("next run", f"{local_time(next_ms)} ({_next(schedule)})" if next_ms else NOTHING),
        ("last run", _last_run(schedule) + (f", task {run.task_id}" if run and run.task_id else "")),
        ("last error", f"{schedule.last_error} ({error_age} ago)" if schedule.last_error else NOTHING),
    ]
    session.show(schedule.to_plain(), lambda: facts(pairs))


def _when(schedule: Schedule) -> str:
    if schedule.is_loop:
        return f"loop: {schedule.cron} {schedule.timezone}".strip() if schedule.cron else "loop: no job runs it"
    if schedule.at:
        return f"at {local_time(round(1000 * schedule.at.timestamp()))}"
    return f"every {duration(schedule.every_s)}" if schedule.every_s else f"{schedule.cron} {schedule.timezone}".strip()


def _next(schedule: Schedule) -> str:
    return ahead(schedule.next_run_unix_ms, now_unix_ms()) if schedule.next_run_unix_ms else NOTHING


def _last_run(schedule: Schedule) -> str:
    run = schedule.last_run
    return f"{run.state}, due {age(run.due_unix_ms, now_unix_ms())} ago" if run else NOTHING
