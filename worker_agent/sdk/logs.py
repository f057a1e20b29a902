"""Attribute what handlers log and print to the attempt that is running."""

from __future__ import annotations

import logging
import sys
from contextvars import ContextVar
from typing import Any, TextIO

from coordinator.features.tasks.model import LOG_CHARS_MAX


class AttemptLog:
    """The tail of one attempt's log."""

    text = ""

    def write(self, text: str) -> None:
        """Append text, dropping the oldest beyond the limit."""
        self.text = (self.text + text)[-LOG_CHARS_MAX:]


current_logs: ContextVar[tuple[AttemptLog, ...]] = ContextVar("logs", default=())
"""Empty outside a handler. A batch handler writes to the logs of all its tasks."""


class _RoutedStream:
    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        for destination in current_logs.get() or (self._stream,):
            destination.write(text)
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def capture_output() -> None:
    """Route this process's logging, standard output and standard error to `current_logs`."""
    sys.stdout, sys.stderr = _RoutedStream(sys.stdout), _RoutedStream(sys.stderr)
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(name)s: %(message)s")
