"""Start, stop and find daemon processes on this machine."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol

import psutil

from coordinator.common.runtime import signals
from coordinator.local.errors import LocalError

STOP_TIMEOUT_S = 15.0
"""Time allowed for a graceful stop before the daemon is killed. A worker waits at most 5 s for its runs."""


def program(name: str) -> Path:
    """Locate one of the package's commands, preferring this interpreter's installation. Raises LocalError."""
    user_scripts = sysconfig.get_path("scripts", sysconfig.get_preferred_scheme("user"))
    for directory in (sysconfig.get_path("scripts"), user_scripts, None):
        if path := shutil.which(name, path=directory):
            return Path(path)
    raise LocalError(f"command {name} not found; install the package with `pip install '/path/to/checkout[server]'`")


def last_line(log: Path) -> str:
    """Return the last non-blank line of a log, or an empty string if there is none."""
    try:
        return log.read_text(encoding="utf-8", errors="replace").strip().rpartition("\n")[2].strip()
    except OSError:
        return ""


class Process(Protocol):
    """What a `Daemon` uses of `subprocess.Popen`."""

    pid: int
    returncode: int | Any

    def poll(self) -> int | None: ...
    def wait(self, timeout: float | None = None) -> int: ...
    def kill(self) -> None: ...


class Daemon:
    """A child process with an id, a configuration file and a log. Override `command` to run other servers."""

    def __init__(self, program_name: str, daemon_id: str, config: Path, log: Path) -> None:
        self.id = daemon_id
        self.config = config
        self.log = log
        self.arguments: tuple[str, ...] = ()
        """Extra arguments for the next start."""
        self.environment: Mapping[str, str] | None = None
        """The variables for the next start, or None for those of this process."""
        self.descriptors: Sequence[int] = ()
        """The open files that the next process inherits."""
        self.has_own_session = program_name == "coordinator"
        self._program_name = program_name
        self._process: Process | None = None

    @property
    def command(self) -> list[str]:
        """The command line."""
        return [str(program(self._program_name)), "--config", str(self.config), "--id", self.id, *self.arguments]

    @property
    def process_id(self) -> int | None:
        """The process id, or None when not running."""
        return self._process.pid if self._process is not None and self._process.poll() is None else None

    @property
    def exit_status(self) -> int | None:
        """The exit status of the latest process, or None if it is running or was never started."""
        return self._process.poll() if self._process is not None else None

    def start(self) -> None:
        """Start the daemon unless it is running.

        It gets its own process group, so Ctrl-C at the terminal does not reach it. Linux may divide CPU time among
        sessions first. A master therefore gets its own, as handlers and jobs do. The workers share one, so that a
        low-priority thread or worker also yields to the other workers on this machine.
        """
        if self.process_id is not None:
            return
        self.log.parent.mkdir(parents=True, exist_ok=True)
        self._process = self._spawn()

    def _spawn(self) -> Process:
        with open(self.log, "ab") as log:
            return subprocess.Popen(
                self.command,
                stdin=subprocess.DEVNULL,
                env=self.environment,
                pass_fds=self.descriptors,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=self.has_own_session,
                process_group=None if self.has_own_session or os.name == "nt" else 0,
                creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
            )

    def request_stop(self, *, is_hurried: bool = False) -> None:
        """Send SIGTERM without waiting. With `is_hurried`, send SIGINT, which makes a worker interrupt long steps."""
        with contextlib.suppress(psutil.NoSuchProcess):
            if process_id := self.process_id:
                # A daemon without child processes runs no steps, and may not have installed its SIGINT handler yet.
                is_hurried = is_hurried and bool(psutil.Process(process_id).children())
                signals.send(process_id, signal.SIGINT if is_hurried else signal.SIGTERM)

    def wait(self, timeout_s: float = STOP_TIMEOUT_S) -> bool:
        """Wait for the daemon to exit. Kill it and return False if it times out."""
        if self._process is None:
            return True
        try:
            self._process.wait(timeout_s)
            return True
        except subprocess.TimeoutExpired:
            self.kill()
            return False

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> bool:
        """Stop the daemon gracefully. Kill it and return False if it times out."""
        self.request_stop()
        return self.wait(timeout_s)

    def kill(self) -> None:
        """Kill the daemon with SIGKILL and wait for it."""
        if self._process is not None and self._process.poll() is None:
            self._process.kill()
            self._process.wait()
            if sys.platform == "win32":  # The status would be 1, like that of a fatal error.
                self._process.returncode = -9

    def last_log_line(self) -> str:
        """Return the last line of the log."""
        return last_line(self.log)


def running_with(config: Path) -> Iterator[tuple[int, str]]:
    """Yield (process id, daemon id) for each local daemon that was started with this configuration file."""
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            arguments = process.cmdline()
            # A script appears as interpreter, path, arguments. Other commands also take --config and --id.
            programs = {Path(argument).name.removesuffix(".exe") for argument in arguments[:2]}
            is_ours = programs & {"coordinator", "worker-agent"} and _uses_config(process, arguments, config)
            if is_ours and "--id" in arguments[:-1] and process.status() != psutil.STATUS_ZOMBIE:
                yield process.pid, arguments[arguments.index("--id") + 1]


def _uses_config(process: psutil.Process, arguments: list[str], config: Path) -> bool:
    """Return whether the process's --config, relative to its working directory, is this file."""
    named = [after for before, after in pairwise(arguments) if before == "--config"]
    named += [argument.partition("=")[2] for argument in arguments if argument.startswith("--config=")]
    try:
        folder = Path(process.cwd())
    except psutil.Error, OSError:  # Another user's process: only an absolute path can match.
        folder = Path("/unknown")
    return any((folder / one).resolve() == config.resolve() for one in named)
