"""Read and change the files of a local copy. Everything here blocks.

No link is followed, even if a program changes the tree meanwhile; see beneath.py.

A file is read again unless its inode, size, mode, modification time and change time are as before. No program can set
the change time, but it has a coarse clock, so it is trusted only once that clock has moved on.

A write through `mmap` changes the times only if its page was clean. So while steps are recorded, a file that has a
writer is flushed to disk before it is read.
"""

from __future__ import annotations

import os
import posixpath
import stat
import sys
import time
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from coordinator.common.runtime.files import sync_file
from worker_agent.common.sandbox.disk import NO_SPACE_TEXT, measure_spare_bytes
from worker_agent.errors import Outage
from worker_agent.runtime.workspace import descriptors, watch
from worker_agent.runtime.workspace.beneath import IS_POSIX, Cursor, unless_gone
from worker_agent.runtime.workspace.inventory import Inventory, Limits, Listing
from worker_agent.runtime.workspace.manifest import CHUNK_BYTES, FileEntry, chunk_hash, stays_inside

TICK_S_MAX = 0.02

Missing = dict[str, list[tuple[str, int]]]
"""The chunks that must be downloaded: for each chunk's hash, the (file path, offset) pairs to write it to."""
_Signature = tuple[int, int, int, int, int]


class _Content(NamedTuple):
    """A file's cached entry, which is valid while its `signature` (inode, size, mode, mtime, ctime) is unchanged."""

    signature: _Signature
    entry: FileEntry
    changed_ns: int


class Tree:
    """Scans, reads and updates the directory of a local workspace copy, which has a parent directory to itself.

    One thread at a time may use it. Methods raise OSError.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self.is_exposed = False
        """Whether the handler accesses the directory directly, through `ctx.workspace_path`.

        Its code would follow symbolic links, so those that lead outside the workspace are then not created on disk.
        """
        self.special: list[str] = []
        """The sockets and pipes that the last `read` did not store."""
        self._omitted: dict[str, FileEntry] = {}
        """The symbolic links that belong to the stored version but were not created on disk, by path."""
        self._known: dict[str, _Content] = {}
        self._recent: set[str] = set()
        """The paths in `_known` that were cached while the task ran, and so may have changed unnoticed."""
        self._cursor = Cursor(path)
        self._inventory = Inventory(self._cursor)
        self._is_altered = False
        """Whether `prepare` has changed anything since `create_and_scan`."""
        self._finds_writers = False
        self._may_be_locked: bool | None = None
        """Whether the handler may have locks on its files. None if that depends on what it has left open."""

    def begin(self, *, is_exposed: bool) -> None:
        """Set `is_exposed` and forget the omitted links, when the workspace is opened."""
        self.is_exposed = is_exposed
        self._omitted = {}

    def hand_over(self) -> None:
        """Note that the handler uses the directory from now until the next `scan`."""
        self._may_be_locked = True

    def end(self) -> None:
        """Stop watching and free the listing, when the workspace is closed. It is quick after `scan`."""
        self._inventory.stop_watching()
        self._inventory = Inventory(self._cursor)
        self._finds_writers = False

    def close_files(self) -> None:
        """Close the descriptors that were set aside for an exposed tree, except for files that the handler has open."""
        if self.is_exposed:
            descriptors.close_unshared()

    def create_and_scan(self, limits: Limits) -> Listing:
        """Like `scan`, for a copy that is about to be restored. It may be new, or have been deleted meanwhile."""
        copy_directory = Path(self.path).parent
        for directory in (copy_directory.parent, copy_directory, Path(self.path)):
            directory.mkdir(0o700, parents=True, exist_ok=True)
        self._is_altered = False
        return self.scan(limits)

    def begin_steps(self, limits: Limits) -> None:
        """Watch the tree, where that is possible. It must have just been restored, and not been used since."""
        if not self._can_be_watched:
            return
        if self._is_altered:
            self.scan(limits)
        self._inventory.allow_watching(is_exposed=self.is_exposed)
        self._finds_writers = True

    def scan(self, limits: Limits) -> Listing:
        """List the whole tree, and stop watching it. Raises WorkspaceTooLarge at the first entry beyond a limit."""
        self._inventory.stop_watching()
        self._finds_writers = False
        self._may_be_locked = None
        return self.update(limits)

    def update(self, limits: Limits) -> Listing:
        """Like `scan`, but a tree that is watched is listed only where it may have changed."""
        self._check_exists()
        with self.operation():
            self._inventory.update(limits)
        listing = self._inventory.listing
        changed = self._inventory.changed
        for path in list(self._known) if changed is None else changed:
            if path not in listing:
                self._known.pop(path, None)
        return listing

    def is_unchanged(self) -> bool:
        """Return whether the tree is certainly as it was at `mark_stored`. An event loop may call this."""
        return self._inventory.changed == set() and self._inventory.watch.is_quiet()

    def mark_stored(self) -> None:
        """Note that the changes from `read` are stored. The next call gets that version as `old`."""
        self._inventory.changed = set()

    def read(
        self, old: Mapping[str, FileEntry], changes: dict[str, FileEntry | None], stored: Container[str]
    ) -> Iterator[tuple[str, bytes]]:
        """Compare the last listing with `old`, and yield the hash and data of every chunk that may not be stored.

        `changes` gets each entry that differs, and None for each that is gone.
        """
        listing = self._inventory.listing
        changed = self._inventory.changed
        paths: Iterable[str] = [*listing, *(old.keys() - listing.keys())] if changed is None else sorted(changed)
        entries: dict[str, FileEntry] = {}
        self.special = []
        now_ns = 0
        for path in paths:
            status = listing.get(path)
            if status is None:
                continue
            if stat.S_ISDIR(status.st_mode):
                entries[path] = FileEntry("directory", status.st_mode & 0o777 | 0o700)
            elif stat.S_ISLNK(status.st_mode):
                with unless_gone():
                    self._read_link(path, entries)
            elif not stat.S_ISREG(status.st_mode):
                self.special.append(path)
            else:
                known = self._unchanged(path, status)
                if known and _are_stored(known.chunks, old.get(path), stored):
                    entries[path] = known
                    continue
                now_ns = now_ns or self._next_tick()
                with unless_gone():
                    yield from self._read_file(path, status, now_ns, entries)
        changes.update({path: entries.get(path) for path in paths if entries.get(path) != old.get(path)})
        self._keep_omitted(old, changes)
        self._check_exists()

    def _keep_omitted(self, old: Mapping[str, FileEntry], changes: dict[str, FileEntry | None]) -> None:
        """Keep each omitted link for as long as its directory stays, unless something has taken its place."""
        for path, link in self._omitted.items():
            if path in self._inventory.listing and changes.get(path, old.get(path)):
                continue
            directory = posixpath.dirname(path)
            parent = changes.get(directory, old.get(directory))
            has_directory = not directory or (parent and parent.kind == "directory")
            changes[path] = link if has_directory else None
            if changes[path] == old.get(path):
                del changes[path]

    def read_chunk(self, path: str, index: int) -> bytes:
        """Return one chunk of a file, or nothing if the file is gone."""
        with unless_gone(), self._open(path, os.O_RDONLY) as file:
            return _read_at(file, CHUNK_BYTES, index * CHUNK_BYTES)
        return b""

    def doubt_recent(self) -> None:
        """Drop the chunk hashes that were cached while the task ran, so that those files are read again.

        A write through `mmap` may change neither mtime nor ctime.
        """
        for path in self._recent:
            self._known.pop(path, None)
        self.trust_recent()

    def trust_recent(self) -> None:
        """Mark all cached chunk hashes as reliable, because nothing could write to the files when they were cached."""
        self._recent.clear()

    def prepare(self, listing: Listing, wanted: Mapping[str, FileEntry | None]) -> tuple[Missing, list[str]]:
        """Create, resize or remove paths to match `wanted`, in which None means removal.

        No content is written yet. Return the missing chunks for `write`, and the paths of the files for `finish`.
        """
        omitted = {path: entry for path, entry in wanted.items() if entry and self._is_omitted(path, entry)}
        if self._inventory.changed is not None:  # No event reports these.
            self._inventory.changed.update(omitted, (path for path in self._omitted if path in wanted))
        self._omitted = {path: entry for path, entry in self._omitted.items() if path not in wanted} | omitted
        wanted = {**wanted, **dict.fromkeys(omitted)}  # They must not be on the disk.
        missing: Missing = defaultdict(list)
        files = []
        with self.operation():
            remaining = self._remove_obstacles(listing, wanted)
            for path in sorted(wanted):  # A directory comes before its entries.
                entry = wanted[path]
                found = remaining.get(path)
                if entry is None:
                    continue
                if entry.kind != "file":
                    self._make(path, entry, found)
                elif not found or self._unchanged(path, found) != entry:
                    self._prepare_file(path, entry, found, missing)
                    files.append(path)
        return missing, files

    def _remove_obstacles(self, listing: Listing, wanted: Mapping[str, FileEntry | None]) -> Listing:
        """Recursively remove the paths that `wanted` deletes or that cannot be updated in place. Return the rest."""
        doomed = Listing()
        remaining = Listing()
        for path, status in listing.items():
            is_in_doomed = path.rpartition("/")[0] in doomed
            if is_in_doomed or (path in wanted and not self._fits(path, status, wanted[path])):
                doomed[path] = status
            else:
                remaining[path] = status
        for path, status in reversed(doomed.items()):
            self._is_altered = True
            directory, name = self._cursor.locate(path)
            remove = os.rmdir if stat.S_ISDIR(status.st_mode) else os.unlink
            remove(directory.entry(name), dir_fd=directory.descriptor)
        return remaining

    def _prepare_file(self, path: str, entry: FileEntry, found: os.stat_result | None, missing: Missing) -> None:
        """Give a file its size, and add the chunks that it lacks to `missing`."""
        self._is_altered = True
        known = self._unchanged(path, found) if found else None
        present = known.chunks if known else ()
        self._known.pop(path, None)
        with self._open(path, os.O_RDWR | os.O_CREAT) as file:
            os.ftruncate(file, entry.size_bytes)
            if found and not known:
                present = tuple(chunk_hash(data) for data in _chunks(file, entry.size_bytes))
        for index, chunk in enumerate(entry.chunks):
            if index >= len(present) or present[index] != chunk:
                missing[chunk].append((path, index * CHUNK_BYTES))

    def require_space(self, size_bytes: int) -> None:
        """Raise Outage if writing this much would leave too little of the disk to the shards."""
        if size_bytes > measure_spare_bytes(self.path):
            raise Outage(NO_SPACE_TEXT)

    def write(self, chunks: Mapping[str, bytes], missing: Missing) -> None:
        """Write chunks where they are missing. Raises Outage if the disk is short of space."""
        self.require_space(sum(len(data) * len(missing[chunk]) for chunk, data in chunks.items()))
        with self.operation():
            for chunk, data in chunks.items():
                for path, offset in missing[chunk]:
                    with self._open(path, os.O_RDWR) as file:
                        os.lseek(file, offset, os.SEEK_SET)
                        written = 0
                        while written < len(data):
                            written += os.write(file, data[written:])

    def finish(self, files: Mapping[str, FileEntry]) -> None:
        """Set the mode and mtime of restored files, and cache their chunk hashes."""
        written = {}
        self.close_files()  # A file that is open for writing cannot be executed, and would have to be flushed.
        with self.operation():
            for path, entry in files.items():
                if sys.platform == "win32":
                    os.utime(os.path.join(self.path, path), ns=(entry.modified_ns, entry.modified_ns))
                    continue
                with self._open(path, os.O_RDONLY) as file:
                    os.fchmod(file, entry.mode)
                    os.utime(file, ns=(entry.modified_ns, entry.modified_ns))
                    self._flush_mappings(file, path)
                    status = os.fstat(file)
                    written[path] = _content(status, _file(status, status.st_size, entry.chunks))
        now_ns = self._next_tick() if written else 0
        for path, content in written.items():
            self._remember(path, content, now_ns)

    @contextmanager
    def operation(self) -> Iterator[None]:
        """Close the cached directories when the block ends. Call `read` and `read_chunk` inside this block."""
        try:
            yield
        finally:
            self._cursor.close()

    def _open(self, path: str, flags: int) -> AbstractContextManager[int]:
        directory, name = self._cursor.locate(path)
        if self.is_exposed and IS_POSIX:
            if self._may_be_locked is None:  # It is outside its block, and so opens no further file.
                self._may_be_locked = descriptors.is_any_open(self._inventory.listing.values())
            if self._may_be_locked:
                return descriptors.shared_file(directory, name, flags, has_leases=self._has_leases)
        return directory.file(name, flags)

    def _check_exists(self) -> None:
        """Raise OSError if the whole copy has been deleted, so that this is not stored as a deletion of its files."""
        if os.path.isdir(self.path):
            return
        if self.is_exposed and os.path.isdir(os.path.dirname(self.path)):  # The handler has deleted all its files.
            os.mkdir(self.path, 0o700)
            return
        raise OSError(f"the workspace's copy in {self.path} was deleted while it was in use; its last version is kept")

    @cached_property
    def _can_be_watched(self) -> bool:
        return watch.is_supported(os.path.dirname(self.path))

    @cached_property
    def _has_leases(self) -> bool:
        return descriptors.supports_leases(os.path.dirname(self.path))

    def _flush_mappings(self, file: int, path: str) -> None:
        """Make the next write through a mapping change the file's times."""
        if self._finds_writers and self._inventory.watch.add_file(file, path):
            sync_file(file)

    def _read_link(self, path: str, entries: dict[str, FileEntry]) -> None:
        target = self._link_target(path)
        if self.is_exposed and target.startswith(self.path + os.sep):  # The next copy has another path.
            target = os.path.relpath(target, os.path.dirname(os.path.join(self.path, path)))
        entries[path] = FileEntry("link", target=target)

    def _link_target(self, path: str) -> str:
        directory, name = self._cursor.locate(path)
        return os.readlink(directory.entry(name), dir_fd=directory.descriptor)

    def _is_omitted(self, path: str, entry: FileEntry) -> bool:
        return entry.kind == "link" and (not IS_POSIX or (self.is_exposed and not stays_inside(path, entry.target)))

    def _read_file(
        self, path: str, listed: os.stat_result, now_ns: int, entries: dict[str, FileEntry]
    ) -> Iterator[tuple[str, bytes]]:
        self._known.pop(path, None)
        with self._open(path, os.O_RDONLY) as file:
            self._flush_mappings(file, path)
            status = os.fstat(file)
            chunks = []
            size_bytes = 0
            for data in _chunks(file, listed.st_size):  # Only this size was checked against the limit.
                chunks.append(chunk_hash(data))
                size_bytes += len(data)
                yield chunks[-1], data
        entries[path] = _file(status, size_bytes, tuple(chunks))
        if size_bytes == status.st_size:
            self._remember(path, _content(status, entries[path]), now_ns)

    def _fits(self, path: str, status: os.stat_result, entry: FileEntry | None) -> bool:
        """Return whether what is at a path can become the entry without being removed first."""
        if entry is None:
            return False
        if entry.kind == "link":
            return stat.S_ISLNK(status.st_mode) and self._link_target(path) == entry.target
        if entry.kind == "directory":
            return stat.S_ISDIR(status.st_mode)
        return stat.S_ISREG(status.st_mode) and status.st_nlink == 1

    def _make(self, path: str, entry: FileEntry, found: os.stat_result | None) -> None:
        if not found:
            self._is_altered = True
            directory, name = self._cursor.locate(path)
            if entry.kind == "link":
                os.symlink(entry.target, name, dir_fd=directory.descriptor)
            else:
                os.mkdir(directory.entry(name), 0o700, dir_fd=directory.descriptor)
        if entry.kind == "directory" and (not found or stat.S_IMODE(found.st_mode) != entry.mode):
            self._is_altered = True
            descriptor = self._cursor.open(path).descriptor
            if descriptor is not None:  # Windows has neither descriptors of directories nor modes.
                os.fchmod(descriptor, entry.mode | 0o700)

    def _unchanged(self, path: str, status: os.stat_result) -> FileEntry | None:
        """Return a file's entry, or None if it has to be read to find out."""
        known = self._known.get(path)
        is_plain = status.st_mode & 0o7400 == 0o400  # Otherwise its stored mode is another.
        return known.entry if known and is_plain and known.signature == _signature(status) else None

    def _remember(self, path: str, content: _Content, now_ns: int) -> None:
        if IS_POSIX and content.changed_ns < now_ns:  # Windows has no change time.
            self._known[path] = content
            self._recent.add(path)

    def _next_tick(self) -> int:
        """Return the file system's time, after giving it a moment to advance."""
        parent = os.path.dirname(self.path)

        def now_ns() -> int:
            os.utime(parent)
            return os.stat(parent).st_ctime_ns

        first_ns = now_ns()
        deadline_s = time.monotonic() + TICK_S_MAX
        while True:
            last_ns = now_ns()
            if last_ns != first_ns or time.monotonic() >= deadline_s:
                return last_ns
            time.sleep(0.001)


def _read_at(file: int, size_bytes: int, offset: int) -> bytes:
    os.lseek(file, offset, os.SEEK_SET)  # Windows has no pread.
    return os.read(file, size_bytes)


def _chunks(file: int, size_bytes: int) -> Iterator[bytes]:
    for offset in range(0, size_bytes, CHUNK_BYTES):
        data = _read_at(file, min(CHUNK_BYTES, size_bytes - offset), offset)
        if data:
            yield data
        if len(data) < CHUNK_BYTES:
            return


def _file(status: os.stat_result, size_bytes: int, chunks: tuple[str, ...]) -> FileEntry:
    mode = status.st_mode & 0o777 | 0o400
    return FileEntry("file", mode=mode, modified_ns=status.st_mtime_ns, size_bytes=size_bytes, chunks=chunks)


def _content(status: os.stat_result, entry: FileEntry) -> _Content:
    return _Content(_signature(status), entry, changed_ns=status.st_ctime_ns)


def _signature(status: os.stat_result) -> _Signature:
    return status.st_ino, status.st_size, status.st_mode, status.st_mtime_ns, status.st_ctime_ns


def _are_stored(chunks: tuple[str, ...], old: FileEntry | None, stored: Container[str]) -> bool:
    return (old is not None and old.chunks == chunks) or all(each in stored for each in chunks)
