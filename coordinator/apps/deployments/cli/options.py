"""The options that `deploy`, `releases` and `env` share."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from functools import wraps
from pathlib import Path
from typing import Any

import click

from coordinator.apps.deployments.client import GRACE_S, RELOAD_TIMEOUT_S
from coordinator.apps.deployments.rehearsal.account import Account, find_account
from coordinator.apps.deployments.rehearsal.rehearse import TASKS_DEFAULT
from coordinator.common.config.env_file import read_env_file
from coordinator.common.console.options import pick_variables
from coordinator.common.model.options import DAY_S

app_option = click.option("--app", metavar="MODULE:APP", default="", help="The app, if the cluster has several.")
env_option = click.option(
    "--env", "names", multiple=True, metavar="NAME", help="Set this variable of the shell in the same step. Repeatable."
)
env_file_option = click.option(
    "--env-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Set the variables in this file of NAME=value lines.",
)
pool_option = click.option("--pool", default="", help="Change the variables only for this pool.")


def read_variables(names: Sequence[str], env_file: Path | None) -> dict[str, str]:
    """Return the variables of a file and the named ones of this shell. Raises ConfigError or UsageError."""
    in_file = read_env_file(env_file) if env_file else {}
    return in_file | pick_variables(os.environ, names)


@dataclass(frozen=True, kw_only=True)
class RolloutOptions:
    """How a release is proved and rolled out. `_ROLLOUT_OPTIONS` describes each field."""

    is_dry_run: bool
    is_forced: bool
    may_remove_tasks: bool
    tasks_max: int
    skips_hooks: bool
    account: Account | None
    grace_s: float
    timeout_s: float


_ROLLOUT_OPTIONS = (
    click.option(
        "--dry-run", "is_dry_run", is_flag=True, help="Only rehearse. Exits with 5 if that would stop a deployment."
    ),
    click.option(
        "--force", "is_forced", is_flag=True, help="Skip the rehearsal and the trial, even if that pauses tasks."
    ),
    click.option(
        "--remove-tasks",
        "may_remove_tasks",
        is_flag=True,
        help="Allow the release to remove tasks or pipelines. --force does not.",
    ),
    click.option(
        "--tasks",
        "tasks_max",
        type=click.IntRange(min=1),
        default=TASKS_DEFAULT,
        show_default=True,
        help="Rehearse at most this many.",
    ),
    click.option("--skip-hooks", "skips_hooks", is_flag=True, help="Rehearse without the app's startup hooks."),
    click.option(
        "--rehearse-as",
        "account",
        metavar="ACCOUNT",
        callback=lambda _context, _option, name: find_account(name) if name else None,
        help="For root: import the app here as this account.",
    ),
    click.option(
        "--grace",
        "grace_s",
        type=click.FloatRange(0, DAY_S),
        default=GRACE_S,
        show_default=True,
        metavar="SECONDS",
        help="How long running tasks may go on with the old code. With 0, they change after their current step.",
    ),
    click.option(
        "--wait",
        "timeout_s",
        type=click.FloatRange(1, DAY_S),
        default=RELOAD_TIMEOUT_S,
        show_default=True,
        metavar="SECONDS",
        help="How long to wait for an instance to start the release.",
    ),
)


def rollout_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add those options to a command, which receives them as its argument `options`."""

    @wraps(command)
    def with_options(**arguments: Any) -> None:
        values = {field.name: arguments.pop(field.name) for field in fields(RolloutOptions)}
        options = RolloutOptions(**values)
        if options.is_dry_run and options.is_forced:
            raise click.UsageError("--dry-run and --force do not go together; use one")
        command(options=options, **arguments)

    for add_option in reversed(_ROLLOUT_OPTIONS):
        add_option(with_options)
    return with_options
