"""Crash-safe file writes. All functions block on disk I/O."""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import shutil
import sys
from pathlib import Path

if sys.platform == "win32":
    from coordinator.common.runtime.windows import acl
    from coordinator.common.runtime.windows import files as windows_files
else:
    import fcntl

SYNC_BYTES = 1 << 20
"""Large files are synced in pieces of this size, so that a log's fsync never queues behind many dirty pages."""
TEMPORARY_VARIABLES = ("TEMP", "TMP") if sys.platform == "win32" else ("TMPDIR",)
"""Where a child process keeps temporary files. Under Wine, a changed TMPDIR would keep it from starting."""
_DEEP_PATH_CHARS = 64
PRIVATE_FILE_MODE = 0o600
PRIVATE_DIRECTORY_MODE = 0o700
"""Data files hold job environments, run output and user state, so only their owner may read them."""


def named_working_directory() -> str:
    """Return the working directory as `pwd -L` does, with its links unresolved."""
    named = os.environ.get("PWD", "")
    with contextlib.suppress(OSError):
        if os.path.isabs(named) and os.path.samefile(named, os.curdir):
            return named
    return os.getcwd()


def make_private_directory(path: Path) -> None:
    """Create a directory that only its owner can access, or restrict an existing one. Raises OSError."""
    # On Windows, mode 0700 would discard the access that a service's account inherits from the parent.
    path.mkdir(0o777 if sys.platform == "win32" else PRIVATE_DIRECTORY_MODE, parents=True, exist_ok=True)
    # A mounted volume can belong to another user. The files created in it are still private.
    with contextlib.suppress(PermissionError):
        if sys.platform == "win32":
            acl.restrict(path)
        else:
            path.chmod(path.stat().st_mode & PRIVATE_DIRECTORY_MODE)


def touch_private(path: Path, *, exist_ok: bool = True) -> None:
    """Create an empty file that only its owner can access, unless it exists. Raises OSError."""
    if sys.platform == "win32":
        windows_files.touch_private(path, exist_ok=exist_ok)
    else:
        path.touch(PRIVATE_FILE_MODE, exist_ok)


def replace_file(source: Path, target: Path) -> None:
    """Rename a file atomically. Close both files first, because Windows cannot rename open ones. Raises OSError."""
    if sys.platform == "win32":
        windows_files.replace_file(source, target)
    else:
        source.replace(target)


def sync_file(descriptor: int, *, is_data_only: bool = False) -> None:
    """Make a file's content survive power loss. `is_data_only` may leave out its timestamps. Raises OSError."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)  # There, fsync leaves the data in the drive's cache.
            return
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):  # Network file systems have only fsync.
                raise
    (getattr(os, "fdatasync", os.fsync) if is_data_only else os.fsync)(descriptor)


def sync_directory(directory: Path) -> None:
    """Make file creations, renames and removals in `directory` durable."""
    if sys.platform == "win32":
        windows_files.sync_directory(directory)
        return
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def write_and_sync(path: Path, content: bytes) -> None:
    """Write a file in place and fsync it. This is not atomic and does not sync the directory."""
    touch_private(path)
    with path.open("wb") as file:
        for start in range(0, max(len(content), 1), SYNC_BYTES):
            file.write(content[start : start + SYNC_BYTES])
            file.flush()
            sync_file(file.fileno())


def write_durably(path: Path, content: bytes) -> None:
    """Replace a file atomically and durably. After a crash or an OSError it holds either the old or the new content."""
    temporary = path.with_name(path.name + ".new")
    try:
        write_and_sync(temporary, content)
    except OSError:
        temporary.unlink(missing_ok=True)  # On a full disk, other files need the space.
        raise
    replace_file(temporary, path)
    sync_directory(path.parent)


def read_if_exists(path: Path) -> bytes | None:
    """Return the file's content, or None if it does not exist."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def remove_tree(path: str | Path) -> None:
    """Remove as much of a directory as possible, even parts that a program has made read-only. Follows no link."""
    with contextlib.suppress(RecursionError):
        shutil.rmtree(path, ignore_errors=True)
    pending = [os.fspath(path)]
    for directory in pending:  # It grows, with parents before their children.
        with contextlib.suppress(OSError):
            if not os.path.islink(directory):
                os.chmod(directory, 0o700)
                for entry in list(os.scandir(directory)):
                    if not entry.is_dir(follow_symlinks=False):
                        os.unlink(entry)
                    elif len(entry.path) - len(pending[0]) < _DEEP_PATH_CHARS:
                        pending.append(entry.path)
                    else:  # Deep paths are slow to check for links, and the system refuses very long ones.
                        os.chmod(entry, 0o700)
                        os.rename(entry, shorter := os.path.join(pending[0], secrets.token_hex(8)))
                        pending.append(shorter)
    for directory in reversed(pending):
        with contextlib.suppress(OSError):
            os.rmdir(directory)
