"""Follow the event loop of one handler process from outside, by its CPU times and by pings."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

import psutil

from worker_agent.tasks.load.loops import LoopUse, read_loop_times


class HandlerLoop:
    """Measures how busy a handler process's event loop is. `send_ping` makes a round trip through that loop."""

    def __init__(self, process_id: int, send_ping: Callable[[], asyncio.Future[None]]) -> None:
        """Start to measure. Raises psutil.Error if the process is gone."""
        self._process = psutil.Process(process_id)
        self._send_ping = send_ping
        self._ping: asyncio.Future[None] | None = None
        """The unanswered ping, if there is one."""
        self._pinged_s = 0.0
        self._answered_waits_s = 0.0
        self.use = LoopUse(read_loop_times(self._process), time.monotonic())

    def ping(self) -> asyncio.Future[None]:
        """Return the unanswered ping, or send a new one."""
        if self._ping is None:
            self._pinged_s = time.monotonic()
            self._ping = self._send_ping()
            self._ping.add_done_callback(self._on_answer)
        return self._ping

    def measure(self) -> None:
        """Update `use`. Raises psutil.Error once the process is gone."""
        times = read_loop_times(self._process, unanswered_s=self._answered_waits_s + self._waiting_s)
        self.use.observe(times, time.monotonic())

    @property
    def _waiting_s(self) -> float:
        return time.monotonic() - self._pinged_s if self._ping else 0.0

    def _on_answer(self, ping: asyncio.Future[None]) -> None:
        if not ping.cancelled():
            ping.exception()  # The process has ended, which its owner reports.
        self._answered_waits_s += self._waiting_s
        self._ping = None
