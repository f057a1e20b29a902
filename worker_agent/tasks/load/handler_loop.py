"""Follow the event loop of one handler process from outside, by its CPU times and by pings."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

import psutil

from worker_agent.base.process import tree
from worker_agent.cluster.load.loops import LoopUse, read_loop_times
from worker_agent.common.protocol.commands import Pong


class HandlerLoop:
    """Measures how busy a handler process's event loop is.

    `send_ping` writes a ping to that loop at once. A ping's wait runs from then until the time in its answer. It thus
    leaves out this worker's own waits for a core, which would make a starved handler look blocked.
    """

    def __init__(self, process_id: int, send_ping: Callable[[], asyncio.Future[Pong]]) -> None:
        """Start to measure. Raises psutil.Error if the process is gone."""
        self._process = psutil.Process(process_id)
        self._send_ping = send_ping
        self._ping: asyncio.Future[Pong] | None = None
        """The unanswered ping, if there is one."""
        self._pinged_s = 0.0
        self._answered_waits_s = 0.0
        self.use = LoopUse(read_loop_times(self._process), time.monotonic())

    def ping(self) -> asyncio.Future[Pong]:
        """Return the unanswered ping, or send a new one."""
        if self._ping is None:
            self._ping = self._send_ping()
            self._pinged_s = time.monotonic()
            self._ping.add_done_callback(self._on_answer)
        return self._ping

    def measure(self, *, blocked_s: float) -> None:
        """Update `use`. Raises psutil.Error once the process is gone.

        Args:
            blocked_s: How long the loop is known to have been blocked since the last ping was sent.
        """
        unanswered_s = self._answered_waits_s
        if self._ping is not None and blocked_s:
            unanswered_s += blocked_s
            tree.note_children(self._process.pid, has_children=True)  # It may be waiting for a program.
        times = read_loop_times(self._process, unanswered_s=unanswered_s)
        self.use.observe(times, time.monotonic())

    def _on_answer(self, ping: asyncio.Future[Pong]) -> None:
        self._ping = None
        if ping.cancelled() or ping.exception():  # The process has ended, which its owner reports.
            return
        pong = ping.result()
        self._answered_waits_s += max(0.0, pong.answered_s - self._pinged_s)
        tree.note_children(self._process.pid, has_children=pong.has_children)
