"""Start the tracer (tracer.py), and talk to it from the handler process and from a new program."""

from __future__ import annotations

import errno
import marshal
import os
import select
import signal
import socket
import sys
import threading
from contextlib import suppress

from worker_agent.process.restrictions import kernel, seccomp
from worker_agent.process.supervision.groups import close_held, held_descriptors
from worker_agent.process.tracing.use import Report

_SCRIPT = "import sys; sys.path.append(sys.argv[1]); from worker_agent.process.tracing.tracer import main; main()"
_REPORT_BYTES_MAX = 1 << 18


def submit_to_tracer(sender: int) -> None:
    """Have this marked process and its descendants traced. Closes `TracerClient.sender`, and raises OSError."""
    own, other = socket.socketpair()
    with own, socket.socket(fileno=sender) as tracer:
        own.setblocking(True)
        kernel.allow_tracers(True)
        with other:
            socket.send_fds(tracer, [b"?"], [other.fileno()])
        answer = own.recv(1)
    kernel.allow_tracers(False)
    if not answer:
        raise OSError(errno.EPIPE, "the tracer did not answer", "ptrace")
    if answer == b"y":  # Otherwise the machine does not allow it, and the tracer has logged that.
        seccomp.trace()


class TracerClient:
    """The handler process's side. Attempts are named by their marks. Thread-safe."""

    def __init__(self) -> None:
        """Call this before children are confined. A tracer that Landlock confines again could not reach the others."""
        self.sender: int | None = None
        """For `submit_to_tracer`."""
        self._spawn = os.posix_spawn
        self._control = self._process_id = -1
        self._lock = threading.Lock()
        self._start_lock = threading.Lock()

    def start(self) -> int:
        """Start the tracer, unless it runs, and return its process id. Raises OSError."""
        with self._start_lock:
            with suppress(ChildProcessError):
                if self.sender and not os.waitpid(self._process_id, os.WNOHANG)[0]:
                    return self._process_id
            pairs = [socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET) for _ in range(2)]
            for pair in pairs:
                for end in pair:
                    end.setblocking(True)  # Whatever default timeout the app has set.
            held_descriptors.update(ends := [pair[1].detach() for pair in pairs])
            try:
                self._process_id = self._spawn(
                    sys.executable,
                    [sys.executable, "-I", "-S", "-B", "-c", _SCRIPT, __file__.rsplit(os.sep, 4)[0]],
                    os.environ,
                    file_actions=[(os.POSIX_SPAWN_DUP2, end, number) for number, end in enumerate(ends)],
                    setsigmask=(signal.SIGINT, signal.SIGTERM),  # It must last as long as this process.
                )
            finally:
                close_held(*ends)
            with self._lock:
                old = [self._control, self.sender] if self.sender else []
                self._control, self.sender = (pair[0].detach() for pair in pairs)
                held_descriptors.add(self._control)
                close_held(*old)
            return self._process_id

    def has_died(self, process_id: int) -> bool:
        """Return whether a tracer has ended. The kernel closes its socket before it kills the programs."""
        (poll := select.poll()).register(self._control, select.POLLHUP)
        return bool(poll.poll(0)) or process_id != self._process_id

    def take(self) -> dict[int, Report]:
        """Return the use since the last call, for each attempt that has been active lately. Blocks."""
        with self._lock, suppress(ConnectionError, EOFError):  # Its programs have died with it.
            if self.sender:
                os.write(self._control, marshal.dumps(None))
                return dict(marshal.loads(os.read(self._control, _REPORT_BYTES_MAX)))
        return {}

    def pause(self, marks: list[int]) -> None:
        """Stop the programs of these attempts, and continue all others."""
        with self._lock, suppress(ConnectionError):
            if self.sender:
                os.write(self._control, marshal.dumps(marks))
