"""Touches the program of a launch before it is started: on a mount that hangs, the start would never return.

A start holds up the agent's event loop until the program is executed (vfork, see child.py): 1 ms as a rule, and for
ever where the program lies on a server that is away. So a thread reads it first, as the system will, while the order
waits for the disk and until it is due: that costs the launch no time. Of a script it reads the interpreter too. Nobody
waits longer for the thread than REACH_S_MAX after that, and there is no second one for the same program while it hangs.
The folder of a job needs none of this: the run's own process enters it (exec_limited.py).
"""

from __future__ import annotations

import asyncio
import os
import threading
from contextlib import suppress

from coordinator.api.v1 import types_pb2
from worker_agent.cron.command import arguments_of

REACH_S_MAX = 5.0
"""After the due time. A disk that slept, or a mount that is made when it is used, takes a few seconds."""

HEAD_BYTES = 256
INTERPRETERS_MAX = 5
"""What Linux reads of a script, and how many of them may be each other's interpreters."""


class Program:
    """What a launch executes. Belongs to one event loop."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.touched = asyncio.Event()
        """Set also where there is no such program: its start will say so."""

    async def problem(self) -> str:
        """Why it may not be started; empty, and at once, when it was touched."""
        if not self.touched.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(REACH_S_MAX):
                    await self.touched.wait()
        return "" if self.touched.is_set() else f"it cannot reach its program {self._name!r}: the disk or mount hangs"


class Programs:
    """Belongs to one event loop."""

    def __init__(self) -> None:
        self._touching: dict[tuple[str, str | None], Program] = {}

    def touch(self, spec: types_pb2.CronJobSpec) -> Program:
        """Begins to read the program of a job, unless that goes on already."""
        key = name, path = arguments_of(spec)[0], spec.environment.get("PATH", os.environ.get("PATH"))
        if key in self._touching:
            return self._touching[key]
        program = self._touching[key] = Program(name)
        loop = asyncio.get_running_loop()

        def end() -> None:
            del self._touching[key]
            program.touched.set()

        def work() -> None:
            # ValueError: no file can have such a name.
            with suppress(OSError, ValueError):
                read_program(find(name, path))
            with suppress(RuntimeError):  # The loop is closed: the agent has ended.
                loop.call_soon_threadsafe(end)

        try:
            # Not one of a pool, whose threads the end of the agent would wait for.
            threading.Thread(target=work, name=f"touch {name}", daemon=True).start()
        except RuntimeError:  # No thread can be started, so no process either, which the start will say.
            end()
        return program


def read_program(path: str) -> None:
    """Reads what exec reads: the beginning of a file, and where that is a script, of its interpreter. Blocks."""
    for _ in range(INTERPRETERS_MAX):
        with open(path, "rb", buffering=0) as file:
            head = file.read(HEAD_BYTES)
        words = head[2:].partition(b"\n")[0].split()
        if not head.startswith(b"#!") or not words:
            return
        path = os.fsdecode(words[0])


def find(name: str, path: str | None) -> str:
    """The file that exec finds under a name with this PATH; empty when there is none. Blocks."""
    folders = [""] if os.path.dirname(name) else os.get_exec_path({} if path is None else {"PATH": path})
    files = (os.path.join(folder, name) for folder in folders)
    return next((file for file in files if os.path.isfile(file) and os.access(file, os.X_OK)), "")
