"""Measure the disk space that programs use. An ordinary account cannot set a quota on a directory."""

from __future__ import annotations

import errno
import itertools
import os
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from coordinator.common.runtime.space import measure_space

LEVELS_MAX = 128
"""Maximum depth of a measured directory's absolute path. Each level makes the files beneath it slower to measure."""
FREE_SHARE_MIN = 0.1
MEASURE_INTERVAL_S = 2.0
MEASURE_TIME_SHARE = 0.05
"""The routine measurements take at most this share of the time. One takes about 60 ms for 10,000 files."""
RESERVES_KEPT = 3
"""Workspaces leave this many of a disk's reserves free. Shards refuse large writes below two, and the third is for what
programs write between two samples."""
NO_SPACE_TEXT = "this worker's disk is too full for workspaces; add space, or run fewer of them at once"


def measure_spare_bytes(directory: str) -> int:
    """Return how much more workspaces may put on a directory's disk. It is negative if they must give space back."""
    free_bytes, reserve_bytes = measure_space(Path(directory))
    return free_bytes - RESERVES_KEPT * reserve_bytes


class _Space(NamedTuple):
    size_bytes: int
    files: int


class DiskLimit:
    """A limit on the size of a directory, and of the deleted files that processes keep open."""

    def __init__(self, directory: str, bytes_max: int, files_max: int, processes: Callable[[], list[str]]) -> None:
        """Record the disk's initial free space. `processes` returns the /proc directory of each sandboxed process."""
        self._directory = directory
        self._device = os.stat(directory).st_dev
        self.bytes_max = bytes_max
        self.files_max = files_max
        self._processes = processes
        self._due_s = time.monotonic() + MEASURE_INTERVAL_S
        free = self._free()
        self._first_free_bytes = free.size_bytes
        self._free_min = _Space(free.size_bytes - bytes_max // 4, free.files - files_max // 4)
        """Free bytes and inodes below which the limit may have been reached, so the directory is measured early."""
        self._measured_bytes: int | None = None
        self._measured_free_bytes = free.size_bytes
        """The size of the directory and the disk's free space at the last measurement."""
        self.takes_shards_space = False
        """Whether `is_exceeded` has seen the directory grow while its disk had nothing to spare."""

    def is_filling_disk(self, io_bytes: int) -> bool:
        """Return whether the disk has become nearly full, and programs with this much I/O can be the cause.

        No listing finds a deleted file that is only mapped, or queued on a socket.
        """
        if io_bytes <= self.bytes_max:
            return False
        disk = os.statvfs(self._directory)
        total_bytes = disk.f_blocks * disk.f_frsize
        return self._free().size_bytes < min(FREE_SHARE_MIN * total_bytes, self._first_free_bytes - self.bytes_max)

    def is_exceeded(self, should_stop: Callable[[], bool]) -> bool:
        """Return whether the directory exceeds its byte or file limit. Blocks.

        Measures only if the interval has passed, or the disk has lost enough space or inodes for the limit to be near,
        or has lost any that the shards need. Otherwise, or if `should_stop` interrupts it, returns False.
        """
        free = self._free()
        start_s = time.monotonic()
        may_be_full = free.size_bytes < self._free_min.size_bytes or free.files < self._free_min.files
        is_short = free.size_bytes < self._measured_free_bytes and measure_spare_bytes(self._directory) < 0
        if start_s < self._due_s and not may_be_full and not is_short:
            return False

        used_bytes = 0
        files = 0
        seen_inodes: set[int] = set()
        for status in itertools.chain(self._listed_files(), self._deleted_open_files()):
            if should_stop():
                return False
            files += 1
            if status.st_ino not in seen_inodes:  # Hard links share their bytes.
                used_bytes += status.st_size
            seen_inodes.add(status.st_ino)
            if used_bytes > self.bytes_max or files > self.files_max:
                return True
        if is_short and self._measured_bytes is not None and used_bytes > self._measured_bytes:
            self.takes_shards_space = True
        self._measured_bytes = used_bytes
        self._measured_free_bytes = free.size_bytes
        end_s = time.monotonic()
        self._due_s = end_s + max(MEASURE_INTERVAL_S, (end_s - start_s) / MEASURE_TIME_SHARE)
        allowance = _Space(self.bytes_max - used_bytes, self.files_max - files)
        self._free_min = _Space(free.size_bytes - allowance.size_bytes, free.files - allowance.files)
        return False

    def _free(self) -> _Space:
        disk = os.statvfs(self._directory)
        return _Space(size_bytes=disk.f_bavail * disk.f_frsize, files=disk.f_favail)

    def _listed_files(self) -> Iterator[os.stat_result]:
        """Yield the `lstat` result of everything beneath the directory.

        Raises OSError if a subdirectory cannot be measured, as when its path is too long.
        """
        pending = [self._directory]
        while pending:
            with suppress(FileNotFoundError, NotADirectoryError), _scan(pending.pop()) as entries:
                for entry in entries:
                    with suppress(FileNotFoundError):
                        status = os.lstat(entry)
                        yield status
                        if stat.S_ISDIR(status.st_mode):
                            pending.append(entry.path)

    def _deleted_open_files(self) -> Iterator[os.stat_result]:
        for process in self._processes():
            with suppress(OSError):  # The process has exited.
                for descriptor in os.listdir(f"{process}/fd"):
                    with suppress(OSError):  # The file was closed.
                        status = os.stat(f"{process}/fd/{descriptor}")
                        if status.st_nlink == 0 and status.st_dev == self._device:
                            yield status


def _scan(directory: str) -> os._ScandirIterator[str]:
    if directory.count(os.sep) > LEVELS_MAX:
        raise OSError(errno.ENAMETOOLONG, f"a path has more than {LEVELS_MAX} levels")
    if not os.access(directory, os.R_OK | os.X_OK):  # It could hide any amount.
        _make_readable(directory)
    return os.scandir(directory)


def _make_readable(directory: str) -> None:
    descriptor = os.open(directory, os.O_PATH | os.O_NOFOLLOW | os.O_DIRECTORY)
    try:
        opened = f"/proc/self/fd/{descriptor}"
        # A program may have replaced a parent with a link that leads out of the workspace.
        if os.readlink(opened) == directory:
            os.chmod(opened, os.stat(opened).st_mode | stat.S_IRUSR | stat.S_IXUSR)
    finally:
        os.close(descriptor)
