"""Start a run's process, capture its output, wait for it, and stop it together with its descendants.

Descendants are identified by the run id in their environment (finder.py), or on Windows by a Job Object.

Where pidfds exist (Linux), `subprocess.Popen` starts the process and the event loop watches its pidfd. Popen uses
vfork, whose cost does not depend on the agent's memory size; uvloop forks, which took three times the CPU time per
launch. Other platforms use `start_process`, which needs a thread to wait for each exit.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import math
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import IO, Any, Protocol

import psutil

from coordinator.common.runtime.processes import start_process
from worker_agent.base.process import tree
from worker_agent.base.process.finder import RunFinder, signal_all, wait_for_exit
from worker_agent.base.process.restrictions import kernel
from worker_agent.base.process.watchdog_main import RUN_ID_VARIABLE

if sys.platform == "win32":
    from coordinator.common.runtime.windows import jobs

READ_BYTES_MAX = 65_536
"""The default capacity of a Linux pipe."""
_DRAIN_S = 1.0
"""How long to keep reading after the process exits. An orphaned child could hold the pipe open forever."""
_OUT_OF_RESOURCES = {errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE}


class OutOfResources(OSError):
    """The system is out of processes, memory or file descriptors. The run was not started."""


class Sink(Protocol):
    """Receives a run's output."""

    def feed(self, data: bytes) -> None:
        """Consume a non-empty chunk of output."""
        ...


class _Watcher(asyncio.SubprocessProtocol):
    """Tracks process exit and end of output separately.

    In some Python versions `Process.wait` also waits for the pipes, which a descendant can hold open forever.
    """

    def __init__(self, sink: Sink) -> None:
        self.exited = asyncio.Event()
        self.output_closed = asyncio.Event()
        self._sink = sink

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        self._sink.feed(data)

    def pipe_connection_lost(self, fd: int, exc: Exception | None) -> None:
        self.output_closed.set()

    def process_exited(self) -> None:
        self.exited.set()


class _Handle(Protocol):
    """The part of `asyncio.SubprocessTransport` that RunProcess uses."""

    def get_pid(self) -> int: ...
    def get_returncode(self) -> int | None: ...
    def get_pipe_transport(self, fd: int, /) -> Any: ...
    def close(self) -> None: ...


class Unreaped(Protocol):
    """A process whose pid stays reserved after its exit, until `reap`."""

    process_id: int
    output: IO[bytes]

    def has_exited(self) -> bool:
        """Return whether `reap` would not block. Raises ChildProcessError if something else has reaped it."""

    def reap(self) -> int:
        """Release the pid, and return the exit status."""


class _OwnChild:
    """An `Unreaped` that this process has started."""

    def __init__(self, popen: subprocess.Popen[bytes]) -> None:
        assert popen.stdout is not None
        self.process_id = popen.pid
        self.output = popen.stdout
        self._popen = popen

    def has_exited(self) -> bool:
        return os.waitid(os.P_PID, self.process_id, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None

    def reap(self) -> int:
        return self._popen.wait()


class _PidfdHandle:
    """A process whose pidfd and output pipe are watched by the event loop."""

    def __init__(self, process: Unreaped, watcher: _Watcher) -> None:
        self._process = process
        self._watcher = watcher
        self._pipe = process.output
        self._loop = asyncio.get_running_loop()
        self._status: int | None = None
        self._is_reading = False
        self._is_reaped = False
        """True if other code, such as psutil's `wait`, reaped the process. Its pid may then have been reused."""
        self._pidfd = kernel.open_pidfd(process.process_id)
        os.set_blocking(self._pipe.fileno(), False)
        self._loop.add_reader(self._pidfd, self._on_exit)
        self.resume_reading()

    def get_pid(self) -> int:
        return self._process.process_id

    def get_returncode(self) -> int | None:
        return self._status

    def get_pipe_transport(self, fd: int, /) -> _PidfdHandle:
        return self

    def pause_reading(self) -> None:
        """Stop reading output. The process blocks when the pipe fills."""
        if self._is_reading:
            self._loop.remove_reader(self._pipe.fileno())
            self._is_reading = False

    def resume_reading(self) -> None:
        """Resume reading output."""
        if not self._is_reading and not self._pipe.closed and not self._watcher.output_closed.is_set():
            self._loop.add_reader(self._pipe.fileno(), self._on_output)
            self._is_reading = True

    def close(self) -> None:
        """Close the output pipe."""
        self.pause_reading()
        self._pipe.close()

    def reap(self) -> None:
        """Kill the rest of the exited process's group, then reap the process.

        The order matters: until the process is reaped, its pid, which is also the group id, cannot be reused. One
        system call is therefore enough, and no process scan is needed.
        """
        if self._status is None:
            if not self._is_reaped:
                with contextlib.suppress(OSError):
                    os.killpg(self._process.process_id, signal.SIGKILL)
            self._status = self._process.reap()
            os.close(self._pidfd)

    def _on_exit(self) -> None:
        try:
            if not self._process.has_exited():
                return
        except ChildProcessError:
            self._is_reaped = True
        self._loop.remove_reader(self._pidfd)
        self._watcher.process_exited()

    def _on_output(self) -> None:
        try:
            data = os.read(self._pipe.fileno(), READ_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if data:
            self._watcher.pipe_data_received(1, data)
        else:
            self.pause_reading()
            self._watcher.pipe_connection_lost(1, None)


class RunProcess:
    """A started process. Its output is read continuously unless the sink applies backpressure."""

    if sys.platform == "win32":
        job: jobs.Job

    def __init__(self, handle: _Handle, watcher: _Watcher, run_id: str, finder: RunFinder) -> None:
        self._handle = handle
        self._watcher = watcher
        self._run_id = run_id
        self._finder = finder
        self._kill_at_s = math.inf
        """When to send SIGKILL, in event loop time."""
        self._grace: asyncio.Timeout | None = None
        """Set during the grace period of `stop`."""
        self._is_stopping = False
        self._stopped = asyncio.Event()
        tree.add(handle.get_pid(), may_have_children=True)

    @classmethod
    async def start(
        cls,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        run_id: str,
        sink: Sink,
        finder: RunFinder | None = None,
        *,
        directory: str | None = None,
        stdin: int = subprocess.DEVNULL,
    ) -> RunProcess:
        """Start a process in a new session. Raises OutOfResources, another OSError, or ValueError."""
        watcher, finder = _Watcher(sink), finder or RunFinder()
        options: dict[str, Any] = {
            "stdin": stdin,
            "stdout": subprocess.PIPE,
            "stderr": subprocess.STDOUT,
            "env": {**environment, RUN_ID_VARIABLE: run_id},
            "cwd": directory,
            "start_new_session": os.name == "posix",
            "creationflags": getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
        }
        if sys.platform == "win32":
            job = jobs.Job(run_id)
            options |= jobs.start_options(arguments[0], options["env"])
            handle = await start_process(watcher, arguments, **options)
            job.adopt(handle.get_pid())
            process = cls(handle, watcher, run_id, finder)
            process.job = job
            return process
        if not has_pidfds():
            handle = await start_process(watcher, arguments, **options)
            return cls(handle, watcher, run_id, finder)
        return cls(_start_watched(arguments, options, watcher), watcher, run_id, finder)

    @classmethod
    def adopt(cls, process: Unreaped, run_id: str, sink: Sink) -> RunProcess:
        """Watch a process that another one has started in a new session. Needs pidfds, and raises OSError."""
        watcher = _Watcher(sink)
        return cls(_PidfdHandle(process, watcher), watcher, run_id, RunFinder())

    @property
    def process_id(self) -> int:
        """The pid of the main process."""
        return self._handle.get_pid()

    @property
    def has_ended(self) -> bool:
        """Whether the main process has exited. Its descendants may still be running."""
        return self._watcher.exited.is_set()

    def set_reading(self, is_reading: bool) -> None:
        """Pause or resume reading output. After the process exits, its remaining output is always read."""
        pipe = self._handle.get_pipe_transport(1)
        if pipe is None or self._watcher.output_closed.is_set():
            return
        if is_reading or self._watcher.exited.is_set():
            pipe.resume_reading()
        else:
            pipe.pause_reading()

    async def wait(self) -> int:
        """Wait for exit, drain the output, kill the process group, and return the status (negative for a signal).

        Other processes in the group, such as a `tee`, can write until the pipe closes, for at most _DRAIN_S.
        `OrphanSweeper` handles processes that left the group.
        """
        await self._drain()
        if self._is_stopping:
            await self._stopped.wait()
        return await self._finish()

    async def stop(self, grace_s: float) -> int:
        """Send SIGTERM to the process tree and SIGKILL after `grace_s`. Return the exit status."""
        if sys.platform == "win32":  # There is no SIGTERM, and so no grace period.
            self.job.kill()
            return await self.wait()
        self._is_stopping = True
        self.shorten_grace(grace_s)
        members = await self._members()
        signal_all(members, "terminate")
        others = [member for member in members if member.pid != self._handle.get_pid()]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(self._kill_at_s) as self._grace:
                await self._watcher.exited.wait()
                for other in others:
                    await wait_for_exit(other)
        self._grace = None
        await self._kill_members()
        await self._drain()
        status = await self._finish()
        self._stopped.set()
        return status

    async def _kill_members(self) -> None:
        for _ in range(3):  # A process can fork between the scan and the kill.
            members = await self._members()
            if not members:
                break
            signal_all(members, "kill")
            await self._watcher.exited.wait()

    async def _drain(self) -> None:
        await self._watcher.exited.wait()
        self.set_reading(True)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_DRAIN_S):
                await self._watcher.output_closed.wait()

    async def _finish(self) -> int:
        if isinstance(self._handle, _PidfdHandle):
            self._handle.reap()
        elif not self._is_stopping and _has_group(self._handle.get_pid()):
            await self._kill_members()
        self._handle.close()
        status = self._handle.get_returncode()
        assert status is not None
        if sys.platform == "win32":
            self.job.kill()
            return jobs.signed_status(status)
        return status

    def shorten_grace(self, grace_s: float) -> None:
        """Limit the grace period of the current or any later `stop` to `grace_s` from now."""
        kill_at_s = asyncio.get_running_loop().time() + grace_s
        if kill_at_s < self._kill_at_s:
            self._kill_at_s = kill_at_s
            if self._grace is not None and not self._grace.expired():
                self._grace.reschedule(kill_at_s)

    async def _members(self) -> list[psutil.Process]:
        root_pid = None if self._watcher.exited.is_set() else self._handle.get_pid()
        return await self._finder.members(self._run_id, root_pid)


def describe_exit(status: int) -> str:
    """Describe an exit status, which is negative for a signal."""
    if status >= 0:
        return f"exit status {status}"
    if sys.platform == "win32":
        return f"exit status 0x{status + (1 << 32):08X}"
    try:
        return f"ended by {signal.Signals(-status).name}"
    except ValueError:
        return f"ended by signal {-status}"


def _start_watched(arguments: Sequence[str], options: Mapping[str, Any], watcher: _Watcher) -> _PidfdHandle:
    """Start a process and register it with the event loop. Blocks until exec, about 1 ms."""
    try:
        popen = subprocess.Popen(arguments, bufsize=0, **options)
    except OSError as error:
        if error.errno in _OUT_OF_RESOURCES:
            raise OutOfResources(*error.args) from error
        raise
    try:
        return _PidfdHandle(_OwnChild(popen), watcher)
    except OSError:  # No descriptor for the pidfd. The process did start, so this is not OutOfResources.
        popen.kill()
        popen.communicate()
        raise


def _has_group(process_id: int) -> bool:
    """Return whether a process group exists. Its id may have been reused, so True is only a hint."""
    if sys.platform == "win32":
        return False
    try:
        os.killpg(process_id, 0)
    except PermissionError:
        return True
    except OSError:
        return False
    return True


@functools.cache
def has_pidfds() -> bool:
    """Return whether this system supports pidfds."""
    if not psutil.LINUX:
        return False
    try:
        os.close(kernel.open_pidfd(os.getpid()))
    except OSError:  # An old kernel, or a sandbox that blocks the call.
        return False
    return True
