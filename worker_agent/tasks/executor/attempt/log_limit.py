"""Limit the log of one attempt. No I/O.

Invariant: about HEAD_CHARS and TAIL_CHARS are stored at most, and the log says where lines are missing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

HEAD_CHARS = 1 << 20
TAIL_CHARS = 64 << 10
LINE_OVERHEAD_CHARS = 32
"""The characters charged for each log line in addition to its text, so that empty lines are limited too."""


class _Line(NamedTuple):
    unix_ms: int
    text: str


class LineLimiter:
    """Stores the start of a log at once, and its end, which has any traceback, on `close`. The middle is dropped."""

    def __init__(self, store: Callable[[int, str], None]) -> None:
        self._store = store
        self._room_chars = HEAD_CHARS
        self._tail: deque[_Line] = deque()
        self._tail_chars = 0
        self._omitted = 0

    def write(self, unix_ms: int, text: str) -> None:
        """Store a line, or buffer it as part of the log's tail once HEAD_CHARS have been stored."""
        if self._room_chars > 0:
            self._room_chars -= len(text) + LINE_OVERHEAD_CHARS
            self._store(unix_ms, text)
            if self._room_chars <= 0:
                self._store(unix_ms, "[log truncated: its last lines follow when the attempt ends]")
            return
        self._tail.append(_Line(unix_ms, text))
        self._tail_chars += len(text) + LINE_OVERHEAD_CHARS
        while self._tail_chars > TAIL_CHARS and len(self._tail) > 1:
            dropped = self._tail.popleft()
            self._tail_chars -= len(dropped.text) + LINE_OVERHEAD_CHARS
            self._omitted += 1

    def renew(self) -> None:
        """Store the buffered tail and reset the size limit, so that a handler that runs for months can keep logging."""
        self.close()
        self._room_chars = HEAD_CHARS
        self._tail_chars = 0
        self._omitted = 0

    def close(self) -> None:
        """Store the buffered tail of the log, after a note of how many lines were omitted. Idempotent."""
        if self._tail:
            self._store(self._tail[0].unix_ms, f"[{self._omitted} lines omitted]")
        while self._tail:
            line = self._tail.popleft()
            self._store(line.unix_ms, line.text)
