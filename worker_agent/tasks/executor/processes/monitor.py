"""Watch one handler process for leaked memory and a blocked event loop.

Invariant: a process is killed only if it cannot end its attempts by itself. Otherwise it is retired, which lets them
finish.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Callable

import psutil

from worker_agent.common.protocol.commands import Pong

MONITOR_INTERVAL_S = 0.5
UNRESPONSIVE_S = 1.0
BLOCKED_S_MIN = 2.0
"""How long an event loop must be blocked before that is reported and the process is asked for the cause.

After the shorter UNRESPONSIVE_S, the process gets no new attempts. See blocking.py.
"""
BLOCKED_S_MAX = 10.0
"""A process is replaced after its event loop has been blocked for this long. Time spent waiting for a CPU or the disk
does not count, because on a busy machine a new process would be no faster."""
BLOCKED_S_PER_THREAD = 0.1
"""The limit for a process with over 100 threads, such as those of plain handlers, is this much for each.

A thread that computes keeps the GIL for 5 ms at a time, and a busy loop may need it 20 times to answer a ping.
"""
STOPPED_S_MAX = 2.0
"""A process is killed after a signal has stopped it for this long."""
RETIRE_MEMORY_SHARE = 0.75
"""Retire a process once it has used this share of the room between its initial size and the limit."""


def ask_for_loop_holder(process_id: int) -> None:
    """Send SIGWINCH to make a handler process report which attempt is blocking its event loop.

    handler/loop_holder.py answers. The signal is harmless by default, and has no other use without a terminal.
    """
    if sys.platform != "win32":
        with contextlib.suppress(OSError):
            os.kill(process_id, signal.SIGWINCH)


class ProcessMonitor:
    """Measures a handler process's memory and responsiveness, and retires or kills it if necessary.

    Call `check` every MONITOR_INTERVAL_S while the process has work. All methods raise psutil.Error once it is gone.

    `ping` makes a round trip through its event loop. `retire` and `kill` take the reason.
    """

    def __init__(
        self,
        process_id: int,
        *,
        bytes_max: int,
        ping: Callable[[], asyncio.Future[Pong]],
        retire: Callable[[str], None],
        kill: Callable[[str], None],
    ) -> None:
        self.blocked_s = 0.0
        """How long the last ping has been unanswered, excluding time spent waiting for a CPU or the disk."""
        self._thread_count = 0
        self.used_bytes = 0
        self._process = psutil.Process(process_id)
        self._bytes_max = bytes_max
        self._send_ping = ping
        self._retire = retire
        self._kill = kill
        self._initial_bytes = 0
        self._ping: asyncio.Future[Pong] | None = None
        self._cpu_s = self._read_cpu_s()
        """The process's CPU time at the last check."""

    def check(self) -> None:
        """Measure the process, and retire or kill it if necessary."""
        used_bytes = self._process.memory_info().rss
        self.used_bytes = used_bytes
        computed_s = self._measure_cpu()
        self._initial_bytes = self._initial_bytes or used_bytes
        room_bytes = self._bytes_max - self._initial_bytes
        if used_bytes > self._bytes_max:
            self._kill(
                f"it used {used_bytes} bytes of memory, over worker.handler_memory_bytes_max = {self._bytes_max}"
            )
            return
        if used_bytes - self._initial_bytes > RETIRE_MEMORY_SHARE * room_bytes:
            self._retire(f"it uses {used_bytes} bytes, close to worker.handler_memory_bytes_max")
        if self._ping is None or self._ping.done():
            self._ping = self._send_ping()
            self.blocked_s = 0.0
        else:
            self._on_unanswered_ping(computed_s)

    def blocked_s_max(self, attempt_count: int) -> float:
        """Return the `blocked_s` at which the process should be replaced."""
        # Threads stay after their attempts have ended, and then take no turns at the GIL.
        busy_threads = min(self._thread_count, attempt_count)
        return max(BLOCKED_S_MAX, BLOCKED_S_PER_THREAD * busy_threads)

    def _measure_cpu(self) -> float:
        """Return the CPU time since the last check."""
        cpu_s = self._read_cpu_s()
        computed_s = cpu_s - self._cpu_s
        self._cpu_s = cpu_s
        return computed_s

    def _on_unanswered_ping(self, computed_s: float) -> None:
        self._thread_count = self._process.num_threads()
        status = self._process.status()
        # Windows reports every live process as running, so there the status says nothing.
        is_runnable = os.name == "posix" and status in (psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP)
        if is_runnable:  # It may have waited for the machine, so count only what it has computed.
            self.blocked_s += min(computed_s, MONITOR_INTERVAL_S)
        else:
            self.blocked_s += MONITOR_INTERVAL_S
        if status == psutil.STATUS_STOPPED and self.blocked_s >= STOPPED_S_MAX:
            self._kill(f"it has been stopped by a signal for {self.blocked_s:g} s")

    def _read_cpu_s(self) -> float:
        times = self._process.cpu_times()
        return times.user + times.system
