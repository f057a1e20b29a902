"""Report progress on standard error: a live spinner on a terminal, plain lines otherwise."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from types import TracebackType
from typing import TextIO

from coordinator.common.console.output import echo, safe

POLL_S = 0.25
PLAIN_LINE_EVERY_S = 2.0
"""The minimum interval between lines when the output is not a terminal."""


class Progress:
    """A context manager that displays the status of a long operation."""

    def __init__(self, stream: TextIO | None = None, now: Callable[[], float] = time.monotonic) -> None:
        self._stream = stream if stream is not None else sys.stderr
        self._now = now
        from rich.console import Console

        console = Console(file=self._stream)
        self._spinner = console.status("") if self._stream.isatty() and console.is_interactive else None
        self._last = ""
        self._last_s = float("-inf")
        self._started_s = now()

    def __enter__(self) -> Progress:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._spinner:
            self._spinner.stop()

    @property
    def elapsed_s(self) -> float:
        """Seconds since the operation started."""
        return self._now() - self._started_s

    def update(self, line: str) -> None:
        """Display `line` if it differs from the previous one."""
        if line == self._last:
            return
        if self._spinner:
            from rich.text import Text

            self._spinner.update(Text(safe(line)))
            self._spinner.start()
        elif self._now() - self._last_s >= PLAIN_LINE_EVERY_S:
            echo(line, file=self._stream)
        else:
            return
        self._last, self._last_s = line, self._now()


def wait_until(
    fetch: Callable[[], str | None],
    deadline_s: float,
    progress: Progress,
    sleep: Callable[[float], None] = time.sleep,
) -> bool:
    """Poll and display a status until it is None. Return False if `progress.elapsed_s` reaches `deadline_s` first."""
    while (left := fetch()) is not None:
        progress.update(left)
        if progress.elapsed_s >= deadline_s:
            return False
        sleep(POLL_S)
    return True
