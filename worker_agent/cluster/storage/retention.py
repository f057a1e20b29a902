"""File operations on stores that a worker keeps but no longer uses. All functions block.

7.sqlite                  the latest copy of shard 7, in use or not
replaced-TOKEN/7.sqlite   an earlier copy, kept until its replacement is fully replicated
set-aside-TOKEN/7.sqlite  a copy that may hold writes that the primary lacks, kept until an operator decides
before-CLUSTER/7.sqlite   a copy that restored masters did not know; also set aside
"""

from __future__ import annotations

import os
import secrets
import shutil
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from coordinator.api.v1.types_pb2 import ShardCopy
from coordinator.common.model import HASH_SPACE
from coordinator.common.model.errors import CorruptData
from coordinator.common.runtime.files import make_private_directory, sync_directory
from worker_agent.cluster.storage.database import connect_reader, translate_errors
from worker_agent.cluster.storage.files import publish, set_aside, sidecar_path
from worker_agent.cluster.storage.interface import StorePosition
from worker_agent.cluster.storage.purge import purge_unshared
from worker_agent.cluster.storage.space import require_space
from worker_agent.cluster.storage.store import ShardStore, delete_store

REPLACED = "replaced"
SET_ASIDE = "set-aside"


def describe_store(store: ShardStore, position: StorePosition) -> ShardCopy:
    """Return an open store's shard, key range and log position. Does not block."""
    return ShardCopy(
        shard_id=store.shard_id,
        lo=store.lo,
        hi=store.hi % HASH_SPACE,
        last_sequence=position.last,
        last_epoch=position.last_epoch,
        is_complete=position.is_complete,
    )


def inspect_store(path: Path) -> ShardCopy:
    """Describe a closed store. A corrupt one counts as incomplete, with the whole key space as its range."""
    try:
        store = ShardStore(path)
    except CorruptData:
        return ShardCopy(shard_id=int(path.stem))
    try:
        return describe_store(store, store.position())
    finally:
        store.close(checkpoints=False)


def move_store(path: Path, root: Path, kind: str) -> None:
    """Move a closed store, if it exists, into a new subdirectory of `root`. `kind` is REPLACED or SET_ASIDE."""
    if not path.exists():
        return
    directory = _make_directory(root, kind)
    # Link the write-ahead log first, so that a crash between the two renames cannot separate it from its database.
    with suppress(OSError):
        os.link(sidecar_path(path, "wal"), sidecar_path(directory / path.name, "wal"))
    set_aside(path, directory)
    _remove_if_empty(path.parent, root)


def preserve_store(store: ShardStore) -> None:
    """Keep a snapshot of an open store that is about to be overwritten, unless it is empty or incomplete."""
    position = store.position()
    if not position.is_complete or not position.last:
        return
    require_space(store.path, store.path.stat().st_size)
    path = _make_directory(store.path.parent, REPLACED) / store.path.name
    try:
        with translate_errors(path):
            with (
                closing(connect_reader(store.path)) as source,
                closing(sqlite3.connect(sidecar_path(path, "new"))) as target,
            ):
                source.backup(target)
            shutil.copymode(store.path, sidecar_path(path, "new"))
            publish(sidecar_path(path, "new"), path)
    except BaseException:
        shutil.rmtree(path.parent, ignore_errors=True)
        raise


def purge_copy(path: Path, user: str, generation: int) -> None:
    """Remove an erased user from a closed store that was replaced or set aside. Raises the errors of a store."""
    with closing(ShardStore(path)) as store:
        if not store.has_erased(user, generation):
            store.erase(user, generation)
        if not store.is_purged(user, generation):
            purge_unshared(store)


def delete_retained(path: Path, root: Path) -> None:
    """Delete a closed store, and its subdirectory of `root` if that is then empty."""
    delete_store(path)
    _remove_if_empty(path.parent, root)


def _make_directory(root: Path, kind: str) -> Path:
    directory = root / f"{kind}-{secrets.token_hex(4)}"
    make_private_directory(directory)
    sync_directory(root)
    return directory


def _remove_if_empty(directory: Path, root: Path) -> None:
    if directory != root:
        with suppress(OSError):
            directory.rmdir()
