"""Keep a replay from changing anything outside its temporary directory.

An audit hook stops at what Python code tries, so that the line can be shown. Compiled libraries, such as a database
driver, raise no audit events. On Linux, the kernel refuses their calls. This contains mistakes, not hostile code.
"""

from __future__ import annotations

import os
import socket
import sqlite3
import stat
import sys
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any, NoReturn

from worker_agent.base.process.restrictions import landlock
from worker_agent.base.process.restrictions.paths import is_within
from worker_agent.common.sandbox import seccomp
from worker_agent.runtime.imports import patch_on_import

_GRPC = "worker_agent.grpc"
"""The audit event of a gRPC call. gRPC raises none itself."""
_NETWORK = ("socket.connect", "socket.getaddrinfo", "socket.sendto", "socket.sendmsg", "syslog.syslog", _GRPC)
_PROGRAMS = ("subprocess.Popen", "os.system", "os.posix_spawn", "os.spawn", "os.exec", "os.fork", "os.forkpty")
_EFFECTS = {
    **dict.fromkeys(_NETWORK, "a network call"),
    **dict.fromkeys((*_PROGRAMS, "os.startfile", "_winapi.CreateProcess"), "a program"),
    **dict.fromkeys(("os.killpg", "_winapi.TerminateProcess"), "a signal"),
    **{f"winreg.{name}": "a registry change" for name in ("CreateKey", "DeleteKey", "DeleteValue", "SetValue")},
}
_WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_SQL_READS = (
    *(sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION),
    *(sqlite3.SQLITE_RECURSIVE, sqlite3.SQLITE_TRANSACTION),
)
_TERMINALS = () if sys.platform == "win32" else ("/dev/tty", "/dev/pts")
_DEBUGGER_PATHS = (os.devnull, *_TERMINALS, "~/.ipython", "~/.pdb_history", "~/.config/pudb")


class EffectGuard:
    """Create it before the app's import, call `disconnect` after that, and `enforce` before the handler."""

    def __init__(self, stop: Callable[[str], NoReturn]) -> None:
        self._stop = stop
        self._scratch = os.path.realpath(tempfile.gettempdir())
        self._writable = [self._scratch, *(os.path.realpath(os.path.expanduser(each)) for each in _DEBUGGER_PATHS)]
        self._kept = _descriptors()
        self._databases: list[sqlite3.Connection] = []
        self._exempt: threading.Thread | None = None
        self.covers_libraries = False
        """Whether the kernel refuses the effects of compiled code."""
        self.has_cut_connections = False
        """Whether the app had a connection open. Its use raises an ordinary error, which the guard does not see."""
        sys.addaudithook(self._audit)
        patch_on_import({"grpc._channel": _audit_grpc, "grpc.aio._channel": _audit_grpc})

    def disconnect(self) -> None:
        """Disable writing to the databases, files and connections that the import has left open."""
        for database in self._databases:
            with suppress(sqlite3.Error):  # It is closed, or belongs to another thread.
                (cursor := database.cursor()).row_factory = None
                if any(path and not self._may_change(path) for *_, path in cursor.execute("PRAGMA database_list")):
                    database.set_authorizer(self._authorize)
        self._databases.clear()
        for descriptor in _descriptors() - self._kept:
            with suppress(OSError):
                self._disable(descriptor)

    def enforce(self, exempt: threading.Thread) -> None:
        """Refuse effects from now on, except in a thread that is already running."""
        sys.dont_write_bytecode = True
        if sys.platform == "linux":
            with suppress(OSError):  # A lock of `multiprocessing` is a file in /dev/shm.
                landlock.enforce(landlock.build_allow_list([*self._writable, "/dev/shm"]))
                seccomp.deny_network()
                self.covers_libraries = True
        self._exempt = exempt

    def _disable(self, descriptor: int) -> None:
        import fcntl  # Windows has neither this nor a list of descriptors.

        mode, path = os.fstat(descriptor).st_mode, f"/dev/fd/{descriptor}"
        if stat.S_ISSOCK(mode):
            with socket.socket(fileno=os.dup(descriptor)) as connection, socket.socket() as unconnected:
                if connection.getpeername():  # An event loop's socket pair has no names.
                    os.dup2(unconnected.fileno(), descriptor)
                    self.has_cut_connections = True
        elif stat.S_ISREG(mode) and not self._may_change(path) and not os.path.sameopenfile(descriptor, 2):
            if access := fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE:
                # A write-only file is usually a log, which should not keep the handler from running.
                with open(os.devnull, "wb", 0) if access == os.O_WRONLY else open(path, "rb", 0) as harmless:
                    harmless.seek(os.lseek(descriptor, 0, os.SEEK_CUR))
                    os.dup2(harmless.fileno(), descriptor)

    def _authorize(self, action: int, *_: object) -> int:
        if action not in _SQL_READS:
            self._stop("a change to a SQLite database is never recorded")
        return sqlite3.SQLITE_OK

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self._exempt:
            if threading.get_ident() != self._exempt.ident and (effect := self._effect(event, arguments)):
                self._stop(f"{effect} is never recorded")
        elif event == "sqlite3.connect/handle":
            self._databases.append(arguments[0])
        elif event == "socket.connect" and "pydevd" in sys._getframe(1).f_code.co_filename:
            self._kept.add(arguments[0].fileno())  # The app attaches an editor's debugger.

    def _effect(self, event: str, arguments: tuple[Any, ...]) -> str:
        """Describe the effect that an audit event announces, or return ""."""
        call: tuple[Any, ...] = (event, *arguments)
        match call:
            case "open", path, _, flags if flags & _WRITING and path not in ("/dev/stdout", "/dev/stderr"):
                # The event omits the directory in which a workspace restores a file.
                is_restoring = sys._getframe(2).f_globals.get("__name__") == "worker_agent.runtime.workspace.beneath"
                return "" if is_restoring else self._change(path)
            case "os.mkdir", path, _, directory:
                return "" if directory == -1 and os.path.isdir(path) else self._change(path, directory)
            case ("os.remove" | "os.rmdir", path, directory) | ("os.symlink", _, path, directory):
                return self._change(path, directory, follows=False)
            case "os.rename" | "os.link", old, new, source, target:
                return self._change(old, source, follows=False) or self._change(new, target, follows=False)
            case "os.chmod" | "os.chown" | "os.utime", path, *_, directory:
                return self._change(path, directory)
            case ("os.truncate" | "os.setxattr" | "os.removexattr", path, *_) | ("shutil.copyfile", _, path):
                return self._change(path)
            case "sqlite3.connect", name:
                path, _, options = os.fsdecode(name).removeprefix("file:").partition("?")
                is_harmless = path in ("", ":memory:") or {"mode=ro", "mode=memory"} & {*options.split("&")}
                return "" if is_harmless or self._may_change(path) else f"the SQLite database {path}"
            case "os.kill", process_id, number if process_id != os.getpid() and number:
                return "a signal"
        return _EFFECTS.get(event, "")

    def _change(self, path: Any, directory: int = -1, *, follows: bool = True) -> str:
        if isinstance(path, int):  # Opening it was checked.
            return ""
        name = os.fsdecode(path)
        if directory >= 0 and not os.path.isabs(name):
            is_allowed = self._is_temporary(os.path.dirname(name) or os.curdir, directory)
        else:
            is_allowed = self._may_change(name if follows else os.path.dirname(name))
        return "" if is_allowed else f"a change to {name}"

    def _may_change(self, path: str) -> bool:
        real = os.path.realpath(path)
        return any(is_within(real, each) for each in self._writable)

    def _is_temporary(self, path: str, directory: int) -> bool:
        """Climb to the root, because no portable call returns the path of an open directory."""
        while not os.path.samestat(status := os.stat(path, dir_fd=directory), os.stat(self._scratch)):
            if os.path.samestat(status, os.stat(path := os.path.join(path, os.pardir), dir_fd=directory)):
                return False
        return True


def _audit_grpc(module: Any) -> None:
    def auditing(call: Any) -> Any:
        @wraps(call)
        def audited(*arguments: Any, **options: Any) -> Any:
            sys.audit(_GRPC)
            return call(*arguments, **options)

        return audited

    for kind in [each for name, each in vars(module).items() if name.endswith("MultiCallable")]:
        for name in vars(kind).keys() & {"__call__", "with_call", "future"}:
            setattr(kind, name, auditing(getattr(kind, name)))


def _descriptors() -> set[int]:
    with suppress(OSError):  # The listing includes its own descriptor, which is closed by now.
        return {int(name) for name in os.listdir("/dev/fd") if os.path.exists(int(name))}
    return set()
