"""Watch the programs of one workspace from a thread of the handler process, and stop them."""

from __future__ import annotations

import os
import secrets
import threading
import time
from collections.abc import Sequence
from contextlib import suppress

import psutil

from worker_agent.process.finder import is_alive, signal_all
from worker_agent.process.supervision.disk import DiskLimit

CHECK_INTERVAL_S = 0.05
STOP_S_MAX = 10.0
_MARK_VARIABLE = "WORKSPACE_RUN_ID"


class Supervisor:
    """Finds programs by a variable in their environment, which they can evade. `ConfinedSupervisor` does better."""

    def __init__(self, directories: Sequence[str], bytes_max: int) -> None:
        """Take the directories that the programs write in, and the limit on their total size."""
        self.variables = {_MARK_VARIABLE: secrets.token_hex(8)}
        """To add to each program's environment."""
        self.problem = ""
        """Why the programs were stopped, if they broke a limit."""
        self._directories = directories
        self._bytes_max = bytes_max
        self._is_stopping = threading.Event()
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._failure: Exception | None = None

    def prepare(self) -> None:
        """Call this before starting a program. Raises OSError."""
        with self._lock:
            if self._is_stopping.is_set():
                raise PermissionError(f"cannot start a program: {self.problem or 'its workspace has been closed'}")
            if self._thread is None:
                self._open()
                disk = DiskLimit(self._directories, self._bytes_max, self._members)
                self._thread = threading.Thread(target=self._run, args=(disk,), name="supervisor", daemon=True)
                self._thread.start()

    def enter(self) -> None:
        """Call this in the new process, just before the program. Raises OSError."""

    def request_stop(self) -> None:
        """Refuse new programs, and begin to kill the others."""
        with self._lock:
            self._is_stopping.set()

    def fail(self, problem: str) -> None:
        """Stop the programs because they broke a limit."""
        self.problem = self.problem or problem
        self.request_stop()

    @property
    def is_used(self) -> bool:
        """Whether a program has been started."""
        return self._thread is not None

    def join(self) -> None:
        """Block until the programs have exited after `request_stop`. Raises OSError if that is not certain."""
        if self._thread is not None:
            self._thread.join()
        if self._failure:
            raise self._failure

    def _run(self, disk: DiskLimit) -> None:
        try:
            try:
                while not self._is_stopping.is_set() and self._check(disk):
                    self._serve(CHECK_INTERVAL_S)
            finally:
                self.request_stop()
                self._kill_all()
            if not self.problem:
                self._check(disk, now=True)
        except Exception as error:
            self._failure = error

    def _check(self, disk: DiskLimit, *, now: bool = False) -> bool:
        try:
            # A program can make the listing slow, which must not suspend the other limits.
            if not self._uses_too_much() and disk.is_exceeded(self._uses_too_much, now=now):
                self.problem = (
                    f"the workspace and the temporary directory grew beyond {self._bytes_max} bytes;"
                    " write less, or raise workspace.bytes_max"
                )
        except OSError as error:
            self.problem = f"the size of the workspace and the temporary directory cannot be measured: {error.strerror}"
        return not self.problem

    def _kill_all(self) -> None:
        deadline_s = time.monotonic() + STOP_S_MAX
        try:
            while self._kill():
                if time.monotonic() > deadline_s:
                    raise TimeoutError(f"the workspace's programs are still running {STOP_S_MAX:g} s after SIGKILL")
                time.sleep(0.002)
        finally:
            self._close()

    def _uses_too_much(self) -> bool:
        """Check the limits other than that of the disk, and set `problem`."""
        return False

    def _open(self) -> None:
        pass

    def _close(self) -> None:
        pass

    def _serve(self, duration_s: float) -> None:
        self._is_stopping.wait(duration_s)

    def _kill(self) -> bool:
        """Kill the programs, and return whether some may not have exited yet."""
        signal_all(processes := self._find(), "kill")
        return bool(processes)

    def _members(self) -> list[int]:
        return [process.pid for process in self._find()]

    def _find(self) -> list[psutil.Process]:
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                if self.variables.items() <= process.environ().items() and process.pid != os.getpid():
                    found += [process, *process.children(recursive=True)]
        return list(filter(is_alive, found))
