"""Use files that the handler may have open too, without releasing its locks. Everything here blocks.

Closing any descriptor of a file releases all POSIX locks that the process has on it, and SQLite then loses data. So a
descriptor is closed under a write lease. Linux grants that only if the file is open nowhere else, and makes every new
opening wait until it ends. If it is refused, the descriptor is set aside, and used again.

There is no lease on other systems, or for a file that is set aside both for reading and for writing. Then the process's
descriptors are listed instead, which misses a thread that opens and locks the file just before it is closed.

Locks belong to the whole process, and so does the state of this module.
"""

from __future__ import annotations

import os
import stat
import sys
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from worker_agent.base.process.restrictions import kernel
from worker_agent.runtime.workspace.beneath import Directory, check_regular

BATCH_SIZE = 64
"""How many more descriptors are set aside before all are tried again. That may have to list those of the process."""

type _FileId = tuple[int, int]
"""An inode and its device."""


class _Use(NamedTuple):
    file: _FileId
    is_writable: bool
    has_leases: bool


_lock = threading.Lock()
_descriptors: set[int] = set()
"""All that this module has open."""
_idle: dict[int, _Use] = {}
"""Those that are set aside."""
_kept_count = 0
"""How many of them the last `close_unshared` had to keep."""


def supports_leases(directory: str) -> bool:
    """Return whether the files in a directory can be closed under a lease."""
    if sys.platform != "linux":
        return False
    sample = os.path.join(directory, "sample")
    with _lock:  # No fork may inherit the lease.
        descriptor = os.open(sample, os.O_RDONLY | os.O_CREAT, 0o600)
        is_closed = kernel.close_under_lease(descriptor)
        if not is_closed:
            os.close(descriptor)
    os.unlink(sample)
    return is_closed


def is_any_open(statuses: Iterable[os.stat_result]) -> bool:
    """Return whether the handler has any of the regular files among these open."""
    with _lock:
        open_files = _list_other_files()
    return any((status.st_ino, status.st_dev) in open_files for status in statuses)


@contextmanager
def shared_file(directory: Directory, name: str, flags: int, *, has_leases: bool) -> Iterator[int]:
    """Like `Directory.file`, for `O_RDONLY`, or `O_RDWR` with or without `O_CREAT`. The offset is undefined.

    `has_leases` is the result of `supports_leases`. A descriptor that is used again for reading may be writable too.
    """
    is_writable = bool(flags & os.O_RDWR)
    idle = _take_idle(directory, name, is_writable) if _idle else None
    descriptor, use = idle or _open(directory, name, flags, has_leases)
    try:
        yield descriptor
    finally:
        with _lock:
            if use.has_leases and kernel.close_under_lease(descriptor):
                _descriptors.remove(descriptor)
            else:
                _idle[descriptor] = use
            is_full = len(_idle) >= _kept_count + BATCH_SIZE
        if is_full:
            close_unshared()


def close_unshared() -> None:
    """Close the idle descriptors of the files that nothing else has open."""
    global _kept_count
    with _lock:
        counts = Counter(use.file for use in _idle.values())
        needs_listing = {each for each, use in _idle.items() if not use.has_leases or counts[use.file] > 1}
        shared = _list_other_files() if needs_listing else set()
        for descriptor, use in list(_idle.items()):
            if descriptor in needs_listing:
                is_closed = use.file not in shared and _close_unless_locked(descriptor)
            else:
                is_closed = kernel.close_under_lease(descriptor)
            if is_closed:
                del _idle[descriptor]
                _descriptors.remove(descriptor)
        _kept_count = len(_idle)


def _open(directory: Directory, name: str, flags: int, has_leases: bool) -> tuple[int, _Use]:
    with _lock:
        descriptor = directory.open(name, flags)
        try:
            status = os.fstat(descriptor)
            check_regular(status, name)
        except OSError:
            os.close(descriptor)
            raise
        _descriptors.add(descriptor)
    return descriptor, _Use((status.st_ino, status.st_dev), bool(flags & os.O_RDWR), has_leases)


def _take_idle(directory: Directory, name: str, is_writable: bool) -> tuple[int, _Use] | None:
    try:
        status = directory.status(name)
    except FileNotFoundError:
        return None
    file = (status.st_ino, status.st_dev)
    with _lock:
        for descriptor, use in _idle.items():
            if use.file == file and (use.is_writable or not is_writable):
                return descriptor, _idle.pop(descriptor)
    return None


def _list_other_files() -> set[_FileId]:
    """Return the regular files that this process has open with other descriptors than the idle ones."""
    files = set()
    for descriptor in set(map(int, os.listdir("/dev/fd"))) - _idle.keys():
        with suppress(OSError):  # It has been closed since.
            status = os.fstat(descriptor)
            if stat.S_ISREG(status.st_mode):
                files.add((status.st_ino, status.st_dev))
    return files


def _close_unless_locked(descriptor: int) -> bool:
    # Another thread may have opened and locked the file since the listing.
    if sys.platform == "linux" and kernel.is_locked(descriptor):
        return False
    os.close(descriptor)
    return True


def _close_inherited() -> None:
    """Close a forked process's copies. A lease lasts until the last copy of its descriptor is closed."""
    _idle.clear()
    while _descriptors:
        os.close(_descriptors.pop())
    _lock.release()


if sys.platform != "win32":
    os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_close_inherited)
