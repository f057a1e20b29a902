"""Check that a run's program is readable before starting it, because exec never returns on a hung mount.

Starting a process blocks the event loop until exec completes (vfork, see child.py), normally for about 1 ms. A thread
therefore reads the program first, and its interpreter if it is a script. This overlaps with writing the log and the
wait for the due time, so it adds no latency. A launch then waits at most CHECK_TIMEOUT_S longer. At most one thread
checks each program at a time.

The working directory and secret files need no check: the child process accesses them (exec_limited.py).
"""

from __future__ import annotations

import asyncio
import os
import threading
from contextlib import suppress

from coordinator.api.v1 import types_pb2
from worker_agent.cluster.cron.command import build_arguments

CHECK_TIMEOUT_S = 5.0
"""Counted from when the process would be created. Spinning up a disk or automounting can take a few seconds."""

HEAD_BYTES = 256
INTERPRETERS_MAX = 5
"""Linux's limits on the length of a shebang line and on nested interpreters."""


class ProgramCheck:
    """The check of one program. Use it only on the event loop."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.done = asyncio.Event()
        """Also set if the program is missing; starting it reports that error."""

    async def wait(self) -> str:
        """Wait for the check. Return an error message if it times out, otherwise ""."""
        if not self.done.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_TIMEOUT_S):
                    await self.done.wait()
        return "" if self.done.is_set() else f"timed out reading program {self._name!r}: check the disk or mount"


class ProgramChecker:
    """Runs and deduplicates program checks. Use it only on the event loop."""

    def __init__(self) -> None:
        self._pending: dict[tuple[str, str | None], ProgramCheck] = {}

    def check(self, spec: types_pb2.CronJobSpec) -> ProgramCheck:
        """Start checking a job's program, or return the check already in progress."""
        key = name, path = build_arguments(spec)[0], spec.environment.get("PATH", os.environ.get("PATH"))
        if key in self._pending:
            return self._pending[key]
        program = self._pending[key] = ProgramCheck(name)
        loop = asyncio.get_running_loop()

        def end() -> None:
            del self._pending[key]
            program.done.set()

        def work() -> None:
            # ValueError: the path contains a NUL byte.
            with suppress(OSError, ValueError):
                read_program(find(name, path))
            with suppress(RuntimeError):  # The agent has stopped and closed the loop.
                loop.call_soon_threadsafe(end)

        try:
            # A hung pool thread would block the agent's exit; a daemon thread does not.
            threading.Thread(target=work, name=f"check {name}", daemon=True).start()
        except RuntimeError:  # Out of threads. Starting the process will fail too, and report it.
            end()
        return program


def read_program(path: str) -> None:
    """Read what exec reads: the start of the file and, for a script, of its interpreters. Blocks."""
    for _ in range(INTERPRETERS_MAX):
        with open(path, "rb", buffering=0) as file:
            head = file.read(HEAD_BYTES)
        shebang = head[2:].partition(b"\n")[0].split()
        if not head.startswith(b"#!") or not shebang:
            return
        path = os.fsdecode(shebang[0])


def find(name: str, path: str | None) -> str:
    """Resolve `name` against `path` as exec does. Return "" if nothing matches. Blocks."""
    directories = [""] if os.path.dirname(name) else os.get_exec_path({} if path is None else {"PATH": path})
    files = (os.path.join(directory, name) for directory in directories)
    return next((file for file in files if os.path.isfile(file) and os.access(file, os.X_OK)), "")
