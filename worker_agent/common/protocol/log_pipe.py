"""Log lines on their way from a handler process to the executor.

They are marked records among the process's other output. A write to that pipe is synchronous, so a line arrives even if
the event loop is blocked or the process dies right after it. A full pipe slows the writer down.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from enum import IntEnum
from typing import NamedTuple

from pydantic import TypeAdapter

LINE_CHARS_MAX = 8_192
_MARK = b"\0log"
_RECORD_BYTES_MAX = 8 * LINE_CHARS_MAX
"""The size at which the reader stops buffering an incomplete record. JSON needs at most six bytes per character."""


class Notice(IntEnum):
    """A status code about an attempt, which a log record can carry in place of text."""

    HOLDS_LOOP = 1
    """The attempt's code is blocking the process's event loop. See loop_holder.py."""


class PipedLine(NamedTuple):
    """One log record of the attempt whose `RunAttempt.number` is `number`. A `text` of None ends the attempt's log."""

    number: int
    unix_ms: int
    text: str | Notice | None


_parse = TypeAdapter(PipedLine).validate_json


class LogWriter:
    """Writes log records to the output pipe, in a handler process. Thread-safe."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._reset_lock()
        if sys.platform != "win32":
            os.register_at_fork(after_in_child=self._reset_lock)

    def _reset_lock(self) -> None:
        self._lock = threading.RLock()  # A signal handler or a finalizer may print during a write.

    def write(self, number: int, text: str | Notice | None) -> None:
        """Write a record with the current time. Blocks while the pipe is full."""
        data = _MARK + json.dumps([number, time.time_ns() // 1_000_000, text], ensure_ascii=False).encode() + b"\n"
        with self._lock:
            while data:
                try:
                    data = data[os.write(self._descriptor, data) :]
                except BlockingIOError:  # A subprocess that shares the pipe has made it non-blocking.
                    time.sleep(0.005)


class LogReader:
    """Separates log records from a handler process's other output, in the executor. No I/O."""

    def __init__(self) -> None:
        self._unfinished = b""

    def feed(self, data: bytes) -> tuple[list[PipedLine], bytes]:
        """Return the records that this data completes, and the other output."""
        first, *marked = (self._unfinished + data).split(_MARK)
        last = marked[-1] if marked else first
        self._unfinished = b""
        if marked and b"\n" not in last and len(last) < _RECORD_BYTES_MAX:
            self._unfinished = _MARK + marked.pop()
        records, other = [], [first]
        for part in marked:
            line, _, rest = part.partition(b"\n")
            try:
                records.append(_parse(line))
                other.append(rest)
            except ValueError:  # A subprocess wrote into the middle of it.
                other.append(part)
        output = b"".join(other)
        if not self._unfinished:
            size = next((size for size in range(1, len(_MARK)) if output.endswith(_MARK[:size])), 0)
            output, self._unfinished = output[: len(output) - size], _MARK[:size]
        return records, output
