"""Attribute what handlers log and print to the attempt that is running."""

from __future__ import annotations

import io
import logging
import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, TextIO

from worker_agent.common.protocol.log_pipe import LINE_CHARS_MAX

LOG_FORMAT = "%(levelname)s %(name)s: %(message)s"
CUT_MARK = " [line cut]"
FAILURE_LOGGER = "task.failure"
"""The name of the logger that reports task failures to error trackers.

Its records are kept out of the attempt's log, which instead gets a traceback with a link to the error's explanation.
"""


class AttemptLog:
    """Splits one attempt's output into lines of valid Unicode, and passes each on at once. Thread-safe."""

    def __init__(self, send: Callable[[str], None]) -> None:
        self._send = send
        self._unfinished: dict[int, str] = {}
        """The text after the last newline, by thread id, because `print` writes a line in several parts."""
        self.is_used = False
        self.is_muted = False
        """Whether writes are discarded, as they are while a replay repeats code whose output is already logged."""

    def write(self, text: str) -> None:
        """Send the lines that this text completes."""
        if self.is_muted:
            return
        self.is_used = True
        thread = threading.get_ident()
        *lines, rest = (self._unfinished.pop(thread, "") + text).split("\n")
        if rest:
            self._unfinished[thread] = rest[: LINE_CHARS_MAX + 1]
        for line in lines:
            cut = line[:LINE_CHARS_MAX] + CUT_MARK if len(line) > LINE_CHARS_MAX else line.removesuffix("\r")
            self._send(cut.encode(errors="replace").decode())

    def flush(self) -> None:
        """Send the lines that have no newline yet."""
        unfinished = self._unfinished
        self._unfinished = {}
        for line in list(unfinished.values()):
            self.write(line + "\n")


current_logs: ContextVar[tuple[AttemptLog, ...]] = ContextVar("logs", default=())
"""The attempt logs that receive what the current code prints or logs.

It is empty outside a handler. A batch handler writes to the logs of all its tasks.
"""


def warn_in_task_log(message: str) -> None:
    """Add a warning to the running attempt's log, however the app has configured `logging`."""
    for log in current_logs.get():
        log.flush()
        log.write(f"WARNING task: {message}\n")


class _RoutedStream:
    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self.buffer = _RoutedBytes(self)

    def write(self, text: str) -> int:
        for destination in current_logs.get() or (self._stream,):
            destination.write(text)
        return len(text)

    def writelines(self, lines: list[str]) -> None:
        self.write("".join(lines))

    def close(self) -> None:
        """Stay open, because all tasks share the stream."""

    def detach(self) -> _RoutedBytes:
        return self.buffer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


class _RoutedBytes(io.RawIOBase):
    def __init__(self, text: _RoutedStream) -> None:
        self._text = text

    def write(self, data: Any) -> int:
        self._text.write(bytes(data).decode(errors="backslashreplace"))
        return len(data)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return int(self._text.fileno())

    def close(self) -> None:
        """Stay open, because all tasks share the stream."""


def capture_output() -> None:
    """Route this process's logging, standard output and standard error to `current_logs`."""
    sys.stdout = _RoutedStream(sys.stdout)
    sys.stderr = _RoutedStream(sys.stderr)
    handler = logging.StreamHandler()
    handler.addFilter(lambda record: record.name != FAILURE_LOGGER)
    logging.basicConfig(level=logging.INFO, format=LOG_FORMAT, handlers=[handler])
