"""Split and merge stores on the local disk.

The leader first seals the parent shards, so all replicas have the same final log. Each replica then builds identical
children from its own files, and no rows cross the network. A child starts with an empty log at its parents' highest
sequence, so versions never decrease. Tombstones are not copied. If one parent's log time lags the other's
(worker_agent/cluster/shards/record_time.py), its request times are shifted forward so that they do not expire at once.

A child is built under a temporary name, synced and atomically renamed. A child that already exists comes from an
interrupted earlier call and is left unchanged. The caller deletes the parents.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import reduce
from itertools import pairwise
from pathlib import Path

from worker_agent.cluster.storage.codec import add_digests, request_digest, to_stored
from worker_agent.cluster.storage.database import (
    Meta,
    finalize_database,
    make_database,
    new_meta,
    translate_errors,
    write_meta,
)
from worker_agent.cluster.storage.files import corruption_error, publish, sidecar_path
from worker_agent.cluster.storage.interface import Digest
from worker_agent.cluster.storage.rows import sum_users
from worker_agent.cluster.storage.store import DEFAULT_SETTINGS, ShardStore, StoreSettings

Child = tuple[Path, int, int, int]
"""A store that a split or merge creates: its path, shard id, and the start and exclusive end of its hash range."""

_COPIES = (
    "INSERT INTO entries SELECT * FROM parent.entries WHERE hash BETWEEN ? AND ? AND value IS NOT NULL"
    " ORDER BY hash, user, key",
    "INSERT INTO users SELECT * FROM parent.users WHERE hash BETWEEN ? AND ? ORDER BY hash, user",
    "INSERT INTO requests SELECT * FROM parent.requests WHERE hash BETWEEN ? AND ? ORDER BY hash, user, request_id",
)
_SHIFT_REQUEST_TIMES = (
    "UPDATE requests SET time_ms = time_ms + ?1, digest = proof_of_request(user, request_id, version, time_ms + ?1)"
    " WHERE hash BETWEEN ?2 AND ?3"
)


def split_store(parent_path: Path, children: Sequence[Child], settings: StoreSettings = DEFAULT_SETTINGS) -> None:
    """Create children from a closed parent.

    Their ranges must be adjacent, in order and within the parent's. They need not cover it, since this worker may host
    only some children. Raises ValueError for invalid ranges or an unfinished copy, StoreFull, OSError, or any error
    from opening the parent.
    """
    _create_children([parent_path], children, settings)


def merge_stores(parent_paths: Sequence[Path], child: Child, settings: StoreSettings = DEFAULT_SETTINGS) -> None:
    """Create one child from parents whose ranges, in order, exactly cover it. Raises the errors of `split_store`."""
    _create_children(parent_paths, [child], settings)


def _create_children(parent_paths: Sequence[Path], children: Sequence[Child], settings: StoreSettings) -> None:
    missing = [child for child in children if not child[0].exists()]
    if not missing:
        return
    with ExitStack() as stack:
        parents: list[ShardStore] = []
        for path in parent_paths:
            parents.append(ShardStore(path, settings))
            stack.callback(parents[-1].close)
        _check_ranges([(parent.lo, parent.hi) for parent in parents], [child[2:] for child in children])
        for parent in parents:
            if not parent.position().is_complete:
                raise ValueError(f"{parent.path} is an unfinished copy and cannot be split or merged")
            # A sealed log is fully committed, but power loss may have undone the latest applies.
            parent.apply(parent.position().last, keeps_tombstones=False)
        try:
            built = [_build(child, parents) for child in missing]
        except BaseException:
            # Remove partial children, in case the disk is full.
            for path, *_ in missing:
                sidecar_path(path, "new").unlink(missing_ok=True)
            raise
        covers_parents = (parents[0].lo, parents[-1].hi) == (children[0][2], children[-1][3]) and len(missing) == len(
            children
        )
        if covers_parents and _total(built) != _total([parent.digest() for parent in parents]):
            raise corruption_error(parents[0].path, "the rows of the child shards do not add up to the parent digest")
        for path, *_ in missing:
            with translate_errors(path):
                publish(sidecar_path(path, "new"), path)


def _check_ranges(parents: Sequence[tuple[int, int]], children: Sequence[tuple[int, int]]) -> None:
    """Raise ValueError unless the children lie within a single parent or exactly cover the parents."""
    for ranges in (parents, children):
        if any(lower[1] != upper[0] for lower, upper in pairwise(ranges)):
            raise ValueError(f"the ranges {ranges} are not adjacent")
    lo, hi = parents[0][0], parents[-1][1]
    is_part = len(parents) == 1 and lo <= children[0][0] and children[-1][1] <= hi
    if not is_part and (lo, hi) != (children[0][0], children[-1][1]):
        raise ValueError(f"the child ranges {children} do not match the parent ranges {parents}")


def _total(digests: Sequence[Digest]) -> tuple[int, int]:
    return reduce(add_digests, (digest.value for digest in digests), 0), sum(digest.rows for digest in digests)


def _build(child: Child, parents: Sequence[ShardStore]) -> Digest:
    """Build one child under its temporary name and return its digest."""
    path, shard_id, lo, hi = child
    positions = [parent.position() for parent in parents]
    applied, applied_epoch = max((position.last, position.last_epoch) for position in positions)
    meta = replace(
        new_meta(shard_id, lo, hi), applied=applied, applied_epoch=applied_epoch,
        epoch_seen=max(position.epoch_seen for position in positions),
        newest_ms=max(parent.newest_ms for parent in parents),
    )  # fmt: skip
    new_path = sidecar_path(path, "new")
    with translate_errors(path):
        connection = make_database(new_path, meta)
        try:
            for parent in parents:
                with translate_errors(parent.path):
                    _copy(connection, parent.path, meta)
                    _shift_request_times(connection, parent, meta.newest_ms - parent.newest_ms)
            users, rows, size_bytes, digest = sum_users(connection)
            requests = connection.execute("SELECT count(*) FROM requests").fetchone()[0]
            if connection.execute("SELECT count(*) FROM entries").fetchone()[0] != rows:
                raise corruption_error(parents[0].path, "the row count does not match the per-user totals")
            meta = replace(meta, users=users, rows=rows, bytes=size_bytes, digest=to_stored(digest), requests=requests)
            write_meta(connection, meta)
            finalize_database(connection)
        except BaseException:
            connection.close()
            raise
    return Digest(applied, digest, rows)


def _copy(connection: sqlite3.Connection, parent_path: Path, meta: Meta) -> None:
    connection.execute("ATTACH ? AS parent", (f"{parent_path.absolute().as_uri()}?mode=ro",))
    connection.execute("BEGIN")
    for statement in _COPIES:
        connection.execute(statement, (meta.lo, meta.through))
    connection.execute("COMMIT")
    connection.execute("DETACH parent")


def _shift_request_times(connection: sqlite3.Connection, parent: ShardStore, shift_ms: int) -> None:
    """Move the times of a parent's requests forward, preserving their age relative to the child's log time."""
    if shift_ms:
        connection.create_function("proof_of_request", 4, lambda *request: to_stored(request_digest(*request)))
        connection.execute(_SHIFT_REQUEST_TIMES, (shift_ms, to_stored(parent.lo), to_stored(parent.hi - 1)))
