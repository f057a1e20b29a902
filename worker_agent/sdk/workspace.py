"""The workspace as a handler sees it."""

from __future__ import annotations

import asyncio
import builtins
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from coordinator.common.runtime.shielding import shield
from worker_agent.common.sandbox.client import Child
from worker_agent.common.sandbox.client import SandboxEnded as SandboxEnded
from worker_agent.runtime.blocking import BlockingView, blocking
from worker_agent.runtime.replay.work import report_action
from worker_agent.runtime.unawaited import must_be_awaited
from worker_agent.runtime.workspace import beneath
from worker_agent.runtime.workspace.beneath import FileInfo
from worker_agent.runtime.workspace.programs import Programs
from worker_agent.runtime.workspace.threads import in_own_thread

OUTPUT_BYTES_MAX = 1 << 20
READ_BYTES_MAX = 16 << 20
KILL_WAIT_S = 5.0
"""How long `run` waits for a program that it has killed. A frozen one dies only when it is thawed."""

StrPath = str | os.PathLike[str]


@dataclass(frozen=True)
class RunResult:
    """How a program has ended. Its output is decoded as UTF-8, with U+FFFD for invalid bytes."""

    exit_status: int
    """Negative for a signal, such as -9 after a timeout or the memory limit. 127 if the program could not start."""
    stdout: str
    stderr: str
    is_timed_out: bool = False
    is_truncated: bool = False
    """Whether the middle of `stdout` or `stderr` was left out. The text says so in its place."""


@must_be_awaited("workspace")
class Workspace:
    """The user's directory, and the sandbox in which programs use it. Get one from `ctx.workspace()`.

    A path is relative to the workspace, or begins with `/workspace` as it does for programs. Links are followed as long
    as they stay inside; otherwise the file methods raise PermissionError. They also raise the usual kinds of OSError.
    """

    def __init__(self, programs: Programs) -> None:
        self._programs = programs

    async def run(
        self,
        command: Sequence[str],
        *,
        timeout_s: float | None = None,
        stdin: str | bytes = b"",
        env: Mapping[str, str] | None = None,
        cwd: StrPath = ".",
        output_bytes_max: int = OUTPUT_BYTES_MAX,
    ) -> RunResult:
        """Run a program in the sandbox, and wait until it exits. What it starts in the background goes on running.

        A failure of the program is no exception. A retry runs it again, unless this is called in a step.

        Args:
            command: The program and its arguments. For a shell command, pass `["bash", "-c", text]`.
            timeout_s: After this many seconds, kill it with its process group, and set `is_timed_out`.
            stdin: Its standard input.
            env: Variables to add. It inherits none from the handler.
            cwd: Its working directory.
            output_bytes_max: How much to keep of each stream: the first half and the last half.

        Raises:
            ConfigError: This machine cannot run a sandbox. The message says why.
            SandboxEnded: All programs were killed, as when they fill the disk.

        Examples:
            ```python
            async with ctx.workspace() as workspace:
                await workspace.write("report.py", "print(6 * 7)")
                result = await workspace.run(["python3", "report.py"], timeout_s=60)
            ```
        """
        report_action("workspace.run")
        data = _to_bytes(stdin)
        with self._programs.writers.changing():
            child = await self._programs.start(command, env or {}, os.fspath(cwd))
        outputs = [_Output(output_bytes_max), _Output(output_bytes_max)]
        child.stdin.write(data)
        child.stdin.close()
        reading = asyncio.gather(*map(_Output.read, outputs, (child.stdout, child.stderr), strict=False))
        status, is_timed_out = -9, False
        try:
            async with asyncio.timeout(timeout_s):
                status = await child.wait()
                await shield(reading)
        except TimeoutError:
            is_timed_out = True
            child.kill()
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.gather(child.wait(), reading), KILL_WAIT_S)
        except BaseException:
            child.kill()
            raise
        finally:
            reading.cancel()
            reading.add_done_callback(lambda each: each.cancelled() or each.exception())
        stdout, stderr = (each.text() for each in outputs)
        return RunResult(status, stdout, stderr, is_timed_out, any(each.omitted_bytes for each in outputs))

    async def spawn(
        self, command: Sequence[str], *, env: Mapping[str, str] | None = None, cwd: StrPath = "."
    ) -> Process:
        """Start a program in the sandbox, such as an MCP server. It runs until it exits or the block ends.

        The first 64 KiB of its standard error go to the task's log. The errors are those of `run`.

        Args:
            command: The program and its arguments.
            env: Variables to add. It inherits none from the handler.
            cwd: Its working directory.
        """
        report_action("workspace.spawn")
        self._programs.writers.is_opaque = True  # Any step may talk to it.
        child = await self._programs.start(command, env or {}, os.fspath(cwd))
        self._programs.log_errors(child, command[0])
        return Process(child)

    async def read(self, path: StrPath, *, bytes_max: int = READ_BYTES_MAX) -> bytes:
        """Return the content of a regular file.

        Args:
            path: The file.
            bytes_max: A larger file raises OSError, because a program could make one that fills the memory.
        """
        data: bytes = await self._call(beneath.read_file, path, bytes_max)
        return data

    async def write(self, path: StrPath, data: str | bytes, *, append: bool = False) -> None:
        """Create or replace a regular file, with the directories above it.

        Args:
            path: The file.
            data: Its content. Text is written as UTF-8.
            append: Add to the end instead.
        """
        with self._programs.writers.changing() as paths:
            paths.append(await self._call(beneath.write_file, path, _to_bytes(data), append))

    async def list(self, path: StrPath = ".") -> builtins.list[FileInfo]:
        """Return the entries of a directory, sorted by name.

        Args:
            path: The directory.
        """
        entries: builtins.list[FileInfo] = await self._call(beneath.list_directory, path)
        return entries

    async def delete(self, path: StrPath) -> None:
        """Remove a file, a link or an empty directory.

        Args:
            path: The entry. If it is a link, its target stays.
        """
        with self._programs.writers.changing() as paths:
            paths.append(await self._call(beneath.delete_entry, path))

    async def _call(self, function: Callable[..., Any], path: StrPath, *arguments: object) -> Any:
        self._programs.check_open()
        name = os.fspath(path) if beneath.IS_POSIX else os.fspath(path).replace("\\", "/")
        return await in_own_thread(function, self._programs.path, name, *arguments)


@must_be_awaited("process")
class Process:
    """A program that `Workspace.spawn` has started."""

    def __init__(self, child: Child) -> None:
        self._child = child

    async def write(self, data: str | bytes) -> None:
        """Write to its standard input, and wait while that is full. Raises ConnectionError if it is closed.

        Args:
            data: Text is written as UTF-8.
        """
        report_action("process.write")
        if self._child.stdin.is_closing():
            raise BrokenPipeError("the program's standard input is closed")
        self._child.stdin.write(_to_bytes(data))
        await self._child.stdin.drain()

    async def close_stdin(self) -> None:
        """End its standard input."""
        self._child.stdin.close()

    async def read(self, bytes_max: int = 1 << 16) -> bytes:
        """Wait for some of its standard output. Return b"" at the end.

        Args:
            bytes_max: The most to return.
        """
        return await self._child.stdout.read(max(1, bytes_max))

    async def readline(self) -> bytes:
        """Wait for a line of its standard output. Return b"" at the end. Raises ValueError beyond 16 MiB."""
        return await self._child.stdout.readline()

    async def wait(self) -> int:
        """Wait until it exits, and return its status. See `RunResult.exit_status`."""
        return await self._child.wait()

    async def kill(self) -> None:
        """Kill it with its process group, and wait until it has exited."""
        self._child.kill()
        await self._child.wait()


class BlockingWorkspace(BlockingView[Workspace]):
    """`Workspace` for plain handlers."""

    run = blocking(Workspace.run)
    read = blocking(Workspace.read)
    write = blocking(Workspace.write)
    list = blocking(Workspace.list)
    delete = blocking(Workspace.delete)

    def spawn(
        self, command: Sequence[str], *, env: Mapping[str, str] | None = None, cwd: StrPath = "."
    ) -> BlockingProcess:
        """See `Workspace.spawn`."""
        return BlockingProcess(self._wait(self._target.spawn(command, env=env, cwd=cwd)), self._loop)


class BlockingProcess(BlockingView[Process]):
    """`Process` for plain handlers."""

    write = blocking(Process.write)
    close_stdin = blocking(Process.close_stdin)
    read = blocking(Process.read)
    readline = blocking(Process.readline)
    wait = blocking(Process.wait)
    kill = blocking(Process.kill)


class _Output:
    """The beginning and the end of a stream."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._data = bytearray()
        self.omitted_bytes = 0

    async def read(self, stream: asyncio.StreamReader) -> None:
        while chunk := await stream.read(1 << 20):
            self._data += chunk
            if (excess := len(self._data) - self._bytes_max) > 0:
                del self._data[self._bytes_max // 2 : self._bytes_max // 2 + excess]
                self.omitted_bytes += excess

    def text(self) -> str:
        if self.omitted_bytes:
            self._data[self._bytes_max // 2 : self._bytes_max // 2] = b"\n[%d bytes omitted]\n" % self.omitted_bytes
        return self._data.decode(errors="replace")


def _to_bytes(data: str | bytes) -> bytes:
    return data.encode(errors="surrogateescape") if isinstance(data, str) else bytes(memoryview(data))
