"""Sequence numbers, which order tasks, places in line, outbox messages and threads. No I/O."""

from __future__ import annotations

PER_MS = 1000
"""Sequence numbers per millisecond.

A sequence number is at least its Unix time in microseconds, so the numbers of different owners sort by time.
"""


class Sequences:
    """Gives out increasing numbers."""

    def __init__(self, now_ms: int) -> None:
        self._last = PER_MS * now_ms

    def next(self, at_ms: int = 0) -> int:
        """Return a number that exceeds all earlier ones, and does not precede the time `at_ms`."""
        self._last = max(self._last + 1, PER_MS * at_ms)
        return self._last

    def note(self, stored: int) -> None:
        """Make later numbers exceed a stored one. The previous owner's clock may have been ahead."""
        self._last = max(self._last, stored)
