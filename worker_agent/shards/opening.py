"""The store that a shard begins with: what is there, or a new one where that may be made. In a thread, for it blocks.

A store that is missing, or damaged, is made anew only for a replica that is joining, for a shard that was never formed,
or from the whole stores of the shards that this one was cut or joined from (order rule 3 of shards.py).

What cannot be opened or made for another reason than damage (a full disk, too many open files) may still be there, and
may be the last copy: `Opening` tries until it can. Only damage, or nothing where something should be, is a loss.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

from coordinator.model.errors import CoordinatorError, CorruptData
from coordinator.runtime.backoff import backoff_s
from worker_agent.replication.interface import ReplicaRole, ShardView
from worker_agent.storage.retention import REPLACED, move_store
from worker_agent.storage.split_merge import merge_stores, split_store
from worker_agent.storage.store import ShardStore, StoreSettings, create_store, open_store

OPEN_AGAIN_S = 1.0
OPEN_AGAIN_S_MAX = 10.0
"""Pauses between attempts double from the one to the other: an attempt may write most of a shard before it fails."""
QUIET_ATTEMPTS = 3
"""What fails so often is told as a problem; by then 3 s have passed."""
FIRST_ATTEMPTS_MAX = 4
"""What fails so often is given up while there is nothing to lose; by then 7 s have passed."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class FoundStore:
    """A store, open."""

    store: ShardStore
    is_new: bool
    """Where no file was, no replica of this shard gave a lease. (A parent's primary had stopped before it was cut.)"""


def find_store(
    path: Path, view: ShardView, parents: Sequence[Path], settings: StoreSettings, *, is_anew: bool = False
) -> FoundStore | None:
    """The store, or None where there is none and none may be made. Raises CorruptData, CoordinatorError, OSError.

    With `is_anew` what is there is not used, but retained until the masters allow its deletion.
    """
    if view.recovery is not None:
        return _recover_store(path, view, [path.parent / name for name in view.recovery.paths], settings)
    if is_anew:
        move_store(path, path.parent, REPLACED)
    place = (path, view.shard_id, view.lo, view.hi)
    may_begin = view.role is ReplicaRole.JOINING
    if path.exists():
        try:
            return FoundStore(open_store(*place, settings), is_new=False)
        except CorruptData as error:
            if not may_begin:
                raise
            _log.warning("shard %d is copied anew: %s", view.shard_id, error)
            move_store(path, path.parent, REPLACED)
    if not may_begin and parents and all(parent.exists() for parent in parents):
        _build_store(path, view, parents, settings)
        return FoundStore(open_store(*place, settings), is_new=True)
    if may_begin or not view.is_initialized:
        base_sequence = 0 if may_begin else view.base_sequence
        store = create_store(*place, settings, base_sequence=base_sequence, is_complete=not may_begin)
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
    place = (path, view.shard_id, view.lo, view.hi)
    try:
        if len(sources) == 1:
            split_store(sources[0], [place], settings)
        else:
            merge_stores(sources, place, settings)
    except ValueError as error:  # A source is incomplete, or has another key range.
        raise CorruptData(str(error)) from None


def open_again_s(attempt: int) -> float:
    """How long to wait after an attempt that failed; the first one is 1."""
    return backoff_s(attempt, OPEN_AGAIN_S, OPEN_AGAIN_S_MAX)


class Opening:
    """The attempts to open or make the store of one shard."""

    def __init__(self, shard_id: int) -> None:
        self._shard_id = shard_id
        self.problem = ""
        """Why that has not been possible for a while; empty when nothing is wrong."""

    async def run(
        self,
        find: Callable[[], FoundStore | None],
        pool: ThreadPoolExecutor,
        turns: Sequence[asyncio.Lock],
        is_wanted: Callable[[], bool],
        has_data: Callable[[], bool],
    ) -> FoundStore | None:
        """What `find` brings the first time that it does not fail; None also once no store is wanted. Raises
        CorruptData.

        Where no replica has data yet it is not tried for ever: the others begin without this one.
        `turns` are held during an attempt, and not between two: others may have the room that this one lacks.
        """
        for number in itertools.count(1):
            try:
                async with AsyncExitStack() as held:
                    for turn in turns:
                        await held.enter_async_context(turn)
                    found = await asyncio.get_running_loop().run_in_executor(pool, find)
                break
            except CorruptData:
                self.problem = ""
                raise
            except (OSError, CoordinatorError) as error:
                again_s = open_again_s(number)
                if number >= FIRST_ATTEMPTS_MAX and not has_data():
                    raise CorruptData(f"its first store cannot be made: {error}") from None
                if number >= QUIET_ATTEMPTS:
                    self.problem = f"it cannot be opened ({error}); mend that, and it opens by itself"
                _log.warning("shard %d cannot be opened, next try in %g s: %s", self._shard_id, again_s, error)
            await asyncio.sleep(again_s)
            if not is_wanted():
                return None
        self.problem = ""
        return found
