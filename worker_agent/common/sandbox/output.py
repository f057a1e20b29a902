"""Read a program's output in the handler process, at a limited rate."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress

LINE_BYTES_MAX = 16 << 20
PIPE_BYTES_MAX = 1 << 20
"""The most that a pipe can hold, so one read empties it."""
OUTPUT_BYTES_PER_S = 32 << 20
"""Maximum rate at which each pipe is read, because other users' tasks share the event loop."""


class OutputPipe(asyncio.ReadTransport):
    """Feeds a pipe to a stream. After `end` it discards the rest, so that a background process can go on writing."""

    def __init__(self, pipe: int, still_open: set[OutputPipe]) -> None:
        super().__init__()
        os.set_blocking(pipe, False)
        self._pipe = pipe
        self._loop = asyncio.get_running_loop()
        self._still_open = still_open
        self._is_full = False
        self._has_ended = False
        self._pause: asyncio.TimerHandle | None = None
        self.reader = asyncio.StreamReader(LINE_BYTES_MAX)
        self.reader.set_transport(self)
        still_open.add(self)
        self._update()

    def pause_reading(self) -> None:
        self._is_full = True
        self._update()

    def resume_reading(self) -> None:
        self._is_full = False
        self._update()

    def end(self) -> None:
        """Take what the pipe holds now, and end the stream."""
        if self in self._still_open:
            self._read()
        self._has_ended = True
        self.reader.feed_eof()
        self._update()

    def close(self) -> None:
        self._still_open.remove(self)
        self._loop.remove_reader(self._pipe)
        os.close(self._pipe)
        self.reader.feed_eof()

    def _read(self) -> None:
        with suppress(BlockingIOError):
            data = os.read(self._pipe, PIPE_BYTES_MAX)
            if not data:
                self.close()
                return
            if not self._has_ended:
                self.reader.feed_data(data)
            # The shortest pause also limits the cost of many small writes.
            pause_s = max(0.001, len(data) / OUTPUT_BYTES_PER_S)
            self._pause = self._loop.call_later(pause_s, self._resume)
            self._update()

    def _resume(self) -> None:
        self._pause = None
        self._update()

    def _update(self) -> None:
        if self not in self._still_open:
            return
        awaits_reader = self._is_full and not self._has_ended
        if self._pause or awaits_reader:
            self._loop.remove_reader(self._pipe)
        else:
            self._loop.add_reader(self._pipe, self._read)
