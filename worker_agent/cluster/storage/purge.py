"""Remove the bytes of erased users from a store's files, by replacing the database with a copy of its rows.

SQLite's `secure_delete` would slow down every write, and misses the stale copies of cells that move between pages. A
VACUUM in place would hold up the shard's writes for seconds. So a purge has three steps, and writes wait for two:

1. `ShardStore.begin_purge` deletes the log records that hold the users' data.
2. `copy_rows` copies a snapshot, beside the writes.
3. `swap` applies what was written meanwhile, and renames the copy into place.

Both files are complete and durable at the rename, and the WAL is durably empty, so a crash may leave either. The
erasures stay noted until the end, and an interrupted purge is repeated.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from coordinator.common.runtime.files import sync_file, touch_private
from worker_agent.cluster.storage.database import connect_reader, translate_errors
from worker_agent.cluster.storage.files import sidecar_path
from worker_agent.cluster.storage.space import require_space
from worker_agent.cluster.storage.store import ShardStore, delete_store

CANCEL_CHECK_STEPS = 20_000
"""SQLite instructions between two checks of whether `copy_rows` was cancelled: a few thousand rows."""


def copy_rows(store: ShardStore, is_cancelled: Callable[[], bool] = lambda: False) -> bool:
    """Copy the store's live rows to a new file, and return True. Thread-safe. Raises the errors of a store."""
    copy_path = sidecar_path(store.path, "new")
    discard_copy(store)
    with translate_errors(store.path), closing(connect_reader(store.path)) as connection:
        pages = connection.execute("SELECT page_count - freelist_count FROM pragma_page_count, pragma_freelist_count")
        require_space(store.path, pages.fetchall()[0][0] << 12, reserve_share=0.25)
        touch_private(copy_path)
        connection.set_progress_handler(is_cancelled, CANCEL_CHECK_STEPS)
        connection.execute("PRAGMA query_only=OFF")
        connection.execute("VACUUM INTO ?", (str(copy_path.absolute()),))
        _sync(copy_path)
    return True


def swap(store: ShardStore, sequence: int, without_readers: Callable[[Callable[[], None]], None]) -> None:
    """Bring the copy from `copy_rows` up to date, and replace the store's database with it.

    `sequence` is the result of `begin_purge`. `without_readers` runs a function while nothing reads the store.
    """
    with closing(ShardStore(sidecar_path(store.path, "new"), store.settings)) as copy:
        store.catch_up(copy)
    _sync(sidecar_path(store.path, "wal"))
    # Freeing a large file takes long, so a second name keeps that out of the rename. Windows could not delete that
    # name while the store is open, and one postponed swap would make every later purge fail.
    if os.name == "posix":
        with suppress(OSError):
            os.link(store.path, sidecar_path(store.path, "purged"))
    without_readers(partial(store.replace_with, copy))
    store.finish_purge(sequence)


def discard_copy(store: ShardStore) -> None:
    """Delete the temporary files of a purge."""
    delete_store(sidecar_path(store.path, "new"))
    sidecar_path(store.path, "purged").unlink(missing_ok=True)


def purge_unshared(store: ShardStore) -> None:
    """Purge a store that no other thread uses."""
    store.reader()
    sequence = store.begin_purge()
    try:
        copy_rows(store)
        swap(store, sequence, lambda replace: replace())
    finally:
        discard_copy(store)


def _sync(path: Path) -> None:
    with path.open("ab") as file:
        sync_file(file.fileno())
