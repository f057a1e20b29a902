"""State shared by all clusterctl commands: the client and the output format."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import click
from click.core import ParameterSource

from coordinator.api.conversion import Record
from coordinator.common.console.options import output_option
from coordinator.common.console.output import echo, json_text, yaml_text
from coordinator.common.console.structure import Plain, to_plain
from coordinator.common.feature_list import resolve
from coordinator.common.rpc.connection import Connection
from coordinator.common.rpc.locator import ClusterLocator
from coordinator.common.tls.credentials import Credentials


@dataclass(frozen=True, slots=True)
class Target:
    """The masters that a session calls."""

    addresses: tuple[str, ...]
    credentials: Credentials | None
    source: str
    """Where the addresses are from, for error messages."""
    advice: str
    """What to do if none of them answers."""
    is_from_config: bool = False
    """Whether the session's configuration, if it has one, describes these masters."""


@dataclass(slots=True)
class Session(ClusterLocator):
    """One invocation of clusterctl."""

    output: str = "table"
    timeout_s: float = 10.0
    target: Target | None = field(default=None, repr=False)
    """None until the first client is requested, or `connect` is called."""
    _connection: Connection | None = field(default=None, repr=False)

    def client[Client](self, namespace: Callable[[Connection], Client]) -> Client:
        """Return a blocking client, such as `CronClient`, on the session's connection."""
        connection = self._connection or self._open(self._locate())
        return connection.shared(namespace)

    def connect(self, addresses: list[str], credentials: Credentials | None) -> None:
        """Use these masters and credentials instead of looking for them."""
        self.close()
        advice = "check that the masters run, and that this machine may reach those ports"
        self._open(Target(tuple(addresses), credentials, source="the masters' grpc_address", advice=advice))

    def _locate(self) -> Target:
        addresses, source = self.masters()
        advice = (
            "start the masters (if one has exited, its log says why), "
            "or specify them with --address HOST:PORT or --config FILE"
        )
        return Target(addresses, self.credentials(), source=source, advice=advice, is_from_config=not self.addresses)

    def _open(self, target: Target) -> Connection:
        self.target = target
        self._connection = Connection(target.addresses, timeout_s=self.timeout_s, credentials=target.credentials)
        return self._connection

    def close(self) -> None:
        """Close the connection."""
        if self._connection is not None:
            self._connection.thread.close()
            self._connection = None

    def show(self, response: Record | Plain, text: Callable[[], str]) -> None:
        """Print a response as JSON or YAML, or print `text()` for table output."""
        if self.output == "table":
            message = text()
            if message:
                echo(message)
            return
        plain = to_plain(response) if isinstance(response, Record) else response
        if self.output == "json":
            echo(json_text(plain, indent=2))
        else:
            echo(yaml_text(plain))

    def show_item(self, item: Record | Plain, text: str) -> None:
        """Print one item of a stream: as a line of JSON, a YAML document, or `text`."""
        if self.output == "json":
            echo(json_text(to_plain(item) if isinstance(item, Record) else item))
            return
        if self.output == "yaml":
            echo("---")
        self.show(item, lambda: text)

    def say(self, line: str) -> None:
        """Print a status message, unless the output is JSON or YAML."""
        if self.output == "table":
            echo(line)


def now_unix_ms() -> int:
    """Return the local wall-clock time in Unix milliseconds."""
    return time.time_ns() // 1_000_000


def _choose_output(context: click.Context, parameter: click.Parameter, value: str | None) -> None:
    if value is not None:
        context.ensure_object(Session).output = value


def short_help(text: str, width: int) -> str:
    """Return the first sentence of a help text, dropping trailing clauses to fit `width`."""
    sentence = " ".join(text.partition("\n\n")[0].split()).partition(". ")[0].removesuffix(".")
    while len(sentence) > width and (end := max(sentence.rfind(mark) for mark in ",;:")) > 0:
        sentence = sentence[:end]
    return sentence


class Command(click.Command):
    """A command that also accepts -o after its name."""

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: object
    ) -> click.Context:
        if not any(parameter.name == "output" for parameter in self.params):
            self.params.append(output_option(_choose_output))
        try:
            return super().make_context(info_name, args, parent, **extra)
        except click.NoSuchOption as error:
            root = parent.find_root() if parent is not None else None
            if root is None or not any(error.option_name in option.opts for option in root.command.params):
                raise
            assert parent is not None
            command = f"{parent.command_path} {info_name}".removeprefix(f"{root.command_path} ")
            place = f"{root.info_name} {error.option_name} ... {command}"
            raise click.UsageError(f"{error.option_name} goes before the command: {place}", error.ctx) from None

    def get_short_help_str(self, limit: int = 45) -> str:
        return short_help(self.short_help or self.help or "", limit)


class Group(click.Group):
    """A group whose subcommands are `Command` instances.

    Args:
        on_demand: Subcommands with slow imports that the others do not need, as "module:attribute" by name.
    """

    command_class = Command
    group_class = type

    def __init__(self, *arguments: Any, on_demand: Mapping[str, str] | None = None, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._on_demand = on_demand or {}
        for name in self._on_demand:
            self.add_command(click.Command(name))  # With a placeholder, click lists the name and suggests it.

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self._on_demand:
            return super().get_command(ctx, cmd_name)
        command: click.Command = resolve(self._on_demand[cmd_name])
        return command

    def get_short_help_str(self, limit: int = 45) -> str:
        return short_help(self.help or "", limit)


class RunnableGroup(Command, Group):
    """A command that also has subcommands. It refuses its own options before one, instead of ignoring them."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, command, rest = super().resolve_command(ctx, args)
        for option in self.params:
            is_given = ctx.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE
            if is_given and option.name != "output" and not ctx.resilient_parsing:
                advice = f"see `{ctx.command_path} {name} --help`"
                raise click.UsageError(f"{option.opts[0]} cannot come before `{name}`; {advice}", ctx)
        return name, command, rest


pass_session = click.make_pass_decorator(Session, ensure=True)
