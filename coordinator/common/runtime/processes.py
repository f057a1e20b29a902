"""Start a process from a daemon's event loop.

The rule: a daemon starts processes only with `subprocess.Popen`, and without `preexec_fn`. It never calls `os.fork`, or
the subprocess functions of its event loop.

uvloop forks, and then runs Python code and the libraries' fork handlers in the child. A lock that another thread held
at that moment, such as one of gRPC's, is never released there, so the child can hang before its exec while the event
loop waits for it. Forking also copies the daemon's page tables. Popen runs only async-signal-safe C code before its
exec, and on Linux it uses vfork. It blocks the event loop until then, for about 1 ms.

Code in a thread may use `subprocess` directly. The functions here are for coroutines. pyproject.toml bans the unsafe
functions, except for the method `loop.subprocess_exec`, which ruff cannot recognize.
"""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import IO, Any

import psutil

STDIN = 0
STDOUT = 1


async def run_process(
    arguments: Sequence[str], *, input_data: bytes, stdout: int | None, stderr: int | None
) -> subprocess.CompletedProcess[bytes]:
    """Run a process to its end, like `subprocess.run`. If the caller is cancelled, kill it.

    Its exit is then not awaited, because a process that is stuck on a dead mount has none.

    Raises:
        OSError: It cannot be started.
    """
    process = subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=stdout, stderr=stderr)  # noqa: ASYNC220
    try:
        output, errors = await _wait_in_thread(process, partial(process.communicate, input_data))
    finally:
        process.kill()
    return subprocess.CompletedProcess(arguments, process.returncode, output, errors)


async def start_process(
    protocol: asyncio.SubprocessProtocol,
    arguments: Sequence[str],
    *,
    stdin: int,
    stdout: int,
    stderr: int | None,
    **options: Any,
) -> asyncio.SubprocessTransport:
    """Start a process whose input or output is streamed, like `loop.subprocess_exec`.

    Args:
        protocol: Gets the standard output, its end, and the exit of the process.
        stderr: It cannot be a pipe of its own.
        options: Further arguments of `subprocess.Popen`.

    Raises:
        OSError: It cannot be started.
    """
    assert stderr != subprocess.PIPE
    options |= {"stdin": stdin, "stdout": stdout, "stderr": stderr}
    if sys.platform == "win32":
        # Windows has no fork, and its event loop can watch only the pipes that it has created.
        transport, _ = await asyncio.get_running_loop().subprocess_exec(lambda: protocol, *arguments, **options)
        return transport

    process = subprocess.Popen(arguments, bufsize=0, **options)  # noqa: ASYNC220
    transport = _PopenTransport(process, protocol)
    try:
        await transport.connect_pipes()
    except BaseException:
        transport.close()
        await transport.exited
        raise
    return transport


def give_to_loop(pipe: IO[bytes]) -> IO[bytes]:
    """Close a pipe's file, and return another for the same pipe to pass to `connect_read_pipe` or `connect_write_pipe`.

    uvloop closes the descriptor, and then the file too. By then, another thread may have reused the number.
    """
    is_uvloop = not isinstance(asyncio.get_running_loop(), asyncio.BaseEventLoop)
    with pipe:
        return open(os.dup(pipe.fileno()), pipe.mode, buffering=0, closefd=not is_uvloop)


def _wait_in_thread[T](process: subprocess.Popen[bytes], wait: Callable[[], T]) -> asyncio.Future[T]:
    """Call `wait` in a new thread. A hung process must not occupy a shared pool, or delay the daemon's exit.

    Raises:
        OSError: There is no room for a thread. The process was killed.
    """
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()  # A thread cannot be cancelled.

    def run() -> None:
        try:
            outcome.set_result(wait())
        except Exception as error:
            outcome.set_exception(error)

    try:
        threading.Thread(target=run, name="child process", daemon=True).start()
    except RuntimeError as error:
        with process:
            process.kill()
        raise OSError(errno.EAGAIN, str(error)) from None
    return asyncio.wrap_future(outcome)


class _PopenTransport(asyncio.SubprocessTransport):
    """A process that Popen has started. The event loop watches its pipes, and a thread waits for its exit."""

    def __init__(self, process: subprocess.Popen[bytes], protocol: asyncio.SubprocessProtocol) -> None:
        super().__init__()
        self._process = process
        self._protocol = protocol
        self._pipes: dict[int, asyncio.BaseTransport] = {}
        self.exited = _wait_in_thread(process, process.wait)
        self.exited.add_done_callback(lambda _: protocol.process_exited())

    async def connect_pipes(self) -> None:
        """Register the pipes with the event loop."""
        loop = asyncio.get_running_loop()
        if self._process.stdin:
            self._pipes[STDIN], _ = await loop.connect_write_pipe(asyncio.Protocol, give_to_loop(self._process.stdin))
        if self._process.stdout:
            reader = _OutputReader(self._protocol)
            self._pipes[STDOUT], _ = await loop.connect_read_pipe(lambda: reader, give_to_loop(self._process.stdout))

    def get_pid(self) -> int:
        return self._process.pid

    def get_returncode(self) -> int | None:
        return self._process.returncode

    def get_pipe_transport(self, fd: int) -> asyncio.BaseTransport | None:
        return self._pipes.get(fd)

    def kill(self) -> None:
        self._process.kill()

    def close(self) -> None:
        """Close the pipes, and kill the process if it still runs, as asyncio's transport does."""
        for pipe in self._pipes.values():
            pipe.close()
        self.kill()


class _OutputReader(asyncio.Protocol):
    """Passes a process's standard output on to its `SubprocessProtocol`."""

    def __init__(self, protocol: asyncio.SubprocessProtocol) -> None:
        self._protocol = protocol

    def data_received(self, data: bytes) -> None:
        self._protocol.pipe_data_received(STDOUT, data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._protocol.pipe_connection_lost(STDOUT, exc)


def is_alive(process: psutil.Process) -> bool:
    """Return whether a process is running. Zombies are not: many containers never reap orphans."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False
