"""Options shared by the root command and its subcommands. Imports only click, so that `--help` stays fast."""

from collections.abc import Callable, Mapping, Sequence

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


def pick_variables(shell: Mapping[str, str], names: Sequence[str]) -> dict[str, str]:
    """Return the variables of the shell that a command names. Raises UsageError."""
    for name in names:
        if name not in shell:
            shown = name.partition("=")[0]  # The value of NAME=VALUE may be a secret.
            raise click.UsageError(f"a variable's value comes from this shell; export {shown}, and pass only its name")
    return {name: shell[name] for name in names}
