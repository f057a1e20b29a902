"""A simulated worker's disk: real files, with a record of what has been synced.

A killed process loses nothing that it has written. A power cut loses any part of the unsynced bytes of the commit log
and of SQLite's write-ahead logs (WALs), and may erase high-water marks. Directory changes are durable at once;
test_store_power.py and test_commit_power.py cover their loss.
"""

from __future__ import annotations

import errno
import os
import random
import secrets
import shutil
import struct
import tempfile
from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from coordinator.common.runtime import files
from tests.sim.raft.disk import Ended
from worker_agent.cluster.session import driver
from worker_agent.cluster.storage import commit_log, queue, split_merge, store
from worker_agent.cluster.storage.commit_log import CommitLog
from worker_agent.cluster.storage.database import DatabaseWriter, SyncFailed, check_free_space
from worker_agent.cluster.storage.files import sidecar_path
from worker_agent.cluster.storage.store import ShardStore

MEMORY = Path("/dev/shm")
MEMORY_BYTES_MIN = 256 << 20
CHUNK_BYTES = 600
LOG_GROWTH_BYTES = 1_000
"""Both are small, so that a copy takes several chunks and the commit log notices a full disk."""

# See https://www.sqlite.org/walformat.html.
WAL_HEADER_BYTES = 32
WAL_FRAME_HEADER_BYTES = 24
WAL_SALT = slice(16, 24)
WAL_INDEX = struct.Struct("=14xHI12x8s")
"""Page size, number of committed frames, and salt."""


class Disk:
    """One worker's data directory."""

    def __init__(self, path: Path, rng: random.Random) -> None:
        self.path = path
        self.rng = rng
        self.is_full = False
        self.is_failing = False
        """Syncs fail with an I/O error."""
        self.syncs_left: int | None = None
        """If set, the running thread ends instead of making any further sync."""
        self.stores: list[ShardStore] = []
        self.logs: list[CommitLog] = []
        """Everything that the current process has opened."""
        self._synced_wal_bytes: dict[bytes, int] = {}
        """By salt, which follows a WAL through renames and changes when SQLite restarts it."""
        self._overwritten: dict[int, list[tuple[int, bytes]]] = {}
        """The offset and previous content of each unsynced commit log write, by inode."""

    def require_space(self) -> None:
        """Raise OSError if the disk is full."""
        if self.is_full:
            raise OSError(errno.ENOSPC, "No space left on device")

    def add_log(self, log: CommitLog) -> None:
        """Record a new commit log, which may reuse the inode of a deleted one."""
        self.logs.append(log)
        self._overwritten.pop(log._path.stat().st_ino, None)

    def before_log_write(self, log: CommitLog, offset: int, size: int) -> None:
        """Remember what a write replaces. Only extending the file needs free space."""
        with log._path.open("rb", buffering=0) as file:
            file.seek(offset)
            if len(previous := file.read(size)) < size:
                self.require_space()
            self._overwritten.setdefault(os.fstat(file.fileno()).st_ino, []).append((offset, previous))

    def sync(self, descriptor: int) -> None:
        """Replace `os.fsync`."""
        self._before_sync()
        if self.is_failing:
            raise OSError(errno.EIO, "Input/output error")
        status = os.fstat(descriptor)
        self._overwritten.pop(status.st_ino, None)
        # Only a store that is opening syncs its WAL from Python.
        for path in (each.path for each in self.stores[-1:]):
            if (wal := sidecar_path(path, "wal")).exists() and os.path.samestat(status, wal.stat()):
                self.sync_wal(path)

    def sync_wal(self, path: Path) -> None:
        """Record that the committed transactions of the open database at `path` are durable."""
        self._before_sync()
        with sidecar_path(path, "shm").open("rb", buffering=0) as index:
            page_bytes, frames, salt = WAL_INDEX.unpack(index.read(WAL_INDEX.size))
        self._synced_wal_bytes[salt] = WAL_HEADER_BYTES + frames * (WAL_FRAME_HEADER_BYTES + page_bytes)

    def _before_sync(self) -> None:
        if self.syncs_left is not None:
            self.syncs_left -= 1
            if self.syncs_left < 0:
                raise Ended

    def close_files(self) -> None:
        """Release the files of a process that has ended, without flushing anything."""
        while self.stores:
            self.stores[-1].close(checkpoints=False)
        while self.logs:
            self.logs.pop().close()

    def lose_power(self) -> list[str]:
        """Discard a random part of the unsynced data, and return the kind of each file that lost some."""
        torn = []
        for path in sorted(self.path.rglob("*")):
            if path.name.endswith("-shm") or (path.name.endswith("-mark") and self.rng.random() < 0.5):
                path.unlink()
            elif path.name.endswith("-wal") and self._tear_wal(path):
                torn.append("WAL")
            elif path.name.endswith("log") and self._tear_log(path):
                torn.append("commit log")
        return torn

    def _tear_wal(self, path: Path) -> bool:
        with path.open("r+b") as file:
            salt, size = file.read(WAL_HEADER_BYTES)[WAL_SALT], file.seek(0, os.SEEK_END)
            synced = self._synced_wal_bytes.get(salt, 0)
            return file.truncate(self.rng.choice((synced, self.rng.randint(synced, size), size))) < size

    def _tear_log(self, path: Path) -> bool:
        writes = self._overwritten.pop(path.stat().st_ino, [])
        with path.open("r+b") as file:
            for offset, previous in reversed(writes):
                kept = self.rng.choice((0, self.rng.randint(0, len(previous)), len(previous)))
                file.seek(offset + kept)
                file.write(previous[kept:])
        return bool(writes)


@contextmanager
def scratch_directory() -> Iterator[None]:
    """Work in a temporary directory. Paths appear in Raft commands, so they must be relative to be reproducible."""
    in_memory = os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free > MEMORY_BYTES_MIN
    with tempfile.TemporaryDirectory(prefix="sim-", dir=MEMORY if in_memory else None) as directory, chdir(directory):
        yield


def intercept(patch: pytest.MonkeyPatch, owner: object, name: str, hook: Callable[..., Any]) -> None:
    """Route the calls of a function or method to `hook`, which gets the original as its first argument."""
    original = getattr(owner, name)
    patch.setattr(owner, name, lambda *arguments, **keywords: hook(original, *arguments, **keywords))


def install_disks(patch: pytest.MonkeyPatch, find_disk: Callable[[], Disk | None]) -> None:
    """Connect the storage code to `find_disk()`: the disk of the worker that is running, if any."""

    def disk() -> Disk:
        found = find_disk()
        assert found is not None
        return found

    def create_file(original: Any, *arguments: Any) -> Any:
        disk().require_space()
        return original(*arguments)

    def open_log(original: Any, log: CommitLog, path: Path) -> None:
        original(log, path)
        disk().add_log(log)

    def write_log(original: Any, log: CommitLog, offset: int, content: bytes) -> None:
        disk().before_log_write(log, offset, len(content))
        original(log, offset, content)

    def load_store(original: Any, opened: ShardStore, *arguments: Any) -> None:
        disk().stores.append(opened)
        original(opened, *arguments)

    def close_store(original: Any, closed: ShardStore, **options: bool) -> None:
        disk().stores[:] = [each for each in disk().stores if each is not closed]
        original(closed, **options)

    @contextmanager
    def transaction(original: Any, writer: DatabaseWriter, *, is_durable: bool, **options: int) -> Iterator[object]:
        check_free_space(writer._path)
        with original(writer, is_durable=is_durable, **options) as connection:
            yield connection
            if is_durable and disk().is_failing:
                raise SyncFailed(errno.EIO, "fsync failed")
        if is_durable:
            disk().sync_wal(writer._path)

    def checkpoint(original: Any, writer: DatabaseWriter, *arguments: Any, **options: Any) -> None:
        original(writer, *arguments, **options)
        if not writer._pages:
            disk().syncs_left = None  # It is too late to interrupt this one.
            disk().sync_wal(writer._path)

    masters_os = vars(files)["os"]

    class SharedOs:
        """The `os` of runtime/files.py, which the masters use with their in-memory disks."""

        def __getattr__(self, name: str) -> Any:
            return getattr(masters_os if find_disk() is None else os, name)

    hook = partial(intercept, patch)
    hook(store, "make_database", create_file)
    hook(split_merge, "make_database", create_file)
    hook(driver, "write_durably", create_file)
    hook(CommitLog, "__init__", open_log)
    hook(CommitLog, "_write_at", write_log)
    hook(ShardStore, "_load", load_store)
    hook(ShardStore, "close", close_store)
    hook(DatabaseWriter, "transaction", transaction)
    hook(DatabaseWriter, "checkpoint_if_due", checkpoint)
    patch.setattr(files, "os", SharedOs())
    for name in ("fsync", "fdatasync"):
        patch.setattr(os, name, lambda descriptor: disk().sync(descriptor), raising=False)
    patch.setattr(
        shutil, "disk_usage", lambda path: SimpleNamespace(total=1 << 40, free=0 if disk().is_full else 1 << 40)
    )
    patch.setattr(secrets, "randbelow", lambda limit: disk().rng.randrange(limit))
    patch.setattr(secrets, "token_hex", lambda size: disk().rng.randbytes(size).hex())
    patch.setattr(queue, "CHUNK_BYTES", CHUNK_BYTES)
    patch.setattr(commit_log, "GROWTH_BYTES", LOG_GROWTH_BYTES)
