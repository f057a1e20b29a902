"""Keep the event loop, which all users share, from waiting for a lock that one task's program can hold. Linux only."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import functools
import os
import sqlite3
from collections.abc import Callable
from typing import Any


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
        connection = original(database, *arguments, **options)
        if would_stall(os.fsdecode(database).removeprefix("file:")):
            connection.execute("PRAGMA busy_timeout = 0").close()
        return connection

    vars(fcntl).update(flock=without_wait(fcntl.flock), lockf=without_wait(fcntl.lockf))
    vars(sqlite3)["connect"] = vars(sqlite3.dbapi2)["connect"] = connect
