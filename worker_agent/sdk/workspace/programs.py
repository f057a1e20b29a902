"""Start an attempt's programs in its open workspace, and stop them before the workspace is read.

This module adapts each way in which Python starts a program. `process/confinement/` decides which files the program
can reach, and `process/supervision/` watches it.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from worker_agent.process.confinement.memory import CONFINED_VARIABLE
from worker_agent.process.confinement.private import shared_paths
from worker_agent.process.environment import for_workspace
from worker_agent.process.supervision.supervisor import Supervisor
from worker_agent.sdk.errors import PermanentError
from worker_agent.sdk.temporary import PrivateFiles, calling_files, current_files
from worker_agent.sdk.workspace.threads import in_own_thread

if sys.platform != "win32":
    from worker_agent.process.supervision.output import OutputLimit

_log = logging.getLogger(__name__)


@asynccontextmanager
async def confined_programs(path: Path, disk_bytes_max: int, memory_bytes_max: int) -> AsyncIterator[None]:
    """Confine the programs that the current attempt starts to `path`. They have all exited when the block ends.

    Raises:
        PermanentError: The programs exceeded a limit. That of the disk covers `path` and the temporary directory.
        ChildProcessError: Their tracer has died.
    """
    files = current_files.get()
    assert files is not None
    programs = _Programs(str(path), files, disk_bytes_max, memory_bytes_max)
    adapt_starters()
    files.enter_workspace(programs)
    interruption: BaseException | None = None
    try:
        yield
    except (asyncio.CancelledError, TimeoutError) as error:
        interruption = error
        raise
    finally:
        supervisor = programs.supervisor
        supervisor.request_stop()
        try:
            if supervisor.is_used:
                await in_own_thread(supervisor.join)
        finally:
            # A thread of an interrupted block may still run, and must not start programs with the secrets.
            files.leave_workspace(refuses_programs=interruption is not None)
        # This explains whatever was raised about a killed program.
        if supervisor.problem and not isinstance(interruption, asyncio.CancelledError):
            raise PermanentError(f"stopped the workspace's programs: {supervisor.problem}")
    files.check_tracer()


class _Programs:
    """Starts the programs of one open workspace."""

    def __init__(self, path: str, files: PrivateFiles, disk_bytes_max: int, memory_bytes_max: int) -> None:
        self.path = path
        self._is_confined = CONFINED_VARIABLE in os.environ
        parent = os.environ["TMPDIR"] if self._is_confined else os.path.realpath(tempfile.gettempdir())
        self._temporary = temporary = files.directory(parent)
        self._process_id = os.getpid()
        self.supervisor = Supervisor([path, temporary], disk_bytes_max)
        if self._is_confined:
            from worker_agent.process.supervision.confined import ConfinedSupervisor  # Only Linux can import it.

            shared = functools.partial(shared_paths, parent)
            self.supervisor = ConfinedSupervisor([path, temporary], disk_bytes_max, memory_bytes_max, shared)

    def stop(self) -> None:
        self.supervisor.request_stop()

    def fail(self, problem: str) -> None:
        self.supervisor.fail(problem)

    def prepare(self, environment: Mapping[Any, Any] | None) -> dict[str, str]:
        """Get ready for a new process, and return its environment."""
        if not self._is_confined and not self.supervisor.is_used:
            _log.warning(
                "the programs of this workspace are NOT CONFINED, and can reach other users' files and the worker's"
                " secrets; confinement needs a worker on Linux with Landlock, and worker.confine = true"
            )
        self.supervisor.prepare()
        return for_workspace(environment, self.path, self._temporary) | self.supervisor.variables

    def adapt(self, options: dict[str, Any]) -> None:
        """Change the keyword arguments of `subprocess.Popen`."""
        options["env"] = self.prepare(options.get("env"))
        options["cwd"] = options.get("cwd") or self.path
        if self._is_confined:
            given = options.get("preexec_fn")

            def enter() -> None:
                if given:
                    given()
                self.supervisor.enter()

            options.update(preexec_fn=enter, start_new_session=False)  # `enter` starts the session.

    @property
    def is_in_fork(self) -> bool:
        """Whether this process is itself a program, whose children inherit its supervision."""
        return os.getpid() != self._process_id


def _calling_programs() -> _Programs | None:
    files = calling_files()
    programs = files and files.workspace
    return programs if isinstance(programs, _Programs) and not programs.is_in_fork else None


def _output_limit() -> OutputLimit | None:
    owner = _calling_programs() or (calling_files() if CONFINED_VARIABLE in os.environ else None)
    return OutputLimit(owner.fail) if owner else None


@functools.cache
def adapt_starters() -> None:
    """Wrap the functions that start a process. Outside a workspace, they only limit its output."""
    subprocess.Popen.__init__ = _adapt_popen(subprocess.Popen.__init__)  # type: ignore[method-assign]
    if uvloop := sys.modules.get("uvloop"):
        for name in ("subprocess_exec", "subprocess_shell"):
            setattr(uvloop.Loop, name, _adapt_uvloop(getattr(uvloop.Loop, name)))
    vars(os).update(
        system=functools.partial(_system, os.system),
        **{name: functools.partial(_fork, getattr(os, name)) for name in ("fork", "forkpty")},
        **{name: functools.partial(_spawn, getattr(os, name)) for name in ("posix_spawn", "posix_spawnp")},
    )


def _adapt_popen(start: Callable[..., None]) -> Any:
    names = list(inspect.signature(start).parameters)[1:]

    @functools.wraps(start)
    def wrapper(process: subprocess.Popen[Any], *arguments: Any, **options: Any) -> None:
        options = dict(zip(names, arguments, strict=False), **options)
        if programs := _calling_programs():
            programs.adapt(options)
        start(process, **options)
        if limit := _output_limit():
            for pipe in filter(None, (process.stdout, process.stderr)):
                limit.watch_pipe(pipe.fileno())

    return wrapper


def _adapt_uvloop(start: Callable[..., Any]) -> Any:
    @functools.wraps(start)
    def wrapper(loop: object, protocol_factory: Callable[[], Any], *arguments: Any, **options: Any) -> Any:
        if programs := _calling_programs():
            programs.adapt(options)
        if limit := _output_limit():
            protocol_factory = functools.partial(limit.watch_protocol, protocol_factory)
        return start(loop, protocol_factory, *arguments, **options)

    return wrapper


def _system(system: Callable[[str], int], command: str) -> int:
    if not _calling_programs():
        return system(command)
    status = subprocess.call(command, shell=True)
    return -status if status < 0 else status << 8


def _fork(fork: Callable[[], Any]) -> Any:
    if not (programs := _calling_programs()):
        return fork()
    environment = programs.prepare(None)
    result = fork()
    if programs.is_in_fork:
        try:
            programs.supervisor.enter()
            os.chdir(programs.path)
            os.environ.clear()
            os.environ.update(environment)
        except BaseException as error:  # It must not run on as a copy of the handler.
            os.write(2, f"cannot confine the process: {error}\n".encode())
            os._exit(127)
    return result


def _spawn(spawn: Callable[..., int], *arguments: Any, **options: Any) -> int:
    if _calling_programs():
        raise PermanentError("os.posix_spawn cannot start a program in a workspace; use subprocess")
    return spawn(*arguments, **options)
