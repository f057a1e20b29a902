"""Access a workspace's files without letting a path escape its directory. All calls block, and can raise OSError.

A program may change the tree at any moment, and can reach less than this process. So every call names one entry of an
open directory, and the kernel follows no link.
"""

from __future__ import annotations

import errno
import os
import posixpath
import re
import stat
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Literal, NamedTuple

from worker_agent.base.process.restrictions.paths import SYMLINKS_MAX
from worker_agent.common.sandbox.bubblewrap import WORKSPACE

IS_POSIX = sys.platform != "win32"
DEPTH_MAX = 100
LEASE_S_MAX = 5.0
"""How long an opening waits for a lease. We take them for an instant, but a starting child can keep one in its copy."""
_FLAGS = sum(getattr(os, name, 0) for name in ("O_NOFOLLOW", "O_NONBLOCK", "O_BINARY"))
_GONE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENXIO, errno.EISDIR, errno.EINVAL)
"""The `errno` values that mean that a directory entry was removed, or changed its type, since it was listed."""
_NOT_ON_WINDOWS = re.compile(r'.*[\\:*?"<>|\0-\x1f].*|.*[. ]|(con|prn|aux|nul|com\d|lpt\d)(\..*)?', re.I | re.S)


@dataclass(frozen=True)
class FileInfo:
    """An entry of a directory."""

    name: str
    """The entry's name. Bytes that are not UTF-8 become U+FFFD, so that a step can return the name."""
    kind: Literal["file", "directory", "link", "other"]
    size_bytes: int
    """The size of a regular file, and 0 for any other kind of entry."""


@dataclass(frozen=True)
class Directory:
    """An open directory. Windows cannot open one, but has no sandbox either, so there it is only a path."""

    path: str
    descriptor: int | None = None
    """The directory's file descriptor, to pass as `dir_fd` together with the result of `entry`. None on Windows."""

    def entry(self, name: str) -> str:
        """Return the path of an entry for an `os` call: its name if there is a `descriptor`, or else its full path."""
        if not IS_POSIX and _NOT_ON_WINDOWS.fullmatch(name):
            raise OSError(errno.EINVAL, "Windows does not allow this name", name)
        return name if self.descriptor is not None else os.path.join(self.path, name)

    def status(self, name: str) -> os.stat_result:
        """Return the `lstat` result of an entry, which does not follow a symbolic link."""
        return os.lstat(self.entry(name), dir_fd=self.descriptor)

    def statuses(self) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the name and status of each entry."""
        with os.scandir(self.path if self.descriptor is None else self.descriptor) as found:
            for each in found:
                try:
                    yield each.name, self.status(each.name)
                except FileNotFoundError:
                    continue

    def child(self, name: str) -> Directory:
        """Open a subdirectory without following a symbolic link, and give its owner full permissions on it."""
        path = os.path.join(self.path, name)
        if sys.platform == "win32":
            status = self.status(name)
            if not stat.S_ISDIR(status.st_mode) or status.st_reparse_tag:
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), name)
            return Directory(path)
        descriptor = self._open(name, os.O_RDONLY | os.O_DIRECTORY, 0o700)
        mode = os.fstat(descriptor).st_mode
        if mode & 0o700 != 0o700:
            os.fchmod(descriptor, mode & 0o777 | 0o700)
        return Directory(path, descriptor)

    @contextmanager
    def file(self, name: str, flags: int) -> Iterator[int]:
        """Open a regular file in this directory with the `os.open` flags, and yield its file descriptor."""
        descriptor = self.open(name, flags)
        try:
            check_regular(os.fstat(descriptor), name)
            yield descriptor
        finally:
            os.close(descriptor)

    def open(self, name: str, flags: int) -> int:
        """Return a new descriptor for an entry of any kind but a link."""
        return self._open(name, flags, 0o600 if flags & (os.O_RDWR | os.O_WRONLY) else 0o400)

    def close(self) -> None:
        """Close the directory's file descriptor, if it has one."""
        if self.descriptor is not None:
            os.close(self.descriptor)

    def _open(self, name: str, flags: int, needed_mode: int) -> int:
        """Open an entry, even if a program has taken its owner's permissions away."""
        try:
            return self._open_after_lease(name, flags)
        except PermissionError:
            mode = self.status(name).st_mode & 0o777 | needed_mode
            with suppress(NotImplementedError, ValueError):  # It has just become a link.
                os.chmod(self.entry(name), mode, dir_fd=self.descriptor, follow_symlinks=not IS_POSIX)
            return self._open_after_lease(name, flags)

    def _open_after_lease(self, name: str, flags: int) -> int:
        deadline_s = time.monotonic() + LEASE_S_MAX
        while True:
            try:
                return os.open(self.entry(name), flags | _FLAGS, 0o644, dir_fd=self.descriptor)
            except BlockingIOError:
                if time.monotonic() >= deadline_s:
                    raise
                time.sleep(0.001)


def check_regular(status: os.stat_result, name: str) -> None:
    """Raise OSError unless an entry is a regular file."""
    if stat.S_ISDIR(status.st_mode):
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), name)
    if not stat.S_ISREG(status.st_mode):
        raise OSError(errno.ENXIO, "Not a regular file", name)


def open_root(root: str) -> Directory:
    """Open a workspace's root directory. Its path is trusted, because sandboxed programs cannot change it."""
    return Directory(os.path.dirname(root)).child(os.path.basename(root))


class _OpenDirectory(NamedTuple):
    path: str
    directory: Directory


class Cursor:
    """Opens the paths of one tree. It keeps the last directory and those above it open, as the next path is near."""

    def __init__(self, root: str) -> None:
        self.root = root
        self._trail: list[_OpenDirectory] = []
        """From the root down."""

    def open(self, path: str) -> Directory:
        """Open a directory by its relative path. It stays open until the next call."""
        trail = self._trail
        if not trail:
            trail.append(_OpenDirectory("", open_root(self.root)))
        while trail[-1].path != path:
            current = trail[-1]
            prefix = f"{current.path}/" if current.path else ""
            if path.startswith(prefix):
                name = path.removeprefix(prefix).partition("/")[0]
                trail.append(_OpenDirectory(prefix + name, current.directory.child(name)))
            else:
                trail.pop().directory.close()
        return trail[-1].directory

    def locate(self, path: str) -> tuple[Directory, str]:
        """Return the open directory that holds a path, and the path's name in it."""
        directory, _, name = path.rpartition("/")
        return self.open(directory), name

    def close(self) -> None:
        """Close the directories that are open."""
        while self._trail:
            self._trail.pop().directory.close()


@contextmanager
def unless_gone() -> Iterator[None]:
    """Leave the block without an error if an entry was removed, or changed its type, since it was listed."""
    try:
        yield
    except OSError as error:
        if error.errno not in _GONE:
            raise


def read_file(root: str, path: str, bytes_max: int) -> bytes:
    """Return the content of a file."""
    with _resolve(root, path) as (directory, name, _), directory.file(name, os.O_RDONLY) as descriptor:
        size_bytes = os.fstat(descriptor).st_size
        if size_bytes > bytes_max:
            raise OSError(errno.EFBIG, f"The file has {size_bytes} bytes, over bytes_max = {bytes_max}")
        with open(descriptor, "rb", closefd=False) as file:
            return file.read(size_bytes)


def write_file(root: str, path: str, data: bytes, appends: bool) -> str:
    """Write a file, and create the directories above it. Return its resolved path."""
    flags = os.O_WRONLY | os.O_CREAT | (os.O_APPEND if appends else os.O_TRUNC)
    with (
        _resolve(root, path, creates=True) as (directory, name, resolved),
        directory.file(name, flags) as descriptor,
        open(descriptor, "wb", closefd=False) as file,
    ):
        file.write(data)
    return resolved


def list_directory(root: str, path: str) -> list[FileInfo]:
    """Return the entries of a directory, sorted by name."""
    with _resolve(root, f"{path or '.'}/.") as (directory, _, _):
        return [_describe(*each) for each in sorted(directory.statuses())]


def _describe(name: str, status: os.stat_result) -> FileInfo:
    name = os.fsencode(name).decode(errors="replace")
    if stat.S_ISREG(status.st_mode):
        return FileInfo(name, "file", status.st_size)
    if stat.S_ISDIR(status.st_mode):
        return FileInfo(name, "directory", 0)
    return FileInfo(name, "link" if stat.S_ISLNK(status.st_mode) else "other", 0)


def delete_entry(root: str, path: str) -> str:
    """Remove a file, a link or an empty directory. Return its resolved path."""
    with _resolve(root, path.rstrip("/"), follows=False) as (directory, name, resolved):
        remove = os.rmdir if stat.S_ISDIR(directory.status(name).st_mode) else os.unlink
        remove(directory.entry(name), dir_fd=directory.descriptor)
    return resolved


class _Resolved(NamedTuple):
    parent: Directory
    name: str
    path: str
    """The path from the workspace's root, through no link."""


@contextmanager
def _resolve(root: str, path: str, *, creates: bool = False, follows: bool = True) -> Iterator[_Resolved]:
    """Resolve a path inside the workspace as a sandboxed program would, and yield the open parent and the last name.

    `creates` creates missing parents. `follows` follows a symbolic link in the last name. Errors name `path`.
    """
    trail = [open_root(root)]
    trail_names: list[str] = []
    try:
        names = _names(path)
        links = 0
        while names:
            if len(names) + len(trail) > 2 * DEPTH_MAX:
                raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG))
            name = names.pop(0)
            directory = trail[-1]
            if name == ".":
                continue
            if name == "..":
                if len(trail) == 1:
                    raise _outside()
                trail.pop().close()
                trail_names.pop()
                continue
            # `follows` concerns only the last name.
            target = _target(directory, name) if names or follows else ""
            if target:
                links += 1
                if links > SYMLINKS_MAX:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
                names = _names(target) + names
                while posixpath.isabs(target) and len(trail) > 1:
                    trail.pop().close()
                    trail_names.pop()
            elif names:
                with suppress(FileExistsError):
                    if creates:
                        os.mkdir(directory.entry(name), 0o755, dir_fd=directory.descriptor)
                trail.append(directory.child(name))
                trail_names.append(name)
        name = "." if name == ".." else name
        yield _Resolved(trail[-1], name, "/".join([*trail_names, name]))
    except OSError as error:
        raise OSError(error.errno, error.strerror, path) from None
    finally:
        for directory in trail:
            directory.close()


def _names(path: str) -> list[str]:
    """Split a path. An absolute one must be in the workspace, and becomes relative to that."""
    names = [name for name in path.split("/") if name]
    if posixpath.isabs(path):
        if not names or f"/{names[0]}" != WORKSPACE:
            raise _outside()
        del names[0]
    return names or ["."]


def _target(directory: Directory, name: str) -> str:
    """Return the target of a link, or "" for anything else."""
    try:
        return os.readlink(directory.entry(name), dir_fd=directory.descriptor)
    except OSError:
        return ""


def _outside() -> OSError:
    return PermissionError(errno.EACCES, f"The path leads outside {WORKSPACE}")
