"""Use files that the handler may have open too, without releasing its locks. Everything here blocks.

Closing any descriptor of a file releases all POSIX locks that the process has on it, and SQLite then loses data. So a
descriptor is set aside after use, and used again. It is closed only when the process has no other one for that file.
Locks belong to the whole process, and so does the state of this module.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from worker_agent.base.process.restrictions import kernel
from worker_agent.runtime.workspace.beneath import Directory, check_regular

BATCH_SIZE = 64
"""How many descriptors are set aside before any is closed. Closing has to list all those of the process."""


class _Use(NamedTuple):
    inode: int
    device: int
    is_writable: bool


_lock = threading.Lock()
_idle: dict[int, _Use] = {}
"""The descriptors that are set aside."""
_kept_count = 0
"""How many of them the last `close_unshared` had to keep."""


@contextmanager
def shared_file(directory: Directory, name: str, flags: int) -> Iterator[int]:
    """Like `Directory.file`, for `O_RDONLY`, or `O_RDWR` with or without `O_CREAT`. The offset is undefined."""
    is_writable = bool(flags & os.O_RDWR)
    descriptor = _take_idle(directory, name, is_writable)
    if descriptor is None:
        descriptor = directory.open(name, flags)
    status = os.fstat(descriptor)
    try:
        check_regular(status, name)
        yield descriptor
    finally:
        with _lock:
            _idle[descriptor] = _Use(status.st_ino, status.st_dev, is_writable)
            is_full = len(_idle) >= _kept_count + BATCH_SIZE
        if is_full:
            close_unshared()


def close_unshared() -> None:
    """Close the idle descriptors of the files that nothing else in this process has open."""
    global _kept_count
    with _lock:
        if not _idle:
            return
        shared = set()
        for descriptor in set(map(int, os.listdir("/dev/fd"))) - _idle.keys():
            with suppress(OSError):  # It has been closed since.
                status = os.fstat(descriptor)
                shared.add((status.st_ino, status.st_dev))
        for descriptor, use in list(_idle.items()):
            if (use.inode, use.device) in shared:
                continue
            # Another thread may have opened and locked the file since the listing.
            if sys.platform == "linux" and kernel.is_locked(descriptor):
                continue
            del _idle[descriptor]
            os.close(descriptor)
        _kept_count = len(_idle)


def _take_idle(directory: Directory, name: str, is_writable: bool) -> int | None:
    try:
        status = os.lstat(name, dir_fd=directory.descriptor)
    except FileNotFoundError:
        return None
    wanted = _Use(status.st_ino, status.st_dev, is_writable)
    with _lock:
        for descriptor, use in _idle.items():
            if use == wanted:
                del _idle[descriptor]
                return descriptor
    return None
