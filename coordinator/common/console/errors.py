"""Translate client errors to messages and exit statuses."""

from collections.abc import Iterator
from contextlib import contextmanager

import click

from coordinator.common.console.output import echo, join_lines, safe
from coordinator.common.console.session import Session, Target
from coordinator.common.model.error_help import help_note
from coordinator.common.model.errors import (
    ConfigError,
    CoordinatorError,
    IndefiniteError,
    NoLeader,
    NotLeader,
    Unreachable,
    WorkerUnreachable,
)
from coordinator.common.rpc.errors import refusal_of

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_UNREACHABLE = 3
EXIT_IN_DOUBT = 4


def explain(error: CoordinatorError, session: Session) -> tuple[str, int]:
    """Return the message and exit status for an error."""
    match error:
        case ConfigError():
            return join_lines(*error.problems), EXIT_FAILED
        case WorkerUnreachable():
            return str(error), EXIT_FAILED
        case Unreachable() if session.target:
            return _explain_unreachable(session, session.target)
        case Unreachable():  # The command has made a connection of its own, as a join does.
            return str(error), EXIT_UNREACHABLE
        case NoLeader() | NotLeader():
            return f"{error}; a majority of the masters must run: see `clusterctl masters list`", EXIT_UNREACHABLE
        case IndefiniteError():
            return f"{error}; the outcome is unknown, so check before retrying", EXIT_IN_DOUBT
        case _:
            return str(error), EXIT_FAILED


def _explain_unreachable(session: Session, target: Target) -> tuple[str, int]:
    from coordinator.common.tls.diagnosis import tls_problem

    tried = f"{', '.join(target.addresses)} (from {target.source})"
    for address in target.addresses:
        problem = tls_problem(address, target.credentials)
        if problem:
            return f"cannot connect securely to {tried}: {problem}", EXIT_FAILED
    advice = _full_disk_problem(session) if target.is_from_config else ""
    return f"cannot reach the cluster at {tried}; {advice or target.advice}", EXIT_UNREACHABLE


def _full_disk_problem(session: Session) -> str:
    from coordinator.common.console.full_disk import full_disk_problem

    try:
        config = session.load_config()
    except ConfigError:  # The command has not needed the section that is invalid.
        return ""
    return full_disk_problem(config) if config else ""


@contextmanager
def report_errors(session: Session) -> Iterator[None]:
    """Print an expected error and exit with its status. Bugs propagate with a traceback."""
    try:
        yield
    except CoordinatorError as error:
        message, exit_status = explain(error, session)
        text = safe(message) + safe(help_note(error))  # Joining them first would turn a block into one line.
        for line in text.splitlines():
            # Keep each error on one line for grep and log collectors.
            echo(f"error: {line}", err=True)
        raise click.exceptions.Exit(exit_status) from error
    except ValueError as error:
        if (refusal := refusal_of(error)) is None:
            raise
        echo(f"error: {refusal}", err=True)
        raise click.exceptions.Exit(EXIT_USAGE) from error
