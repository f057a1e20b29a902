"""Decide how often the streams of one handler process send their output.

An update costs about as much as ten tokens on its way to the reader, whatever it carries. So a process with many
streams sends each of them less often, and more at once. Its cost then grows with the tokens, and not with the updates.
"""

from __future__ import annotations

import asyncio
import math
from weakref import WeakKeyDictionary

UNPACED_STREAMS_MAX = 8
"""A process with no more streams than this sends every value at once."""
UPDATES_PER_S = 250
"""What all streams of a busy process send together. With 25 streams, each sends every 0.1 s."""
INTERVAL_S_MAX = 0.5
WINDOW_S = 1.0
"""A stream counts until the end of the window after its last value. It is longer than any interval."""


class StreamPace:
    """Counts the streams of one event loop. Pure."""

    def __init__(self) -> None:
        self._streams: set[int] = set()
        """Those of the current window."""
        self._previous_count = 0
        self._window_end_s = -math.inf

    def count(self, stream_id: int, now_s: float) -> None:
        """Count a stream that has a value to send."""
        if now_s >= self._window_end_s:
            self._start_window(now_s)
        self._streams.add(stream_id)

    def interval_s(self, now_s: float) -> float:
        """Return how long a stream should leave between two updates, or 0 if the process is not busy."""
        if now_s >= self._window_end_s:
            self._start_window(now_s)
        streams = max(len(self._streams), self._previous_count)
        if streams <= UNPACED_STREAMS_MAX:
            return 0.0
        return min(streams / UPDATES_PER_S, INTERVAL_S_MAX)

    def _start_window(self, now_s: float) -> None:
        is_recent = now_s < self._window_end_s + WINDOW_S
        self._previous_count = len(self._streams) if is_recent else 0
        self._streams = set()
        self._window_end_s = now_s + WINDOW_S


_paces: WeakKeyDictionary[asyncio.AbstractEventLoop, StreamPace] = WeakKeyDictionary()


def stream_pace() -> StreamPace:
    """Return the pace of the running event loop."""
    loop = asyncio.get_running_loop()
    if loop not in _paces:
        _paces[loop] = StreamPace()
    return _paces[loop]
