"""Options shared by the task and queue commands."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from coordinator.common.config.text_files import STANDARD_INPUT, read_file_or_input
from coordinator.common.console.documents import parse_json
from coordinator.common.console.times import parse_duration_s, period_options
from coordinator.common.model.errors import ConfigError
from coordinator.common.model.options import parse_json_object
from coordinator.fleet.tasks.model import LIST_TASKS_DEFAULT, LIST_TASKS_MAX, QUEUES

pool_option = click.option("--pool", default="", help="Only this pool.")
queue_option = click.option("--queue", type=click.Choice(QUEUES), help="Only this queue.")
submitted_options = period_options("Only tasks submitted from then on.", "Only tasks submitted up to this time.")
limit_option = click.option(
    "--limit",
    type=click.IntRange(1, LIST_TASKS_MAX),
    default=LIST_TASKS_DEFAULT,
    show_default=True,
    help="Maximum number of tasks to list.",
)


def duration_option(*names: str, help: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Declare an option that takes seconds or a duration such as 2h30m. It is 0 if absent."""
    return click.option(*names, type=parse_seconds, default="0", metavar="DURATION", help=help)


def parse_seconds(text: str) -> float:
    """Convert seconds or a duration such as 2h30m. Raises click.BadParameter."""
    with suppress(ValueError):
        parsed_s = parse_duration_s(text)
        if 0 <= (seconds := float(text.removesuffix("s") if parsed_s is None else parsed_s)) < math.inf:
            return seconds
    raise click.BadParameter(f"{text!r} is not a duration; use seconds, or a value such as 90s or 2h30m")


def _read_arguments(text: str) -> dict[str, Any]:
    try:
        if text.startswith("@"):
            source = text[1:]
            text = read_file_or_input(Path(source))
            parse_json(text, STANDARD_INPUT if source == "-" else source)  # Its errors name the file and the line.
        return parse_json_object(text)
    except (ConfigError, ValueError) as error:
        raise click.BadParameter(str(error)) from None


arguments_option = click.option(
    "--args",
    "arguments",
    type=_read_arguments,
    default="{}",
    metavar="JSON",
    help="The arguments: a JSON object, @FILE, or @- for standard input.",
)
