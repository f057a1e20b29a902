"""Read and change the files of a local copy. Everything here blocks.

A program may change the tree at any moment, and can reach less than this process. So every call names one entry of an
open directory, and none follows a link.

A file is read again unless its inode, size, modification time and change time are as before. No program can set the
change time, but it has a coarse clock, so it is trusted only once that clock has moved on.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections import Counter, defaultdict
from collections.abc import Container, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

from coordinator.common.model.errors import InvalidRequest
from worker_agent.process.supervision.links import Links
from worker_agent.sdk.errors import WorkspaceTooLarge
from worker_agent.sdk.temporary import is_within, roots_of
from worker_agent.sdk.workspace.manifest import CHUNK_BYTES, Entry, ancestors, chunk_hash, stays_inside

NAME = "workspace"
DEPTH_MAX = 100
PATH_BYTES_MAX = 1024
TICK_S_MAX = 0.02
_GONE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENXIO, errno.EINVAL)
"""An entry was removed, or replaced by another kind, since it was listed."""

Listing = dict[str, os.stat_result]
"""By relative path. A directory comes before its entries."""
Missing = dict[str, list[tuple[str, int]]]
"""For each chunk, the files and offsets that need it."""


class Limits(NamedTuple):
    """See `WorkspaceSettings`."""

    bytes_max: int
    files_max: int


class _Content(NamedTuple):
    signature: tuple[int, int, int, int]
    chunks: tuple[str, ...]


class Tree:
    """The directory `NAME` in a private parent. One thread at a time may use it. Methods raise OSError."""

    def __init__(self) -> None:
        self.path = ""
        self.parent = -1
        """The descriptor of the parent. It and `path` are set while a task has the copy."""
        self.links = Links()
        """Those of the attempt that has the copy."""
        self.left_out: dict[str, str] = {}
        """What the last `read` did not store, and why."""
        self._known: dict[str, _Content] = {}
        self._recent: set[str] = set()
        self._directory: tuple[str, int] | None = None

    def scan(self, limits: Limits) -> Listing:
        """List the tree. Raises WorkspaceTooLarge at the first entry beyond a limit."""
        listing, size_bytes, pending = Listing(), 0, [""]
        os.fchmod(self.parent, 0o700)
        with suppress(FileExistsError):
            os.mkdir(NAME, 0o700, dir_fd=self.parent)
        if not stat.S_ISDIR(os.lstat(NAME, dir_fd=self.parent).st_mode):
            raise InvalidRequest("the workspace was replaced by a file or link; change only what is inside it")
        with self.operation():
            while pending:
                for path, status in self._list(pending.pop()):
                    listing[path] = status
                    if stat.S_ISDIR(status.st_mode):
                        pending.append(path)
                    elif stat.S_ISREG(status.st_mode):
                        size_bytes += status.st_size
                    _check(path, len(listing), size_bytes, limits)
        self._known = {path: content for path, content in self._known.items() if path in listing}
        return listing

    def read(self, listing: Listing, entries: dict[str, Entry], stored: Container[str]) -> Iterator[tuple[str, bytes]]:
        """Fill `entries`, and yield the hash and data of every chunk that may not be among the stored ones.

        Raises:
            InvalidRequest: A file has a hard link outside the tree.
        """
        self.left_out, now_ns = {}, 0
        names = Counter(status.st_ino for status in listing.values() if status.st_nlink > 1)
        for path, status in listing.items():
            if stat.S_ISDIR(status.st_mode):
                entries[path] = Entry("directory", status.st_mode & 0o777 | 0o700)
            elif stat.S_ISLNK(status.st_mode):
                with _unless_gone():
                    self._read_link(path, entries)
            elif not stat.S_ISREG(status.st_mode):
                self.left_out[path] = "it is a socket, pipe or device"
            elif status.st_nlink > max(1, names[status.st_ino]):
                raise InvalidRequest(f"{path!r:.200} is a hard link to a file outside the workspace; copy it instead")
            elif (chunks := self._unchanged(path, status)) is not None and all(each in stored for each in chunks):
                entries[path] = _file(status, status.st_size, chunks)
            else:
                now_ns = now_ns or self._next_tick()
                with _unless_gone():
                    yield from self._read_file(path, status, now_ns, entries)

    def read_chunk(self, path: str, index: int) -> bytes:
        """Return one chunk of a file, or nothing if the file is gone."""
        with _unless_gone(), self._open_file(path, os.O_RDONLY) as file:
            return os.pread(file, CHUNK_BYTES, index * CHUNK_BYTES)
        return b""

    def doubt_recent(self) -> None:
        """Read the files again that were last seen while the task ran. A write to mapped memory may change no time."""
        for path in self._recent:
            self._known.pop(path, None)
        self.trust_recent()

    def trust_recent(self) -> None:
        """Note that nothing was running when the files were last seen."""
        self._recent.clear()

    def prepare(self, listing: Listing, wanted: Mapping[str, Entry | None]) -> tuple[Missing, list[str]]:
        """Begin to make these paths as wanted, or remove them. Return what to `write`, and the files to `finish`."""
        missing, files, listing = defaultdict[str, list[tuple[str, int]]](list), [], dict(listing)
        with self.operation():
            doomed: dict[str, None] = {}
            for path, status in listing.items():
                if path.rpartition("/")[0] in doomed or (path in wanted and not self._fits(path, status, wanted[path])):
                    doomed[path] = None
            for path in reversed(doomed):
                directory, name = self._locate(path)
                (os.rmdir if stat.S_ISDIR(listing.pop(path).st_mode) else os.unlink)(name, dir_fd=directory)
            for path in sorted(wanted):
                found = listing.get(path)
                if (entry := wanted[path]) is None:
                    continue
                if entry.kind != "file":
                    self._make(path, entry, found)
                    continue
                chunks = self._unchanged(path, found) if found else ()
                if found and chunks == entry.chunks and _file(found, found.st_size, chunks or ()) == entry:
                    continue
                self._known.pop(path, None)
                with self._open_file(path, os.O_RDWR | os.O_CREAT) as file:
                    os.ftruncate(file, entry.size_bytes)
                    if chunks is None:
                        chunks = tuple(chunk_hash(data) for data in _chunks(file, entry.size_bytes))
                for index, chunk in enumerate(entry.chunks):
                    if chunks[index : index + 1] != (chunk,):
                        missing[chunk].append((path, index * CHUNK_BYTES))
                files.append(path)
        return missing, files

    def write(self, chunks: Mapping[str, bytes], missing: Missing) -> None:
        """Write chunks where they are missing."""
        with self.operation():
            for chunk, data in chunks.items():
                for path, offset in missing[chunk]:
                    with self._open_file(path, os.O_RDWR) as file:
                        written = 0
                        while written < len(data):
                            written += os.pwrite(file, data[written:], offset + written)

    def finish(self, files: Mapping[str, Entry]) -> None:
        """Give written files their modes and times."""
        written = {}
        with self.operation():
            for path, entry in files.items():
                with self._open_file(path, os.O_RDONLY) as file:
                    os.fchmod(file, entry.mode)
                    os.utime(file, ns=(entry.modified_ns, entry.modified_ns))
                    written[path] = _Content(_signature(os.fstat(file)), entry.chunks)
        now_ns = self._next_tick() if written else 0
        for path, content in written.items():
            self._remember(path, content, now_ns)

    @contextmanager
    def operation(self) -> Iterator[None]:
        """Close the directory that the block used last. `read` and `read_chunk` need this."""
        try:
            yield
        finally:
            self._close_directory()

    def _list(self, path: str) -> Iterator[tuple[str, os.stat_result]]:
        prefix = f"{path}/" if path else ""
        with _unless_gone(), os.scandir(self._open_directory(path)) as found:
            for each in found:
                try:
                    yield prefix + each.name, each.stat(follow_symlinks=False)
                except FileNotFoundError:
                    continue

    def _read_link(self, path: str, entries: dict[str, Entry]) -> None:
        directory, name = self._locate(path)
        if not stays_inside(path, target := os.readlink(name, dir_fd=directory)):
            link = os.path.join(self.path, path)
            try:
                real = os.path.realpath(link)
            except RecursionError:
                real = ""
            if not is_within(real, self.path):
                self.left_out[path] = "it is a link that leads outside"
                return
            target = os.path.relpath(real, os.path.dirname(link))  # The next copy has another path.
        entries[path] = Entry("link", target=target)

    def _read_file(
        self, path: str, listed: os.stat_result, now_ns: int, entries: dict[str, Entry]
    ) -> Iterator[tuple[str, bytes]]:
        self._known.pop(path, None)
        with self._open_file(path, os.O_RDONLY, listed.st_nlink) as file:
            status, chunks, size_bytes = os.fstat(file), [], 0
            for data in _chunks(file, listed.st_size):  # Only this size was checked against the limit.
                chunks.append(chunk_hash(data))
                size_bytes += len(data)
                yield chunks[-1], data
        entries[path] = _file(status, size_bytes, tuple(chunks))
        if size_bytes == status.st_size:
            self._remember(path, _Content(_signature(status), entries[path].chunks), now_ns)

    def _fits(self, path: str, status: os.stat_result, entry: Entry | None) -> bool:
        """Return whether what is at a path can become the entry without being removed first."""
        if entry is None:
            return False
        if entry.kind == "link":
            directory, name = self._locate(path)
            return stat.S_ISLNK(status.st_mode) and os.readlink(name, dir_fd=directory) == entry.target
        if entry.kind == "directory":
            return stat.S_ISDIR(status.st_mode)
        return stat.S_ISREG(status.st_mode) and status.st_nlink == 1

    def _make(self, path: str, entry: Entry, found: os.stat_result | None) -> None:
        if entry.kind == "link":
            directory, name = self._locate(path)
            with self.links.lock:
                self.links.admit_link(entry.target, directory, [self.path, *roots_of(self.links)])
                if not found:
                    os.symlink(entry.target, name, dir_fd=directory)
        elif not found:
            directory, name = self._locate(path)
            os.mkdir(name, 0o700, dir_fd=directory)
        if entry.kind == "directory" and (not found or stat.S_IMODE(found.st_mode) != entry.mode):
            os.fchmod(self._open_directory(path), entry.mode | 0o700)

    def _unchanged(self, path: str, status: os.stat_result) -> tuple[str, ...] | None:
        known = self._known.get(path)
        is_plain = status.st_mode & 0o7400 == 0o400  # Otherwise its stored mode is another.
        return known.chunks if known and is_plain and known.signature == _signature(status) else None

    def _remember(self, path: str, content: _Content, now_ns: int) -> None:
        if content.signature[-1] < now_ns:
            self._known[path] = content
            self._recent.add(path)

    def _next_tick(self) -> int:
        """Return the file system's time, after giving it a moment to advance."""

        def now_ns() -> int:
            os.utime(self.parent)
            return os.fstat(self.parent).st_ctime_ns

        first_ns, deadline_s = now_ns(), time.monotonic() + TICK_S_MAX
        while (last_ns := now_ns()) == first_ns and time.monotonic() < deadline_s:
            time.sleep(0.001)
        return last_ns

    def _locate(self, path: str) -> tuple[int, str]:
        directory, _, name = path.rpartition("/")
        return self._open_directory(directory), name

    def _open_directory(self, path: str) -> int:
        """Return a descriptor that lasts until the next call."""
        if self._directory and self._directory[0] == path:
            return self._directory[1]
        if not self._directory or self._directory[0] not in ("", *ancestors(path)):
            self._close_directory()
            self._directory = "", _open_subdirectory(self.parent, NAME)
        while (current := self._directory[0]) != path:
            name = path[len(current) :].removeprefix("/").partition("/")[0]
            child = _open_subdirectory(self._directory[1], name)
            self._close_directory()
            self._directory = f"{current}/{name}" if current else name, child
        return self._directory[1]

    def _close_directory(self) -> None:
        if self._directory:
            os.close(self._directory[1])
            self._directory = None

    @contextmanager
    def _open_file(self, path: str, flags: int, links_max: int = 1) -> Iterator[int]:
        directory, name = self._locate(path)
        file = _open(directory, name, flags | os.O_NONBLOCK, 0o600 if flags & os.O_RDWR else 0o400)
        try:
            if not stat.S_ISREG((status := os.fstat(file)).st_mode) or status.st_nlink > links_max:
                raise FileNotFoundError(errno.ENOENT, "The file was replaced", path)
            yield file
        finally:
            os.close(file)


def _open_subdirectory(parent: int, name: str) -> int:
    directory = _open(parent, name, os.O_RDONLY | os.O_DIRECTORY, 0o700)
    if (mode := os.fstat(directory).st_mode) & 0o700 != 0o700:
        os.fchmod(directory, mode & 0o777 | 0o700)
    return directory


def _open(directory: int, name: str, flags: int, needed_mode: int) -> int:
    """Open an entry, even if a program has taken its owner's permissions away."""
    attempt = partial(os.open, name, flags | os.O_NOFOLLOW, 0o600, dir_fd=directory)
    try:
        return attempt()
    except PermissionError:
        mode = os.lstat(name, dir_fd=directory).st_mode & 0o777
        with suppress(NotImplementedError, ValueError):  # It has just become a link.
            os.chmod(name, mode | needed_mode, dir_fd=directory, follow_symlinks=False)
        return attempt()


def _chunks(file: int, size_bytes: int) -> Iterator[bytes]:
    for offset in range(0, size_bytes, CHUNK_BYTES):
        if data := os.pread(file, min(CHUNK_BYTES, size_bytes - offset), offset):
            yield data
        if len(data) < CHUNK_BYTES:
            return


def _file(status: os.stat_result, size_bytes: int, chunks: tuple[str, ...]) -> Entry:
    return Entry("file", status.st_mode & 0o777 | 0o400, status.st_mtime_ns, size_bytes, "", chunks)


def _signature(status: os.stat_result) -> tuple[int, int, int, int]:
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _check(path: str, files: int, size_bytes: int, limits: Limits) -> None:
    if size_bytes > limits.bytes_max:
        problem, advice = f"over {limits.bytes_max} bytes", "delete files or raise workspace.bytes_max"
    elif files > limits.files_max:
        problem, advice = f"over {limits.files_max} files and directories", "delete some or raise workspace.files_max"
    elif len(path) > DEPTH_MAX and (path.count("/") >= DEPTH_MAX or len(os.fsencode(path)) > PATH_BYTES_MAX):
        problem, advice = f"a path of over {DEPTH_MAX} levels or {PATH_BYTES_MAX} bytes", "shorten it"
    else:
        return
    raise WorkspaceTooLarge(f"the workspace has {problem}, at {path!r:.100}; its last version is kept; {advice}")


@contextmanager
def _unless_gone() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in _GONE:
            raise
