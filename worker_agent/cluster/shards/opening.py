"""Open or create a shard's store, in a thread and with retries.

A missing or corrupt store is recreated only for a joining replica or an uninitialized shard, or from the complete
stores of its parents in a split or merge (ordering rule 3 in host.py), or by an explicit recovery.

Only a corrupt or missing store counts as lost. After any other failure (a full disk, too many open files) the data may
still exist and may be the last copy, so StoreOpener keeps retrying.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

from coordinator.common.model.errors import CoordinatorError, CorruptData
from coordinator.common.runtime.backoff import backoff_s
from worker_agent.cluster.replication.interface import ReplicaRole, ShardView
from worker_agent.cluster.storage.retention import REPLACED, move_store
from worker_agent.cluster.storage.split_merge import merge_stores, split_store
from worker_agent.cluster.storage.store import ShardStore, StoreSettings, create_store, open_store

OPEN_RETRY_S = 1.0
OPEN_RETRY_S_MAX = 10.0
"""Minimum and maximum backoff between attempts to open a store. A failed attempt may have written most of a shard."""
QUIET_ATTEMPTS = 3
"""Number of failed attempts to open a store before the problem is reported. They take 3 s."""
FIRST_ATTEMPTS_MAX = 4
"""Give up on a shard that has no data yet after this many failures, which take 7 s."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class FoundStore:
    """An open store."""

    store: ShardStore
    is_new: bool
    """Whether the store was just created, so that there is no earlier lease to wait out.

    That holds after a split or merge too, because the parent's primary stopped before it.
    """


def find_store(
    path: Path, view: ShardView, parents: Sequence[Path], settings: StoreSettings, *, replace_existing: bool = False
) -> FoundStore | None:
    """Open or create the store, or return None if it is missing and must not be created. Blocks.

    With `replace_existing`, an existing store is not used, but retained until the masters allow its deletion. Raises
    CorruptData, CoordinatorError or OSError.
    """
    if view.recovery is not None:
        return _recover_store(path, view, [path.parent / name for name in view.recovery.paths], settings)
    if replace_existing:
        move_store(path, path.parent, REPLACED)
    store_args = (path, view.shard_id, view.lo, view.hi)
    is_joining = view.role is ReplicaRole.JOINING
    if path.exists():
        try:
            return FoundStore(open_store(*store_args, settings), is_new=False)
        except CorruptData as error:
            if not is_joining:
                raise
            _log.warning("shard %d: replacing the corrupt store with a new copy: %s", view.shard_id, error)
            move_store(path, path.parent, REPLACED)
    if not is_joining and parents and all(parent.exists() for parent in parents):
        _build_store(path, view, parents, settings)
        return FoundStore(open_store(*store_args, settings), is_new=True)
    if is_joining or not view.is_initialized:
        base_sequence = 0 if is_joining else view.base_sequence
        store = create_store(*store_args, settings, base_sequence=base_sequence, is_complete=not is_joining)
        return FoundStore(store, is_new=True)
    return None


def _recover_store(path: Path, view: ShardView, sources: Sequence[Path], settings: StoreSettings) -> FoundStore | None:
    """Open a store built from surviving copies, or an empty one. Safe to repeat, and deletes nothing."""
    if not all(source.exists() for source in sources):
        return None
    if path not in sources:
        move_store(path, path.parent, REPLACED)
        if sources:
            _build_store(path, view, sources, settings)
        else:
            create_store(path, view.shard_id, view.lo, view.hi, base_sequence=view.base_sequence).close()
    store = open_store(path, view.shard_id, view.lo, view.hi, settings)
    if not store.position().is_complete:
        store.close()
        raise CorruptData(f"{path} is an unfinished copy")
    return FoundStore(store, is_new=False)


def _build_store(path: Path, view: ShardView, sources: Sequence[Path], settings: StoreSettings) -> None:
    store_args = (path, view.shard_id, view.lo, view.hi)
    try:
        if len(sources) == 1:
            split_store(sources[0], [store_args], settings)
        else:
            merge_stores(sources, store_args, settings)
    except ValueError as error:  # A source is incomplete, or has another key range.
        raise CorruptData(str(error)) from None


def open_retry_delay_s(attempt: int) -> float:
    """Return the delay after a failed attempt, counting attempts from 1."""
    return backoff_s(attempt, OPEN_RETRY_S, OPEN_RETRY_S_MAX)


class StoreOpener:
    """Retries opening or creating one shard's store."""

    def __init__(self, shard_id: int) -> None:
        self._shard_id = shard_id
        self.problem = ""
        """The reason for repeated failures; empty otherwise."""

    async def run(
        self,
        find: Callable[[], Awaitable[FoundStore | None]],
        parent_locks: Sequence[asyncio.Lock],
        is_wanted: Callable[[], bool],
        has_data: Callable[[], bool],
    ) -> FoundStore | None:
        """Retry `find` and return its result, or None once the store is no longer wanted. Raises CorruptData.

        If the shard has no data yet, attempts are limited so that the other replicas can start without this one.
        `parent_locks` are released between attempts, because a sibling may fit on the disk where this shard does not.
        """
        for attempt in itertools.count(1):
            try:
                async with AsyncExitStack() as held:
                    for lock in parent_locks:
                        await held.enter_async_context(lock)
                    found = await find()
                break
            except CorruptData:
                self.problem = ""
                raise
            except (OSError, CoordinatorError) as error:
                delay_s = open_retry_delay_s(attempt)
                if attempt >= FIRST_ATTEMPTS_MAX and not has_data():
                    raise CorruptData(f"cannot create the initial store: {error}") from None
                if attempt >= QUIET_ATTEMPTS:
                    self.problem = f"the store cannot be opened ({error}); retrying until the cause is fixed"
                _log.warning("shard %d cannot be opened, retrying in %g s: %s", self._shard_id, delay_s, error)
            await asyncio.sleep(delay_s)
            if not is_wanted():
                return None
        self.problem = ""
        return found
