"""Keep the event loop, which all users share, from waiting for a lock that one task's program can hold. Linux only."""

from __future__ import annotations

import _sqlite3
import asyncio
import ctypes
import errno
import fcntl
import functools
import logging
import os
import sqlite3
import sys
from collections.abc import Callable
from typing import Any
from urllib.parse import quote

_CONNECT_OPTIONS = (
    "timeout",
    "detect_types",
    "isolation_level",
    "check_same_thread",
    "factory",
    "cached_statements",
    "uri",
)
_log = logging.getLogger(__name__)


class _Vfs(ctypes.Structure):
    """Version 3 of `sqlite3_vfs`."""

    _fields_ = (
        ("version", ctypes.c_int),
        ("sizes", ctypes.c_int * 2),
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("before_sleep", ctypes.c_void_p * 10),
        ("sleep", ctypes.c_void_p),
        ("after_sleep", ctypes.c_void_p * 6),
    )


@functools.cache
def _sleepless_vfs() -> _Vfs | None:
    """Register a file system for SQLite that never sleeps. A reader of a WAL retries for 10 s, whatever its timeout."""
    library = ctypes.CDLL(getattr(_sqlite3, "__file__", None))
    if not hasattr(library, "sqlite3_vfs_find"):
        _log.warning("with this build of Python, SQLite on the event loop can stall other tasks; use asyncio.to_thread")
        return None
    library.sqlite3_vfs_find.restype = ctypes.POINTER(_Vfs)
    vfs = _Vfs.from_buffer_copy(library.sqlite3_vfs_find(b"unix").contents)
    vfs.version, vfs.name, vfs.sleep = 3, b"sleepless", ctypes.cast(ctypes.CDLL(None).sched_yield, ctypes.c_void_p)
    library.sqlite3_vfs_register(ctypes.byref(vfs), 0)
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(vfs))  # Connections use it even while Python shuts down.
    return vfs


def refuse_waits_on_loop(temporary: str) -> None:
    """Make such a wait fail at once. `temporary` contains the temporary directories and workspaces of all tasks."""

    def would_stall(path: str) -> bool:
        return bool(asyncio._get_running_loop()) and os.path.realpath(path).startswith(temporary + os.sep)

    def without_wait(lock: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(lock)
        def wrapper(file: Any, operation: int, *region: int) -> None:
            descriptor = file if isinstance(file, int) else file.fileno()
            if operation & (fcntl.LOCK_NB | fcntl.LOCK_UN) or not would_stall(f"/proc/self/fd/{descriptor}"):
                return lock(file, operation, *region)
            try:
                return lock(file, operation | fcntl.LOCK_NB, *region)
            except BlockingIOError:
                problem = "The file is locked, and waiting would stall other tasks; use asyncio.to_thread"
                raise OSError(errno.EDEADLK, problem) from None

        return wrapper

    original: Any = sqlite3.connect

    @functools.wraps(original)
    def connect(database: Any, *arguments: Any, **options: Any) -> Any:
        if not would_stall((name := os.fsdecode(database)).removeprefix("file:")):
            return original(database, *arguments, **options)
        options = dict(zip(_CONNECT_OPTIONS, arguments, strict=False), **options) | {"timeout": 0}
        if vfs := _sleepless_vfs():
            sys.audit("sqlite3.connect", name)  # The hooks that check links do not read URIs.
            path, _, query = (name if name.startswith("file:") else f"file:{quote(os.fsencode(name))}").partition("?")
            name, options["uri"] = f"{path}?vfs={vfs.name.decode()}&{query}", True
        return original(name, **options)

    vars(fcntl).update(flock=without_wait(fcntl.flock), lockf=without_wait(fcntl.lockf))
    vars(sqlite3)["connect"] = vars(sqlite3.dbapi2)["connect"] = connect
