"""Reopen a store after a failed fsync, without restarting the process.

After the failure, data can be readable from the page cache yet never reach the disk: the kernel marks the pages clean,
and the next fsync reports success. The write-ahead log holds everything that the database may lack, so it is copied to
a new file and synced. If that works, the store is reopened with the copy. SQLite verifies each frame, and store.py
checks the result against the high-water mark. If the copy fails, nothing changes and reads continue.
"""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

from coordinator.common.runtime.files import PRIVATE_FILE_MODE, replace_file, sync_directory, sync_file
from worker_agent.cluster.storage.commit_log import RedoEntry
from worker_agent.cluster.storage.database import translate_errors
from worker_agent.cluster.storage.files import sidecar_path
from worker_agent.cluster.storage.interface import LogRecord
from worker_agent.cluster.storage.store import ShardStore


def copy_wal(path: Path) -> None:
    """Make a durable copy of the write-ahead log, which must not change meanwhile. Raises StoreFull or OSError."""
    with (
        translate_errors(path),
        sidecar_path(path, "wal").open("a+b") as log,
        sidecar_path(path, "again").open("wb") as copy,
    ):
        sidecar_path(path, "again").chmod(PRIVATE_FILE_MODE)
        log.seek(0)
        shutil.copyfileobj(log, copy)
        copy.flush()
        sync_file(copy.fileno())


def reopen_store(store: ShardStore, logged: Sequence[LogRecord] = ()) -> ShardStore:
    """Reopen a store at its previous position, using the file from `copy_wal`.

    `logged` holds the records after that position that are durable in the commit log. They are appended.

    `store` is unusable afterwards, even on failure. Raises the same errors as `open_store`; to retry, call `copy_wal`
    and then this function again.
    """
    path, before = store.path, store.position()
    with translate_errors(path):
        store.close()
        replace_file(sidecar_path(path, "again"), sidecar_path(path, "wal"))
        sync_directory(path.parent)
    last = before.last + len(logged)
    reopened = ShardStore(path, store.settings, [RedoEntry(store.shard_id, store.log_token, 0, logged)])
    try:
        recovered = reopened.position()
        if recovered.applied <= last < recovered.last:
            # Drop the records of the failed append. They were never acknowledged, and their sequences may be reused.
            reopened.truncate(last)
        if recovered.is_complete and recovered.applied < before.applied:
            reopened.apply(before.applied, keeps_tombstones=True)
    except BaseException:
        reopened.close()
        raise
    return reopened
