"""The options shared by the commands that read a backup."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import Any

import click

FILE = click.Path(dir_okay=False, path_type=Path)

identity_option = click.option(
    "--identity",
    "identity_path",
    type=FILE,
    metavar="FILE",
    help="Decrypt the backup with the age or SSH private key in this file.",
)


@dataclass(frozen=True, slots=True)
class Choice:
    """Which backup of a location to restore, and how to open and check it."""

    name: str = ""
    identity_path: Path | None = None
    ca_path: Path | None = None
    is_trusted: bool = False

    @property
    def flags(self) -> list[str]:
        """The options that give this choice."""
        values = {"--name": self.name, "--identity": self.identity_path, "--ca": self.ca_path}
        flags = [f"{flag}={value}" for flag, value in values.items() if value]
        return [*flags, "--trust"] if self.is_trusted else flags


def choice_options(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options of a `Choice`, as its argument `choice`."""

    @click.option("--name", default="", metavar="FILE", help="Use this backup in LOCATION instead of the newest.")
    @identity_option
    @click.option(
        "--ca", type=FILE, help="The cluster's authority.crt, to refuse a forged backup (default: the configuration's)."
    )
    @click.option(
        "--trust", is_flag=True, help="Do not check who wrote the backup. Only for one that you have kept safe."
    )
    @wraps(command)
    def with_choice(*, name: str, identity_path: Path | None, ca: Path | None, trust: bool, **others: Any) -> None:
        if ca and trust:
            raise click.UsageError("give either --ca or --trust")
        command(choice=Choice(name=name, identity_path=identity_path, ca_path=ca, is_trusted=trust), **others)

    return with_choice
