"""Kill process groups in one step, on request or when this process dies. Linux only.

A scan of /proc misses a process that keeps forking and exiting. A signal to its group does not, but a group's number
can be reused, and a process that was killed sends no signals. So the kernel sends this one: both ends of a pipe are set
up for signal-driven I/O, with the group as their owner and SIGKILL as the signal. Writing to the pipe, or closing
either end, kills the group. The pipe refers to the group itself and not to its number.
"""

from __future__ import annotations

import errno
import fcntl
import os
import signal
from contextlib import suppress

GROUPS_MAX = 64
"""Each costs two descriptors of a process that all users share."""

held_descriptors: set[int] = set()
"""A fork of this process must close them, or they would outlive it."""


def open_kill_pipe(group: int) -> tuple[int, int]:
    """Return the ends of a pipe that kills a group. The process of that number may create the group later."""
    ends = os.pipe2(os.O_CLOEXEC)
    held_descriptors.update(ends)
    try:
        for end in ends:
            fcntl.fcntl(end, fcntl.F_SETOWN, -group)
            fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
    except OSError:
        close_held(*ends)
        raise
    return ends


def close_held(*descriptors: int) -> None:
    """Close descriptors of `held_descriptors`."""
    for descriptor in descriptors:
        held_descriptors.discard(descriptor)
        os.close(descriptor)


os.register_at_fork(after_in_child=lambda: close_held(*held_descriptors))


def read_status(process_id: int) -> dict[str, str]:
    """Return the fields of a process or thread. Raises OSError."""
    with open(f"/proc/{process_id}/status", errors="replace", newline="\n") as file:
        return {name: value.strip() for name, _, value in (line.partition(":") for line in file)}


class Groups:
    """The process groups of some programs. No process may enter a new group before `allow` has returned."""

    def __init__(self) -> None:
        self._pipes: dict[int, tuple[int, int]] = {}

    def adopt(self, group: int, pipe: tuple[int, int]) -> None:
        """Take over a pipe from `open_kill_pipe`."""
        for each in [each for each in self._pipes if not _exists(each)]:
            close_held(*self._pipes.pop(each))
        close_held(*self._pipes.pop(group, ()))  # Its number has been reused, so that group is empty.
        self._pipes[group] = pipe

    def allow(self, group: int) -> None:
        """Prepare for the process of this number to create its group. Raises OSError."""
        if group in self._pipes:  # Closing the pipe could kill it. Its number may also have been reused.
            for end in self._pipes[group]:
                fcntl.fcntl(end, fcntl.F_SETOWN, -group)
        elif sum(map(_exists, self._pipes)) >= GROUPS_MAX:
            raise OSError(errno.EAGAIN, "too many process groups")
        else:
            self.adopt(group, open_kill_pipe(group))

    def kill(self) -> None:
        """Send SIGKILL to every member."""
        for _, write_end in self._pipes.values():
            with suppress(BlockingIOError):
                os.write(write_end, b"x")

    def members(self) -> list[int]:
        """Return the processes that have not exited. Blocks while it reads /proc."""
        found = []
        for name in filter(str.isdecimal, os.listdir("/proc") if any(map(_exists, self._pipes)) else ()):
            with suppress(OSError):
                if os.getpgid(int(name)) in self._pipes:
                    status = read_status(int(name))
                    if status["State"][0] not in "ZX" or int(status["Threads"]) > 1:
                        found.append(int(name))
        return found

    def close(self) -> None:
        """Kill every member, and release the pipes."""
        while self._pipes:
            close_held(*self._pipes.popitem()[1])


def _exists(number: int) -> bool:
    """Return whether a process or a group has this number."""
    for target in (number, -number):
        with suppress(ProcessLookupError, PermissionError):
            os.kill(target, 0)
            return True
    return False
