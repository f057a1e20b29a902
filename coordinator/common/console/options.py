"""Options shared by the root command and its subcommands. Imports only click, so that `--help` stays fast."""

from collections.abc import Callable

import click


def output_option(callback: Callable[[click.Context, click.Parameter, str | None], None] | None = None) -> click.Option:
    """Create the -o option. Its value goes to `callback` if there is one, and otherwise to the command."""
    return click.Option(
        ["-o", "--output"],
        type=click.Choice(("table", "json", "yaml")),
        expose_value=callback is None,
        callback=callback,
        help="Output format. Defaults to table.",
    )
