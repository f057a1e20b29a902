"""Supervise programs that cannot evade it. Linux only.

Invariant: every process is in a group that has a kill pipe (groups.py). A program starts in a session of its own, and
its seccomp filter holds each `setsid` and `setpgid` until the new group has a pipe too. Once the supervisor stops
answering or dies, no process can change its group.
"""

from __future__ import annotations

import os
import resource
import time
from collections.abc import Callable, Sequence

from worker_agent.process.restrictions import seccomp
from worker_agent.process.supervision import calls
from worker_agent.process.supervision.groups import Groups, open_kill_pipe
from worker_agent.process.supervision.listeners import Listeners, find_obstacle, send_listener
from worker_agent.process.supervision.supervisor import Supervisor
from worker_agent.process.supervision.usage import find_excess

USAGE_INTERVAL_S = 0.25
NICENESS = 10


class ConfinedSupervisor(Supervisor):
    """The supervisor in a confined handler process."""

    def __init__(
        self, directories: Sequence[str], bytes_max: int, memory_bytes_max: int, shared: Callable[[], Sequence[str]]
    ) -> None:
        """`shared` returns the other directories that the programs can change."""
        super().__init__(directories, bytes_max)
        self.variables = {}
        self._changeable = calls.Directories(directories, shared)
        self._groups = Groups()
        self._memory_bytes_max = memory_bytes_max
        self._usage_due_s = 0.0

    def enter(self) -> None:
        """Call this in the new process, just before the program. Raises OSError."""
        if self._is_stopping.is_set():  # The sender's number may belong to another file by now.
            raise PermissionError("the workspace has been closed")
        if os.getsid(0) != os.getpid():
            os.setpgid(0, os.getpgid(os.getppid()))  # The leader of a group cannot start a session.
            os.setsid()
        hard = resource.getrlimit(resource.RLIMIT_FSIZE)[1]
        file_bytes_max = self._bytes_max + 1 if hard == resource.RLIM_INFINITY else min(hard, self._bytes_max + 1)
        resource.setrlimit(resource.RLIMIT_FSIZE, (file_bytes_max, file_bytes_max))
        pipe = open_kill_pipe(os.getpid())
        send_listener(self._listeners.sender, str(os.getpid()), seccomp.supervise(in_workspace=True), *pipe)
        os.nice(NICENESS)  # Last, because the handler process waits until the program has started.

    def request_stop(self) -> None:
        """Refuse new programs, and begin to kill the others."""
        with self._lock:
            if self.is_used and not self._is_stopping.is_set():
                self._listeners.refuse_new()
            self._is_stopping.set()

    def _uses_too_much(self) -> bool:
        if time.monotonic() >= self._usage_due_s:
            if excess := find_excess(self._members(), self._memory_bytes_max):
                self.fail(excess)
            self._usage_due_s = time.monotonic() + USAGE_INTERVAL_S
        return bool(self.problem)

    def _open(self) -> None:
        if obstacle := find_obstacle():
            raise OSError(f"cannot confine a workspace's programs on this machine ({obstacle}); see worker.confine")
        self._listeners = Listeners(lambda group, ends: self._groups.adopt(int(group), (ends[0], ends[1])))

    def _close(self) -> None:
        self._groups.close()
        self._listeners.close()

    def _serve(self, duration_s: float) -> None:
        end_s = time.monotonic() + duration_s
        while not self._is_stopping.is_set() and (left_s := end_s - time.monotonic()) > 0:
            for listener in self._listeners.wait(left_s):
                calls.answer(listener, self._changeable, self._groups)

    def _kill(self) -> bool:
        self._listeners.wait(0)
        self._groups.kill()
        # A listener ends with its last process, but older kernels also count those that nobody has reaped.
        if not self._listeners.labels:
            return False
        has_members = bool(self._members())
        self._groups.kill()  # A call that was answered earlier may have moved a process between two groups.
        return has_members

    def _members(self) -> list[int]:
        return self._groups.members()
