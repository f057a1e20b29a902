"""Options shared by the root command and its subcommands. Imports no library but click, so that `--help` stays fast."""

from collections.abc import Callable, Mapping, Sequence

import click

from coordinator.common.runtime.join_token import JOIN_TOKEN_VARIABLE, take_join_token

TOKEN_WITHOUT_JOIN = f"a join token requires --join; add it, or omit --token and unset {JOIN_TOKEN_VARIABLE}"


def output_option(callback: Callable[[click.Context, click.Parameter, str | None], None] | None = None) -> click.Option:
    """Create the -o option. Its value goes to `callback` if there is one, and otherwise to the command."""
    return click.Option(
        ["-o", "--output"],
        type=click.Choice(("table", "json", "yaml")),
        expose_value=callback is None,
        callback=callback,
        help="Output format. Defaults to table.",
    )


def join_token_option(what: str = "a join token") -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Declare --token for a command that joins a cluster. The token is erased as soon as it is parsed."""
    help_text = f"With --join: {what}. Prefer the variable {JOIN_TOKEN_VARIABLE}, because others can see command lines."
    return click.option("--token", default="", callback=_take_join_token, help=help_text)


def _take_join_token(context: click.Context, _parameter: click.Parameter, argument: str) -> str:
    # `serve` has the option too, and so has taken the variable before `serve install` is parsed.
    taken_by_parent = context.parent.params.get("token", "") if context.parent else ""
    return take_join_token(argument) or taken_by_parent


def pick_variables(shell: Mapping[str, str], names: Sequence[str]) -> dict[str, str]:
    """Return the variables of the shell that a command names. Raises UsageError."""
    for name in names:
        if name not in shell:
            shown = name.partition("=")[0]  # The value of NAME=VALUE may be a secret.
            raise click.UsageError(f"a variable's value comes from this shell; export {shown}, and pass only its name")
    return {name: shell[name] for name in names}
