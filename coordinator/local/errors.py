"""The error raised when managing local processes fails, and the parts that may fail without stopping a cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import IO, Any

import click

from coordinator.common.console.output import echo, multiline, safe
from coordinator.common.model.errors import CoordinatorError


class LocalError(click.ClickException):
    """An operation on this machine failed; clusterctl prints the message and exits with status 1.

    This is not a CoordinatorError, because polling loops retry those.
    """

    def show(self, file: IO[Any] | None = None) -> None:
        echo(multiline(f"error: {safe(self.message)}"), file=file, err=True)


@contextmanager
def optional(advice: str, *, say: Callable[[str], None] = echo) -> Iterator[None]:
    """Turn a failure of the block into a warning with `advice`, because the cluster serves without it."""
    try:
        yield
    except (CoordinatorError, LocalError, OSError) as error:
        say(f"warning: {error}; the cluster keeps running; {advice}")
