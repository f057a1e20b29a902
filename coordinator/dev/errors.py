"""The error raised when managing local processes fails."""

from __future__ import annotations

from typing import IO, Any

import click

from coordinator.common.console.output import echo, multiline, safe


class LocalError(click.ClickException):
    """An operation on this machine failed; clusterctl prints the message and exits with status 1.

    This is not a CoordinatorError, because polling loops retry those.
    """

    def show(self, file: IO[Any] | None = None) -> None:
        echo(multiline(f"error: {safe(self.message)}"), file=file, err=True)
