"""Confine each program that a handler process starts, and keep its tools from changing the code that it imports.

Every child enters a Landlock domain of its own between fork and exec. It cannot signal or inspect the handler process
or that process's other children, and cannot write where the handler process imports from.
"""

from __future__ import annotations

import _posixsubprocess
import atexit
import errno
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from typing import Any

from worker_agent.process import exec_limited
from worker_agent.process.bytecode import BYTECODE_VARIABLE
from worker_agent.process.restrictions import landlock, seccomp
from worker_agent.process.restrictions.paths import is_within, outermost

_CODE = re.compile(r"\.(py|pyc|so)(/|$)")
_PREEXEC_INDEX = 21
"""The position of `preexec_fn` among the arguments of `fork_exec`."""


class Programs:
    """The rules for this process's children and file tools."""

    def __init__(self) -> None:
        self._code: list[str] = []
        self._temporary: list[str] = []
        self._bytecode = os.environ.get(BYTECODE_VARIABLE, "")

    def protect_import_path(self) -> None:
        """Protect the entries of `sys.path` that no mount protects. Call it again after the path has changed."""
        self._code = outermost([*self._code, *filter(_is_writable, map(os.path.abspath, sys.path))])
        shared = os.path.realpath(tempfile.gettempdir())
        # Landlock denies new files in a directory above a protected one, too.
        if not self._temporary and any(is_within(path, shared) or is_within(shared, path) for path in self._code):
            own = tempfile.mkdtemp(prefix="app-", dir=shared)  # The hyphen keeps it from being imported.
            atexit.register(shutil.rmtree, own, ignore_errors=True)
            os.environ["TMPDIR"], self._temporary = own, [own]

    def confine_children(self) -> None:
        """Make each way in which Python starts a process confine it."""
        os.register_at_fork(after_in_child=self._confine)  # uvloop runs this too.
        fork_exec = partial(_fork_exec, _posixsubprocess.fork_exec)
        vars(_posixsubprocess).update(fork_exec=fork_exec)
        vars(subprocess).update(_fork_exec=fork_exec, _USE_POSIX_SPAWN=False)
        spawn = partial(self._spawn, os.posix_spawn)
        vars(os).update(system=_system, posix_spawn=spawn, posix_spawnp=spawn)

    def guard_file_tools(self) -> None:
        """Make Python code in this process fail to create or change a module. Other files stay writable."""
        if self._code:
            sys.addaudithook(self._check)

    @property
    def _writable(self) -> list[str]:
        """The exceptions to the protected paths. An app in / would otherwise cost its programs /dev/null."""
        return [*self._temporary, *(["/dev"] if "/" in self._code else [])]

    def _confine(self) -> None:
        if self._temporary:  # A fork has the shared directory in tempfile's cache, and cannot create files there.
            tempfile.tempdir = self._temporary[0]
        try:
            landlock.enforce(landlock.build_ruleset([], self._code, self._writable))
            seccomp.enforce()  # The inherited filter allows changing the handler process's limits.
        except BaseException as error:  # Python would ignore it, and start the program.
            os.write(2, f"{exec_limited.CONFINE_ERROR}{error}\n".encode())
            os._exit(exec_limited.NOT_STARTED_STATUS)

    def _spawn(self, spawn: Callable[..., int], path: str, argv: list[str], env: Any, **options: Any) -> int:
        rules = [part for each in self._code for part in ("--read-only", each)]
        rules += [part for each in self._writable for part in ("--own", each)]
        command = exec_limited.command_line([*rules, "--confine", "landlock"], [path, *argv[1:]])
        return spawn(command[0], command, env, **options)

    def _check(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            if isinstance(arguments[0], int) or not arguments[2] & (os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC):
                return
            paths = arguments[:1]
        elif event in ("os.rename", "os.link", "os.symlink"):
            paths = arguments[:2]
        elif event in ("os.remove", "os.truncate") and not isinstance(arguments[0], int):
            paths = arguments[:1]
        else:
            return
        for path in map(os.fsdecode, paths):
            if self._bytecode and path.startswith(self._bytecode) and is_within(os.path.realpath(path), self._bytecode):
                continue  # It is signed.
            entry = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
            if event == "os.remove" and arguments[1] != -1:  # It is relative to some other directory.
                continue
            for each in (entry, os.path.realpath(path)):
                if self._is_code_path(each) and (_CODE.search(each) or _may_bring_code(event, arguments)):
                    raise PermissionError(errno.EACCES, "A handler may not change the code in its import path", path)

    def _is_code_path(self, path: str) -> bool:
        is_temporary = any(is_within(path, each) for each in self._temporary)
        return not is_temporary and any(is_within(path, each) for each in self._code)


def _may_bring_code(event: str, arguments: tuple[Any, ...]) -> bool:
    """A link or a moved directory can add a whole package."""
    if event == "os.rename":
        source = os.fsdecode(arguments[0])
        return os.path.islink(source) or any(_CODE.search(name) for *_, names in os.walk(source) for name in names)
    return event == "os.symlink"


def _is_writable(path: str) -> bool:
    while not os.path.exists(path):
        path = os.path.dirname(path)
    return not os.statvfs(path).f_flag & os.ST_RDONLY


def _fork_exec(original: Callable[..., int], *arguments: Any) -> int:
    """Python runs its fork hooks only if there is a `preexec_fn`."""
    before, (preexec, *after) = arguments[:_PREEXEC_INDEX], arguments[_PREEXEC_INDEX:]
    return original(*before, preexec or (lambda: None), *after)


def _system(command: str) -> int:
    status = subprocess.call(command, shell=True, close_fds=False)
    return -status if status < 0 else status << 8
