"""Start and supervise the watchdog process (watchdog_main.py), and send it the active runs and the lease.

The agent never waits for the watchdog. Messages go into a pipe, where they remain readable if the agent is killed. A
restarted watchdog receives the full state again, so losing one is harmless unless the agent dies at the same time.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, cast

from coordinator.common.model import Monotonic
from coordinator.common.model.clock import NO_LEASE
from coordinator.common.runtime.processes import STDIN, start_process
from worker_agent.base.process import tree, watchdog_main

RESTART_S = 0.5
"""Delay before restarting the watchdog, which keeps a crash loop cheap."""
UNREAD_BYTES_MAX = 1 << 20
"""A watchdog with this much unread input (about 20,000 runs) is considered hung."""
SHUTDOWN_TIMEOUT_S = 5.0
"""How long to wait for the watchdog to exit at shutdown."""

_log = logging.getLogger(__name__)


class _Process(asyncio.SubprocessProtocol):
    """One watchdog process, and the pipe to it."""

    transport: asyncio.SubprocessTransport
    stdin: asyncio.WriteTransport

    def __init__(self) -> None:
        self.exited = asyncio.Event()

    @classmethod
    async def start(cls, grace_s: float) -> _Process:
        """Start the process. Raises OSError."""
        process = cls()
        process.transport = await start_process(process, _command(grace_s), **_options())
        process.stdin = cast(asyncio.WriteTransport, process.transport.get_pipe_transport(STDIN))
        return process

    def process_exited(self) -> None:
        self.exited.set()

    async def wait(self) -> int | None:
        """Wait for the exit, close the pipe, and return the exit status."""
        await self.exited.wait()
        self.transport.close()
        return self.transport.get_returncode()


class Watchdog:
    """Keeps a watchdog process running between `start` and `stop`. Use it only on the event loop."""

    def __init__(self, grace_s: float) -> None:
        """Create a watchdog that allows runs `grace_s` between SIGTERM and SIGKILL."""
        self._grace_s = grace_s
        self._runs: dict[str, str] = {}
        """The messages that register each run."""
        self._lease_until = NO_LEASE
        self._process: _Process | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def process_id(self) -> int | None:
        """The watchdog's pid, or None while it is not running."""
        return None if self._process is None else self._process.transport.get_pid()

    def start(self) -> None:
        """Start the watchdog, and restart it whenever it exits."""
        self._task = asyncio.create_task(self._supervise(), name="watchdog")

    def begin(self, run_id: str, directory: str = "") -> None:
        """Register a run. Call this before starting its process, or a crash could leave it unsupervised.

        `directory` is removed if the agent dies before the run ends.
        """
        files = f"files {run_id} {os.fsencode(directory).hex()}\n" if directory else ""
        if not self._runs:
            self._send_lease()
        self._runs[run_id] = f"begin {run_id}\n{files}"
        self._send(self._runs[run_id])

    def extend(self, run_id: str, until: Monotonic) -> None:
        """Let a registered run go on until this time, even if the lease ends earlier."""
        message = f"extend {run_id} {until!r}\n"
        self._runs[run_id] += message
        self._send(message)

    def end(self, run_id: str) -> None:
        """Unregister a run once all its processes have exited."""
        if run_id in self._runs:
            del self._runs[run_id]
            self._send(f"end {run_id}\n")

    def set_lease_end(self, until: Monotonic) -> None:
        """Record the new expiry time of the session lease. A watchdog without runs is not woken for it."""
        self._lease_until = until
        if self._runs:
            self._send_lease()

    async def stop(self) -> None:
        """Shut the watchdog down and wait for it to exit."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})
        process, self._process = self._process, None
        if process is None:
            return
        # Runs remain only after a launcher bug. Without "bye", the watchdog kills them.
        if not self._runs and not process.stdin.is_closing():
            process.stdin.write(b"bye\n")
        process.stdin.close()
        try:
            async with asyncio.timeout(SHUTDOWN_TIMEOUT_S):
                await process.wait()
        except TimeoutError:
            if not self._runs:
                process.transport.kill()
                await process.wait()

    async def _supervise(self) -> None:
        while True:
            try:
                self._process = await _Process.start(self._grace_s)
            except OSError as error:
                _log.error("cannot start the watchdog, so runs would survive a crash of this agent: %s", error)
            else:
                tree.add(self._process.transport.get_pid(), may_have_children=False)
                self._send_lease()
                self._send("".join(self._runs.values()))
                status = await self._process.wait()
                self._process = None
                _log.warning("watchdog exited with status %d; restarting it", status)
            await asyncio.sleep(RESTART_S)

    def _send_lease(self) -> None:
        self._send(f"lease {self._lease_until!r}\n")

    def _send(self, text: str) -> None:
        if self._process is None or self._process.stdin.is_closing():
            return
        self._process.stdin.write(text.encode("ascii"))
        if self._process.stdin.get_write_buffer_size() > UNREAD_BYTES_MAX:
            with contextlib.suppress(ProcessLookupError):
                self._process.transport.kill()


def _command(grace_s: float) -> list[str]:
    # With /proc the watchdog does not need psutil, so -S can skip site-packages.
    flags = ["-I", "-S"] if watchdog_main.HAS_PROC else ["-I"]
    return [sys.executable, *flags, str(Path(watchdog_main.__file__)), repr(grace_s)]


def _options() -> dict[str, Any]:
    return {
        "stdin": subprocess.PIPE,
        "stdout": subprocess.DEVNULL,
        "stderr": None,
        # A separate session shields it from signals for the agent's process group or terminal.
        "start_new_session": os.name == "posix",
        "creationflags": getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
    }
