"""Run a parser on a stranger's bytes.

Anybody can send a mail or a file that makes a parser loop or fill the memory, and a thread would hold the GIL. So each
`*_program.py` runs in a process of its own, with limits on both, and without the worker's keys. A user has one such
process at a time, which leaves the other to everybody else.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from worker_agent.base.process.bytecode import BYTECODE_VARIABLE
from worker_agent.base.process.exec_limited import command_line
from worker_agent.runtime.metering.attribution import current_owner
from worker_agent.runtime.parsing.turns import UserTurns

CPU_S_MAX = 10
ELAPSED_S_MAX = 60
MEMORY_BYTES_MAX = 512 << 20
PROCESSES_MAX = 2

_KILLED = (-9, -15)
"""The statuses after SIGKILL and SIGTERM. A crash or the limit on CPU time sends another signal."""
_INHERITED = ("SYSTEMROOT", "LD_LIBRARY_PATH", "PYTHONPYCACHEPREFIX", "PYTHONDONTWRITEBYTECODE", BYTECODE_VARIABLE)
_PACKAGES = ("worker_agent", "PIL", "anydoc", "chardet", "dkim", "markdownify", "pillow_heif", "pypdf", "webencodings")
"""What the programs import. This process may have found them outside of the interpreter's own path."""
_turns = UserTurns(PROCESSES_MAX)


class Output(NamedTuple):
    """What a program has printed."""

    content: bytes
    has_succeeded: bool
    was_interrupted: bool = False
    """It timed out or was killed, as on a busy machine. The same input may succeed next time."""


def in_turn[T](work: Callable[[], T], *, user: str = "") -> Future[T]:
    """Call a function that uses `run_program`, once it is a user's turn. The default is the running task's user."""
    task_user: str = getattr(current_owner.get().context, "user", "")
    return _turns.submit(user or task_user, partial(copy_context().run, work))


def run_program(name: str, data: bytes, arguments: Sequence[str]) -> Output:
    """Run a module of this package with some data as its standard input. Blocks."""
    limits = ["--memory", str(MEMORY_BYTES_MAX), "--cpu", str(CPU_S_MAX)]
    # Without -P, the modules in the working directory would hide those of the standard library.
    program = [sys.executable, "-P", "-m", f"worker_agent.runtime.parsing.{name}", *arguments]
    try:
        ended = subprocess.run(
            command_line(limits, program),
            input=data,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env=_environment(),
            timeout=ELAPSED_S_MAX,
            check=False,
        )
    except subprocess.TimeoutExpired as expired:
        return Output(expired.stdout or b"", has_succeeded=False, was_interrupted=True)
    return Output(ended.stdout, has_succeeded=ended.returncode == 0, was_interrupted=ended.returncode in _KILLED)


def _environment() -> dict[str, str]:
    environment = {name: os.environ[name] for name in _INHERITED if name in os.environ}
    packages = [find_spec(name) for name in _PACKAGES]
    directories = [str(Path(each.origin).parents[1]) for each in packages if each and each.origin]
    environment["PYTHONPATH"] = os.pathsep.join(directories)
    return environment
