"""clusterctl completion: print a script for the shell."""

import click
from click.shell_completion import get_completion_class

from coordinator.common.console.output import echo, multiline


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print a shell completion script.

    It completes commands, options, and the names of workers and jobs.

    \b
    Examples:
      eval "$(clusterctl completion bash)"                       in ~/.bashrc
      eval "$(clusterctl completion zsh)"                        in ~/.zshrc
      clusterctl completion fish > ~/.config/fish/completions/clusterctl.fish
    """
    kind = get_completion_class(shell)
    assert kind is not None, f"click does not support completion for {shell}"
    command = click.get_current_context().find_root().command
    echo(multiline(kind(command, {}, "clusterctl", "_CLUSTERCTL_COMPLETE").source()))
