"""Collect the descriptors on which programs' system calls wait for an answer. Linux only.

A new process installs its own filter and sends the descriptor over. It cannot wait for a reply, because uvloop keeps
the interpreter's lock until the program has started.
"""

from __future__ import annotations

import array
import functools
import os
import select
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from worker_agent.process.restrictions import kernel, seccomp
from worker_agent.process.supervision.groups import close_held, held_descriptors

_LABEL_BYTES_MAX = 4096


@functools.cache
def find_obstacle() -> str:
    """Return why programs cannot be supervised here, or "". Some containers use the one listener that Linux allows."""

    def attempt() -> None:
        kernel.forbid_new_privileges()
        os.close(seccomp.supervise(in_workspace=False))

    with ThreadPoolExecutor(1) as thread:  # Both changes end with the thread.
        return str(thread.submit(attempt).exception() or "")


def send_listener(sender: int, label: str, *descriptors: int) -> None:
    """Send a listener, and then any other descriptors, to `Listeners.sender`. Closes them all, and raises OSError."""
    with socket.socket(fileno=sender) as connection:
        socket.send_fds(connection, [os.fsencode(label)], descriptors)
    close_held(*descriptors)


class Listeners:
    """The listeners of running programs. Only `refuse_new` may be called from a second thread."""

    def __init__(self, adopt: Callable[[str, list[int]], None] = lambda *_: None) -> None:
        """`adopt` gets each program's label, and takes over up to two descriptors that came with its listener."""
        self.labels: dict[int, str] = {}
        """By listener."""
        self._adopt = adopt
        self._receiver, sender = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.sender = sender.detach()
        self._receiver.setblocking(False)
        held_descriptors.add(self._receiver.fileno())
        self._poll = select.poll()
        self._poll.register(self._receiver, select.POLLIN)

    def wait(self, timeout_s: float | None) -> list[int]:
        """Adopt new programs, forget those that have ended, and return the listeners that have a call."""
        events = dict(self._poll.poll(None if timeout_s is None else timeout_s * 1000))
        if events.pop(self._receiver.fileno(), 0):
            with suppress(BlockingIOError):
                while self._receive():
                    pass
        for listener in [listener for listener, event in events.items() if event & select.POLLHUP]:
            self._poll.unregister(listener)
            del self.labels[listener]
            close_held(listener)
        return [listener for listener, event in events.items() if event == select.POLLIN]

    def refuse_new(self) -> None:
        """Make `send_listener` fail and `wait` return at once."""
        self._receiver.shutdown(socket.SHUT_RD)

    def close(self) -> None:
        """Make the programs' further calls fail."""
        close_held(*self.labels, self._receiver.detach(), self.sender)

    def _receive(self) -> bool:
        # `socket.recv_fds` ignores the flag, without which another user's program could inherit the descriptors.
        label, parts, flags, _ = self._receiver.recvmsg(_LABEL_BYTES_MAX, socket.CMSG_LEN(12), socket.MSG_CMSG_CLOEXEC)
        held_descriptors.update(descriptors := [each for *_, data in parts for each in array.array("i", data)])
        if flags & socket.MSG_CTRUNC:  # This process has no descriptors left.
            close_held(*descriptors)
        elif descriptors:
            self.labels[descriptors[0]] = os.fsdecode(label)
            self._poll.register(descriptors[0], select.POLLIN)
            self._adopt(os.fsdecode(label), descriptors[1:])
        return bool(label)
