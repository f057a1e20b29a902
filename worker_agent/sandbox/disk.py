"""Measure the disk space that programs use. An ordinary account cannot set a quota on a directory."""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

LEVELS_MAX = 128
"""Each level makes the paths beneath it slower to measure."""
FREE_SHARE_MIN = 0.1
MEASURE_INTERVAL_S = 2.0
MEASURE_TIME_SHARE = 0.05
"""The routine measurements take at most this share of the time. One takes about 60 ms for 10,000 files."""


class DiskLimit:
    """A limit on the size of a directory, and of the deleted files that processes keep open."""

    def __init__(self, directory: str, bytes_max: int, files_max: int, processes: Callable[[], list[str]]) -> None:
        """`processes` returns their directories in /proc."""
        self._directory = directory
        self._device = os.stat(directory).st_dev
        self.bytes_max = bytes_max
        self.files_max = files_max
        self._processes = processes
        self._due_s = time.monotonic() + MEASURE_INTERVAL_S
        self._first_free_bytes, free_files = self._free()
        self._free_bytes_min, self._free_files_min = (
            self._first_free_bytes - bytes_max // 4,
            free_files - files_max // 4,
        )

    def is_filling_disk(self, io_bytes: int) -> bool:
        """Return whether the disk has become nearly full, and programs with this much I/O can be the cause.

        No listing finds a deleted file that is only mapped, or queued on a socket.
        """
        if io_bytes <= self.bytes_max:
            return False
        disk = os.statvfs(self._directory)
        total_bytes = disk.f_blocks * disk.f_frsize
        return self._free()[0] < min(FREE_SHARE_MIN * total_bytes, self._first_free_bytes - self.bytes_max)

    def is_exceeded(self, should_stop: Callable[[], bool]) -> bool:
        """Measure if that is due, or if the disk has lost enough space or inodes for the limit to be near. Blocks."""
        (free_bytes, free_files), start_s = self._free(), time.monotonic()
        if start_s < self._due_s and free_bytes >= self._free_bytes_min and free_files >= self._free_files_min:
            return False
        used_bytes, files, seen = 0, 0, set()
        for files, status in enumerate(self._files(), 1):
            if should_stop():
                return False
            used_bytes += 0 if status.st_ino in seen else status.st_size
            seen.add(status.st_ino)
            if used_bytes > self.bytes_max or files > self.files_max:
                return True
        end_s = time.monotonic()
        self._due_s = end_s + max(MEASURE_INTERVAL_S, (end_s - start_s) / MEASURE_TIME_SHARE)
        self._free_bytes_min = free_bytes - (self.bytes_max - used_bytes)
        self._free_files_min = free_files - (self.files_max - files)
        return False

    def _free(self) -> tuple[int, int]:
        """Return the free bytes and inodes."""
        disk = os.statvfs(self._directory)
        return disk.f_bavail * disk.f_frsize, disk.f_favail

    def _files(self) -> Iterator[os.stat_result]:
        """Raises OSError if a directory cannot be measured, as when its path is too long."""
        pending = [self._directory]
        while pending:
            with suppress(FileNotFoundError, NotADirectoryError), _scan(pending.pop()) as entries:
                for entry in entries:
                    with suppress(FileNotFoundError):
                        yield (status := os.lstat(entry))
                        if stat.S_ISDIR(status.st_mode):
                            pending.append(entry.path)
        for process in self._processes():
            with suppress(OSError):
                for name in os.listdir(directory := f"{process}/fd"):
                    with suppress(OSError):
                        if not (status := os.stat(f"{directory}/{name}")).st_nlink and status.st_dev == self._device:
                            yield status


def _scan(directory: str) -> os._ScandirIterator[str]:
    if directory.count(os.sep) > LEVELS_MAX:
        raise OSError(errno.ENAMETOOLONG, f"a path has more than {LEVELS_MAX} levels")
    if not os.access(directory, os.R_OK | os.X_OK):  # It could hide any amount.
        descriptor = os.open(directory, os.O_PATH | os.O_NOFOLLOW | os.O_DIRECTORY)
        try:
            if os.readlink(file := f"/proc/self/fd/{descriptor}") == directory:
                os.chmod(file, os.stat(file).st_mode | stat.S_IRUSR | stat.S_IXUSR)
        finally:
            os.close(descriptor)
    return os.scandir(directory)
