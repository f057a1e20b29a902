"""clusterctl tasks: submit, inspect and cancel tasks."""

from __future__ import annotations

import json
import threading
from contextlib import suppress
from functools import partial
from typing import Any, Unpack

import click

from coordinator.api.conversion import to_proto
from coordinator.common.console.errors import EXIT_FAILED
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.model.error_help import help_note
from coordinator.common.model.errors import CoordinatorError, TaskError
from coordinator.fleet.tasks.cli import formatting, questions
from coordinator.fleet.tasks.cli.options import (
    arguments_option,
    duration_option,
    limit_option,
    pool_option,
    queue_option,
    submitted_options,
)
from coordinator.fleet.tasks.client import TaskHandle, TaskOptions, TasksClient
from coordinator.fleet.tasks.history import Overview, Retraction
from coordinator.fleet.tasks.model import FINAL_STATES, ON_BUSY, STATES, state_name
from coordinator.fleet.tasks.router import check_complete, task_result
from coordinator.fleet.tasks.waits import parse_value

NOTICE_AFTER_S = 3.0
"""How long to wait before saying why a task has not finished."""

_wait_timeout_option = duration_option(
    "--wait-timeout",
    "wait_timeout_s",
    help="Stop waiting after this long. The task is not cancelled.",
)
_follow_option = click.option(
    "-f", "--follow", is_flag=True, help="Print emitted values as they arrive, then the result."
)


@click.group(cls=Group)
def tasks() -> None:
    """Submit, inspect, answer and cancel tasks.

    To run a failed task again, use `clusterctl queues redrive ID`.
    """


tasks.add_command(questions.questions)
tasks.add_command(questions.answer)


@tasks.command()
@click.argument("name")
@arguments_option
@click.option("--user", default="", help="The user whose state the handler sees.")
@click.option("--priority", default="", metavar="P0..P6", help="The priority class. Defaults to the handler's.")
@duration_option("--delay", "delay_s", help="Do not start before this much time has passed.")
@duration_option(
    "--deadline",
    "deadline_s",
    help="Expire unless finished this long after submission. Refused if the queue is too long.",
)
@duration_option("--timeout", "timeout_s", help="How long it may run without finishing a step.")
@click.option("--attempts", "attempts_max", type=click.IntRange(1, 1000), help="The runs allowed without progress.")
@click.option(
    "--idempotency-key",
    default="",
    help="A repeat with the same name, user and key is one task. Other arguments are refused.",
)
@click.option(
    "--on-busy",
    type=click.Choice(tuple(ON_BUSY)),
    help="What a serial task does if the user's previous one is running. Defaults to the handler's.",
)
@click.option("--wait", is_flag=True, help="Wait for the task and print its result.")
@_wait_timeout_option
@_follow_option
@pass_session
def submit(
    session: Session,
    name: str,
    arguments: dict[str, Any],
    wait: bool,
    wait_timeout_s: float,
    follow: bool,
    **options: Unpack[TaskOptions],
) -> int:
    """Submit a task or pipeline and print its id.

    With --wait or --follow, continues like `tasks result`. A DURATION is in seconds, or a value such as 2h30m.

    \b
    Examples:
      clusterctl tasks submit chat --user ann --args '{"message":"hi"}' --wait
      clusterctl tasks submit chat --user ann --args '{"message":"no, Oslo"}' --on-busy interrupt
      clusterctl tasks submit report --args @report.json --priority P6 --delay 10m
    """
    if wait_timeout_s and not (wait or follow):
        raise click.UsageError("--wait-timeout requires --wait or --follow")
    _check_follow(session, follow)
    handle = session.client(TasksClient).submit(name, arguments, **options)
    if handle.is_duplicate and options["idempotency_key"]:
        echo("a task with this idempotency key already exists", err=True)
    if wait or follow:
        return _show_result(session, handle, wait_timeout_s, follow)
    session.show({"id": handle.id, "is_duplicate": handle.is_duplicate}, lambda: handle.id)
    return 0


@tasks.command()
@click.argument("task_id", metavar="ID")
@_wait_timeout_option
@_follow_option
@pass_session
def result(session: Session, task_id: str, wait_timeout_s: float, follow: bool) -> int:
    """Wait for a task and print its result.

    Exits with status 1 if the task fails, expires or is cancelled, and 4 if --wait-timeout passes first.

    \b
    Example:
      clusterctl tasks result "$id" -o json | jq .result
    """
    _check_follow(session, follow)
    return _show_result(session, session.client(TasksClient).handle(task_id), wait_timeout_s, follow)


def _check_follow(session: Session, follow: bool) -> None:
    if follow and session.output != "table":
        raise click.UsageError(f"--follow prints text; omit it to get the result as {session.output}")


def _show_result(session: Session, handle: TaskHandle, timeout_s: float, follow: bool) -> int:
    note = partial(echo, err=True)
    notice = threading.Timer(NOTICE_AFTER_S, _explain_wait, [handle])
    notice.daemon = True
    notice.start()
    try:
        if follow:
            with suppress(TaskError):  # Reported below.
                for value in handle.stream(timeout_s or None, on_waiting=note):
                    if isinstance(value, Retraction):
                        echo(formatting.retraction_text(value), err=True)
                    else:
                        echo(formatting.value_text(value))
        task = handle.wait(timeout_s or None, on_waiting=note)
    except KeyboardInterrupt:
        echo(f"the task continues; stop it with `clusterctl tasks cancel {handle.id}`", err=True)
        raise
    finally:
        notice.cancel()
    text, exit_status = "", 0
    try:
        text = formatting.value_text(json.loads(task_result(to_proto(task))))
    except TaskError as error:
        echo(f"error: {error}{help_note(error)}", err=True)
        exit_status = EXIT_FAILED
    session.show(formatting.task_to_plain(task), lambda: text)
    return exit_status


def _explain_wait(handle: TaskHandle) -> None:
    with suppress(CoordinatorError):
        task = handle.get(load=False)
        if task.waiting_reason and not task.waiting_cause:  # Causes are shown elsewhere.
            echo(f"task {handle.id} is waiting: {task.waiting_reason}", err=True)


@tasks.command("list")
@pool_option
@queue_option
@click.option("--name", default="", help="Only this task or pipeline.")
@click.option("--user", default="", help="Only this user.")
@click.option("--state", "states", type=click.Choice(tuple(STATES)), multiple=True, help="May be repeated.")
@submitted_options
@limit_option
@pass_session
def list_tasks(session: Session, /, queue: str | None, **filters: Any) -> None:
    """List tasks, newest first.

    If some shards do not answer, it shows the tasks of the others and exits with status 1.

    \b
    Examples:
      clusterctl tasks list --user ann --state waiting --state running
      clusterctl tasks list --since 2h --until 1h
    """
    response = session.client(TasksClient).list(queue=queue or "", allow_partial=True, **filters)
    session.show(response, lambda: formatting.tasks_table(response))
    check_complete(response.silent_shards, "tasks")


@tasks.command()
@click.argument("task_id", metavar="ID")
@pass_session
def show(session: Session, task_id: str) -> None:
    """Show a task, its open questions, steps and attempts, and why it is waiting.

    Shows the first steps and the end of each attempt's log, shortened. `tasks steps` and `tasks logs` have the rest.

    \b
    Example:
      clusterctl tasks show "$id"
    """
    handle = session.client(TasksClient).handle(task_id)
    task, overview = handle.get(load=session.output != "table"), Overview()
    try:
        overview = handle.overview()
    except CoordinatorError as error:  # The record is worth showing without them.
        echo(f"warning: cannot read the steps and logs: {error}", err=True)
    session.show(formatting.overview_to_plain(task, overview), lambda: formatting.task_text(task, overview))


@tasks.command()
@click.argument("task_id", metavar="ID")
@pass_session
def steps(session: Session, task_id: str) -> None:
    """List the steps of a task's attempts, each with its result or error.

    `-o json` prints one object per line, with the whole result, or the prompt, reply, tokens and cost of a model call.

    \b
    Example:
      clusterctl tasks steps "$id" -o json | jq .result
    """
    for step in session.client(TasksClient).handle(task_id).steps():
        lines = formatting.step_lines(step, json.dumps(step.result, ensure_ascii=False))
        session.show_item(formatting.step_to_plain(step), join_lines(*lines))


@tasks.command()
@click.argument("task_id", metavar="ID")
@click.option("-f", "--follow", is_flag=True, help="Continue until the task has finished.")
@pass_session
def logs(session: Session, task_id: str, follow: bool) -> None:
    """Print what a task's handler logged and printed, in all attempts.

    `-o json` prints one object per line.

    \b
    Example:
      clusterctl tasks logs "$id" --follow
    """
    show_logs(session, task_id, follow)


def show_logs(session: Session, task_id: str, follow: bool) -> None:
    """Print a task's log, with a heading for each attempt."""
    previous = ""
    for line in session.client(TasksClient).handle(task_id).logs(follow):
        if (attempt := formatting.attempt_name(line)) != previous:
            session.say(f"--- {attempt} ---")
            previous = attempt
        session.show_item(vars(line), formatting.line_text(line))


@tasks.command()
@click.argument("task_id", metavar="ID")
@pass_session
def cancel(session: Session, task_id: str) -> int:
    """Cancel a task and its children, except for detached ones.

    A running task is asked to stop, and commits nothing more. Exits with status 1 if the task had already ended.

    \b
    Example:
      clusterctl tasks cancel "$id"
    """
    task = session.client(TasksClient).handle(task_id).cancel()
    if task.state == "cancelled":
        text, exit_status = "is cancelled", 0
    elif task.state in map(state_name, FINAL_STATES):
        text, exit_status = f"has already {task.state}", EXIT_FAILED
    elif task.state == "taken":
        text, exit_status = f"is part of task {task.taker_id} and ends with it; cancel that task to stop both", 0
    else:
        text, exit_status = "was asked to stop", 0
    session.show(formatting.task_to_plain(task), lambda: f"task {task.id} {text}")
    return exit_status


@tasks.command("keep-replies")
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.option("--difference", default="", metavar="ID", help="Select all tasks with this difference, awake or not.")
@pass_session
def keep_replies(session: Session, ids: tuple[str, ...], difference: str) -> int:
    """Let tasks that a changed prompt or question has paused go on.

    The model calls that differ get their recorded replies, and the questions that differ get people's answers.
    Use it if those still mean the same to the new code. It is audited, cannot be undone, and covers no later edit.
    `tasks show` and `tasks list` name a paused task's difference. With --difference, the waiting tasks of the same
    name are replayed now, and then go on waiting.

    \b
    Examples:
      clusterctl tasks keep-replies "$id"
      clusterctl tasks keep-replies --difference 3fa19c04
    """
    if bool(ids) == bool(difference):
        raise click.UsageError("give either task ids or --difference")
    count = session.client(TasksClient).keep_replies(ids, difference=difference)
    session.show({"count": count}, lambda: f"let {count} task{'' if count == 1 else 's'} go on")
    if not count:
        echo(f"error: no task is left with difference {difference}; see `clusterctl tasks list`", err=True)
        return EXIT_FAILED
    return 0


@tasks.command()
@click.argument("task_id", metavar="ID")
@click.argument("name")
@click.argument("value", metavar="[JSON]", default="true")
@click.option("--idempotency-key", default="", help="The task takes only one signal with this name and key.")
@pass_session
def signal(session: Session, task_id: str, name: str, value: str, idempotency_key: str) -> None:
    """Send a value to a task's `ctx.wait_for(NAME)`.

    The value defaults to true. It is kept if the task is not waiting yet. `tasks show` says what a task waits for.
    For a wait with a prompt, use `tasks answer`, because a late signal goes to the next wait for its name.

    \b
    Examples:
      clusterctl tasks signal "$id" paid
      clusterctl tasks signal "$id" reply '{"text":"Friday"}' --idempotency-key mail-17
    """
    session.client(TasksClient).handle(task_id).signal(name, parse_value(value), idempotency_key=idempotency_key)
    session.show({"id": task_id, "name": name}, lambda: f"sent signal {name} to task {task_id}")


@tasks.command()
@pass_session
def catalog(session: Session) -> None:
    """List the tasks and pipelines that can be submitted.

    Optional arguments are in brackets. `-o json` includes their JSON Schemas.

    \b
    Example:
      clusterctl tasks catalog
    """
    response = session.client(TasksClient).catalog()
    session.show(response, lambda: formatting.catalog_table(response))


@tasks.command()
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@pass_session
def undefine(session: Session, names: tuple[str, ...]) -> None:
    """Delete task or pipeline definitions.

    New submissions fail, and so do pipeline items that reach a deleted stage. Queued tasks still run if an instance has
    the handler, and otherwise expire. A worker whose app still has the name registers it again when it restarts.

    \b
    Examples:
      clusterctl tasks undefine old_summary
    """
    session.client(TasksClient).undefine(*names)
    session.show({"deleted": list(names)}, lambda: f"Deleted {', '.join(names)}.")
