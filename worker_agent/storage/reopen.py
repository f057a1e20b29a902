"""Opens a store again after its disk failed a sync, without a new process.

What a failed sync leaves behind can still be read, out of the kernel's memory, and may never reach the disk: the kernel
takes it for written, and the next sync of the same file claims success. So the write-ahead log, which has all that the
database may lack, is written once more, to another file. Where the disk takes that, the store is closed and opened with
it: SQLite checks each frame, and store.py compares what is there with the mark. Where not, nothing has changed, and
reads go on.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from coordinator.runtime.files import PRIVATE_FILE_MODE, sync_directory
from worker_agent.storage.database import told
from worker_agent.storage.files import beside
from worker_agent.storage.store import ShardStore


def write_log_anew(path: Path) -> None:
    """Makes a copy of the write-ahead log, durably; nobody may write to it meanwhile. Raises StoreFull, OSError."""
    with told(path), beside(path, "wal").open("a+b") as log, beside(path, "again").open("wb") as copy:
        beside(path, "again").chmod(PRIVATE_FILE_MODE)
        log.seek(0)
        shutil.copyfileobj(log, copy)
        copy.flush()
        os.fsync(copy.fileno())


def open_again(store: ShardStore) -> ShardStore:
    """The store with the copy as its log, where it stood before; nobody may use `store` any more, whatever this raises.

    Raises as `open_store` does; then both functions may be called again.
    """
    path, before = store.path, store.position()
    with told(path):
        store.close()
        os.replace(beside(path, "again"), beside(path, "wal"))
        sync_directory(path.parent)
    again = ShardStore(path, store.settings)
    try:
        found = again.position()
        if found.applied <= before.last < found.last:
            # Records of the call that failed: nobody was told that they are there, and others may get their numbers.
            again.truncate(before.last)
        if found.is_complete and found.applied < before.applied:
            again.apply(before.applied, keeps_tombstones=True)
    except BaseException:
        again.close()
        raise
    return again
