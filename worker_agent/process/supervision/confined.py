"""Supervise programs that cannot evade it. Linux only.

Invariant: every process is in a group that has a kill pipe (groups.py). A program starts in a session of its own, and
its seccomp filter holds each `setsid` and `setpgid` until the new group has a pipe too. Once the supervisor stops
answering or dies, no process can change its group.

The new process sets all this up by itself and sends the descriptors over, because uvloop keeps the interpreter's lock
until the program has started.
"""

from __future__ import annotations

import os
import resource
import select
import socket
import time
from collections.abc import Sequence
from contextlib import suppress

from worker_agent.process.restrictions import seccomp
from worker_agent.process.supervision import calls
from worker_agent.process.supervision.groups import Groups, close_held, held_descriptors, open_kill_pipe
from worker_agent.process.supervision.supervisor import Supervisor


class ConfinedSupervisor(Supervisor):
    """The supervisor in a confined handler process."""

    def __init__(self, directories: Sequence[str], bytes_max: int, shared: Sequence[str]) -> None:
        """`shared` has the other directories that the programs can change."""
        super().__init__(directories, bytes_max)
        self.variables = {}
        self._changeable = [*directories, *shared]
        self._groups = Groups()
        self._listeners: set[int] = set()
        self._poll = select.poll()

    def enter(self) -> None:
        """Call this in the new process, just before the program. Raises OSError."""
        if os.getsid(0) != os.getpid():
            os.setpgid(0, os.getpgid(os.getppid()))  # The leader of a group cannot start a session.
            os.setsid()
        hard = resource.getrlimit(resource.RLIMIT_FSIZE)[1]
        file_bytes_max = self._bytes_max + 1 if hard == resource.RLIM_INFINITY else min(hard, self._bytes_max + 1)
        resource.setrlimit(resource.RLIMIT_FSIZE, (file_bytes_max, file_bytes_max))
        descriptors = [*open_kill_pipe(os.getpid()), listener := seccomp.supervise()]
        socket.send_fds(self._sender, [str(os.getpid()).encode()], descriptors)
        self._sender.close()
        close_held(*descriptors[:2], listener)

    def request_stop(self) -> None:
        """Refuse new programs, and begin to kill the others."""
        with self._lock:
            if self.is_used and not self._is_stopping.is_set():
                self._receiver.shutdown(socket.SHUT_RD)  # This wakes the thread, and fails a program that is starting.
            self._is_stopping.set()

    def _open(self) -> None:
        if not seccomp.can_supervise():
            raise OSError(f"cannot confine a workspace's programs on {os.uname().machine}; see worker.confine")
        self._receiver, self._sender = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._receiver.setblocking(False)
        held_descriptors.add(self._receiver.fileno())
        self._poll.register(self._receiver, select.POLLIN)

    def _close(self) -> None:
        self._groups.close()
        close_held(*self._listeners, self._receiver.detach())
        self._sender.close()

    def _serve(self, duration_s: float) -> None:
        end_s = time.monotonic() + duration_s
        while not self._is_stopping.is_set() and (left_s := end_s - time.monotonic()) > 0:
            for listener in self._waiting(left_s):
                calls.answer(listener, self._groups, self._changeable)

    def _waiting(self, timeout_s: float) -> list[int]:
        """Adopt new programs, forget those that have ended, and return the listeners that have a call."""
        events = dict(self._poll.poll(timeout_s * 1000))
        if events.pop(self._receiver.fileno(), 0):
            self._adopt()
        for listener in [listener for listener, event in events.items() if event & select.POLLHUP]:
            self._poll.unregister(listener)
            self._listeners.remove(listener)
            close_held(listener)
        return [listener for listener, event in events.items() if event == select.POLLIN]

    def _adopt(self) -> None:
        with suppress(BlockingIOError):
            while (message := socket.recv_fds(self._receiver, 32, 3))[0]:
                held_descriptors.update(descriptors := message[1])
                if len(descriptors) < 3:  # This process has no descriptors left. Closing the pipe kills the program.
                    close_held(*descriptors)
                    continue
                for descriptor in descriptors:
                    os.set_inheritable(descriptor, False)
                self._groups.adopt(int(message[0]), (descriptors[0], descriptors[1]))
                self._listeners.add(descriptors[2])
                self._poll.register(descriptors[2], select.POLLIN)

    def _kill(self) -> bool:
        self._waiting(0)
        self._groups.kill()
        # A listener ends with its last process, but older kernels also count those that nobody has reaped.
        if not self._listeners:
            return False
        has_members = bool(self._members())
        self._groups.kill()  # A call that was answered earlier may have moved a process between two groups.
        return has_members

    def _members(self) -> list[int]:
        return self._groups.members()


def _close_in_fork() -> None:
    close_held(*held_descriptors)


os.register_at_fork(after_in_child=_close_in_fork)
