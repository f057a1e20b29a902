"""The options that fix a worker's constraints, for `nodes tokens create` and `certs issue`."""

from __future__ import annotations

from collections.abc import Callable

import click


def _parse_labels(context: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> dict[str, str]:
    for value in values:
        if value.find("=") < 1:
            raise click.BadParameter(f"{value!r} is not a label; use NAME=VALUE")
    return dict(value.split("=", 1) for value in values)


def constraints_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add options that are named like the fields of WorkerConstraints."""
    for option in (
        click.option("--gateway", is_flag=True, help="Let an instance serve HTTP, and so see its callers' tokens."),
        click.option("--dedicated", is_flag=True, help="The worker runs only P0 tasks."),
        click.option("--zone", default="", help="The worker's failure domain."),
        click.option("--weight", type=click.FloatRange(0.01, 1000), help="The worker's share of the load."),
        click.option(
            "--label", "labels", multiple=True, metavar="NAME=VALUE", callback=_parse_labels, help="Repeatable."
        ),
        click.option("--pool", "pools", multiple=True, metavar="NAME", help="Allow only this pool. Repeatable."),
    ):
        command = option(command)
    return command
