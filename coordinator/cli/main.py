"""The clusterctl entry point: global options and the list of commands.

A command's module is imported only when it runs. Keep gRPC and other slow imports out of this module's top level.

Imports are most of a command's time. So what only some commands or options need, such as rich, YAML or the whole
configuration, is imported by the function that uses it. tests/integration/coordinator/cli/test_imports.py checks that.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
import sys
import traceback
from contextlib import closing, suppress
from pathlib import Path

import click

from coordinator.common.console.options import output_option
from coordinator.common.feature_list import FEATURES, CliCommand, resolve
from coordinator.common.runtime.build import version_option

COMMANDS = (
    CliCommand(
        "status", "coordinator.cli.status:status", "Show the cluster's problems and resources, or check every daemon."
    ),
    CliCommand("models", "coordinator.apps.deployments.cli.models:models", "Check that a model and its key work."),
    CliCommand("nodes", "coordinator.cli.nodes:nodes", "Inspect, admit, drain or remove workers."),
    CliCommand("machines", "coordinator.cli.removal:machines", "Remove a machine with its master and its workers."),
    CliCommand("shards", "coordinator.cli.shards:shards", "Inspect, locate, split and merge shards."),
    CliCommand("rebalance", "coordinator.cli.rebalance:rebalance", "Inspect, pause or tune shard balancing."),
    CliCommand("moves", "coordinator.cli.moves:moves", "Inspect or abort shard moves."),
    CliCommand("state", "coordinator.cli.state:state", "Read and write user state."),
    CliCommand("events", "coordinator.cli.events:events", "Show or follow the event log, or show the audit log."),
    CliCommand(
        "masters", "coordinator.cli.masters:masters", "List, add, remove or replace masters, or transfer leadership."
    ),
    CliCommand("backup", "coordinator.cli.backup.commands:backup", "Create, list or verify backups."),
    CliCommand("restore", "coordinator.cli.backup.restore:restore", "Restore a cluster from a backup."),
    CliCommand("resume", "coordinator.cli.backup.restore:resume", "Let a restored cluster start to work."),
    CliCommand("init", "coordinator.cli.init:init", "Create the files for a new production cluster."),
    CliCommand("wait", "coordinator.cli.wait:wait", "Wait until all daemons are up and all shards are replicated."),
    CliCommand(
        "config",
        "coordinator.cli.config:config",
        "Check a configuration file, or apply its scaling and backup schedule.",
    ),
    CliCommand("certs", "coordinator.cli.certs:certs", "Issue, inspect, revoke and rotate certificates."),
    CliCommand(
        "serve",
        "coordinator.apps.serve.command:serve",
        "Run a durable cluster on this machine: one master, and a worker for about every four cores.",
    ),
    CliCommand("dev", "coordinator.apps.dev.command:dev", "Run a cluster on this machine until Ctrl-C."),
    CliCommand("completion", "coordinator.cli.completion:completion", "Print a shell completion script."),
    *(command for feature in FEATURES for command in feature.commands),
)

SECTIONS = {
    "The cluster": ("status", "masters", "nodes", "shards", "moves", "rebalance", "cron", "state", "blobs", "events"),
    "Installation and recovery": (
        "init", "config", "certs", "tokens", "wait", "machines", "backup", "restore", "resume", "windows", "completion",
    ),
    "Run an agent": ("dev", "serve", "run", "replay", "chat", "deploy", "releases", "env", "models", "lb"),
    "Tasks and scaling": ("tasks", "queues", "pools", "scale", "capacity", "bottlenecks"),
    "Monitoring": ("ui", "alerts", "metrics"),
    "Users and their data": (
        "users", "threads", "secrets", "connections", "schedules", "channels", "residents", "quota",
    ),
}  # fmt: skip
"""The order of `clusterctl --help`."""


class RootGroup(click.Group):
    """Loads `COMMANDS` on demand and runs them with a session."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return next((resolve(command.target) for command in COMMANDS if command.name == cmd_name), None)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        summaries = {command.name: command.summary for command in COMMANDS}
        width = max(map(len, summaries))
        for title, names in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), summaries[name]) for name in names if name in summaries])

    def invoke(self, ctx: click.Context) -> object:
        from coordinator.common.console.errors import report_errors
        from coordinator.common.console.session import Session

        with closing(ctx.ensure_object(Session)) as session, report_errors(session):
            return super().invoke(ctx)


@click.group(
    cls=RootGroup,
    # Placeholders let click suggest a name for a mistyped command.
    commands=[click.Command(command.name) for command in COMMANDS],
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    params=[output_option()],
)
@click.option(
    "--config",
    type=click.Path(path_type=Path),
    help="Configuration file. Defaults to $CLUSTER_CONFIG, then ./cluster.toml or the running quickstart.",
)
@click.option("--address", multiple=True, metavar="HOST:PORT", help="Address of a master. May be repeated.")
@click.option(
    "--certificate-directory",
    type=click.Path(path_type=Path),
    help="Directory with authority.crt and your certificate and key. Defaults to $CLUSTER_CERTIFICATES, "
    "then the directory in the configuration.",
)
@click.option("--as", "identity_name", metavar="NAME", default="", help="Certificate to use if there are several.")
@click.option(
    "--timeout", type=click.FloatRange(min=0.1), default=10.0, show_default=True, help="Request timeout in seconds."
)
@version_option("clusterctl")
@click.pass_context
def cli(
    context: click.Context,
    config: Path | None,
    address: tuple[str, ...],
    certificate_directory: Path | None,
    identity_name: str,
    timeout: float,
    output: str | None,
) -> None:
    """Inspect and manage a Fleet Coordinator cluster.

    \b
    Examples:
      clusterctl status                   # check the cluster's health
      clusterctl shards list              # show where the data is
      clusterctl state scan alice         # list a user's keys
      clusterctl events --follow          # follow the event log

    Exit status: 0 success, 1 refused or failed, 2 usage error, 3 cluster unreachable, 4 outcome of a change unknown,
    5 `deploy --dry-run` found that the deployment would be stopped.
    """
    _resume_garbage_collection()
    session = context.obj
    session.config_path, session.addresses, session.timeout_s = config, address, timeout
    session.certificate_directory, session.identity_name = certificate_directory, identity_name
    session.output = output or session.output


def _resume_garbage_collection() -> None:
    """End the pause that `main` began, now that the command is imported."""
    if not gc.isenabled():
        gc.freeze()  # Otherwise the next collection, or the one at exit, would do the work that was saved.
        gc.enable()


def run(arguments: list[str] | None = None) -> int:
    """Run one command and return its exit status."""
    try:
        result = cli.main(args=arguments, prog_name="clusterctl", standalone_mode=False)
        sys.stdout.flush()
        return result if isinstance(result, int) else 0
    except click.exceptions.Exit as stop:
        return stop.exit_code
    except click.ClickException as error:
        error.show(message := io.StringIO())
        _print_error(message.getvalue())
        return error.exit_code
    except click.Abort, KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        # The reader closed the pipe (`clusterctl events | head`). Discard the buffered output.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0


def _print_error(text: str) -> None:
    from coordinator.common.console.output import echo, multiline

    echo(multiline(text.removesuffix("\n")), err=True)


def _exit_without_teardown(statuses: list[int]) -> None:
    """End the process if the command has returned a status. Freeing its modules would add a tenth to its time."""
    if statuses:
        with suppress(OSError, ValueError):  # Python reports a failed flush when it tries again.
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(statuses[0])


def main() -> None:
    """Run `clusterctl`."""
    gc.disable()  # Imports leave almost no garbage, and looking for it takes a tenth of their time.
    sys.excepthook = lambda kind, error, trace: _print_error("".join(traceback.format_exception(error)))
    # clusterctl reports connection errors itself. gRPC reads this variable when it is imported.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    if sys.platform == "win32":  # Redirected output would use the ANSI code page, which lacks most characters.
        sys.stdout.reconfigure(encoding="utf-8")
    statuses: list[int] = []
    # This runs last: after Python has joined the threads, and after the exit functions that a command registers.
    atexit.register(_exit_without_teardown, statuses)
    statuses.append(run())
    sys.exit(statuses[0])


if __name__ == "__main__":
    main()
