"""Allow only one daemon per data directory, and only one that has its account and reads its format.

The operating system releases the lock when the process exits, even after a crash. The lock file is never deleted. It
contains the holder's process id, for error messages.
"""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path
from types import TracebackType
from typing import BinaryIO

from coordinator.common.model.errors import DefiniteError
from coordinator.common.runtime.accounts import check_access
from coordinator.common.runtime.data_format import check_daemon_directory, record_format
from coordinator.common.runtime.files import make_private_directory

FILE_NAME = "lock"


class DirectoryLocked(DefiniteError):
    """Another daemon uses the data directory."""

    GRPC_STATUS = "FAILED_PRECONDITION"


class DirectoryLock:
    """An exclusive lock on a daemon's data directory, usable as a context manager."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE_NAME
        self._file: BinaryIO | None = None

    def acquire(self) -> None:
        """Create the directory if needed and lock it without blocking.

        Raises:
            DirectoryLocked: The lock is already held.
            WrongAccount: The directory is another account's, and is unchanged.
            UpgradeRequired, CorruptData: The directory has another format, and is unchanged.
            OSError: The directory cannot be created or written.
        """
        check_daemon_directory(self._path.parent)
        check_access({self._path: ()}, file_mode=os.R_OK | os.W_OK)
        make_private_directory(self._path.parent)
        # Mode "w" would erase the current holder's process id.
        file = os.fdopen(os.open(self._path, os.O_RDWR | os.O_CREAT, 0o644), "r+b")
        try:
            lock_file(file)
        except OSError:
            file.seek(1)  # Windows locks the first byte against reads, so it is only padding.
            holder = file.read(32).decode("ascii", "replace").strip()
            file.close()
            raise DirectoryLocked(
                f"directory {self._path.parent} is in use by another daemon"
                f"{f' (process {holder})' if holder else ''}; stop it, or use a different data_directory"
            ) from None
        try:
            record_format(self._path.parent)
        except OSError:
            file.close()
            raise
        self._file = file
        # The process id is informational, so a full disk must not prevent locking.
        with contextlib.suppress(OSError):
            os.ftruncate(file.fileno(), 0)
            os.write(file.fileno(), f" {os.getpid()}\n".encode("ascii"))

    def release(self) -> None:
        """Release the lock if it is held."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def __enter__(self) -> DirectoryLock:
        self.acquire()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.release()


def lock_file(file: BinaryIO) -> None:
    """Lock an open file until it is closed. Raises BlockingIOError if it is already locked."""
    if sys.platform == "win32":
        import filelock  # It is slow to import, and only calls `flock` elsewhere.

        # filelock.FileLock would truncate the file, and callers keep data in it.
        if not filelock.lock_descriptor(file.fileno(), blocking=False):
            raise BlockingIOError("the file is already locked")
    else:
        import fcntl

        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except PermissionError:  # Some network file systems answer so.
            raise BlockingIOError("the file is already locked") from None
