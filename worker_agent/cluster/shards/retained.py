"""List the stores that this worker no longer uses, and carry out the leader's decisions about them.

Invariant: a copy is deleted only if the leader named it exactly as it was last listed, and no shard has used it since.
The policy is in coordinator/core/control/shards/copies.py.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Collection
from pathlib import Path

from coordinator.api.v1 import session_pb2
from coordinator.api.v1.types_pb2 import ShardCopy
from coordinator.common.model import HASH_SPACE, Clock, Monotonic, key_hash
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.threads import in_thread
from worker_agent.cluster.storage.files import SUFFIX
from worker_agent.cluster.storage.retention import (
    REPLACED,
    SET_ASIDE,
    delete_retained,
    inspect_store,
    move_store,
    purge_copy,
)

_log = logging.getLogger(__name__)


class RetainedCopies:
    """The unused stores under one directory."""

    def __init__(
        self, node_id: str, root: Path, clock: Clock, retention_s: float, is_in_use: Callable[[Path], bool]
    ) -> None:
        self._node_id = node_id
        self._root = root
        self._clock = clock
        self._retention_s = retention_s
        self._is_in_use = is_in_use
        self._known: dict[Path, tuple[ShardCopy, Monotonic]] = {}
        """The description of each unused store and the time at which `scan` first found it, by path."""
        self._lock = asyncio.Lock()

    async def release(self, path: Path) -> None:
        """Wait for any file operation in progress, then forget a store that a shard is about to open."""
        async with self._lock:
            self._known.pop(path, None)

    async def scan(self, assigned: Collection[int] = ()) -> list[ShardCopy]:
        """Return all unused copies. One that cannot be read right now is left out, and therefore kept.

        The stores of the `assigned` shards are skipped early, to keep a scan of hundreds of them cheap.
        """
        skipped = {f"{shard_id}{SUFFIX}" for shard_id in assigned}
        paths = await in_thread(_list_stores, self._root, skipped)
        unused = {path for path in paths if path.stem.isdecimal() and not self._is_in_use(path)}
        self._known = {path: entry for path, entry in self._known.items() if path in unused}
        for path in sorted(unused - self._known.keys()):
            async with self._lock:
                if not self._is_in_use(path):
                    await self._inspect(path)
        for copy, listed_at in self._known.values():
            # The retention time lets a returning replica catch up from its latest copy. Others are of no use for that.
            copy.is_expired = copy.is_replaced or self._clock.monotonic() - listed_at >= self._retention_s
        return [copy for copy, _ in self._known.values()]

    async def _inspect(self, path: Path) -> None:
        try:
            copy = await in_thread(inspect_store, path)
        except (OSError, CoordinatorError) as error:
            _log.debug("cannot inspect %s: %s", path, error)
            return
        copy.node_id, copy.path = self._node_id, path.relative_to(self._root).as_posix()
        copy.is_replaced = path.parent != self._root
        copy.is_set_aside = copy.is_replaced and not copy.path.startswith(REPLACED)
        self._known[path] = (copy, self._clock.monotonic())

    async def apply(self, decisions: session_pb2.CopyDecisions) -> None:
        """Delete or set aside the copies that the leader named. After a failure the leader repeats them."""
        for copy in decisions.set_aside:
            async with self._lock:
                if (path := self._take(copy)) and await self._try_remove(move_store, path, SET_ASIDE):
                    _log.warning("shard %d: set aside a copy that has writes the primary lacks", copy.shard_id)
        for copy in decisions.delete:
            async with self._lock:
                if (path := self._take(copy)) and await self._try_remove(delete_retained, path):
                    _log.info("shard %d: deleted %s with the leader's approval", copy.shard_id, copy.path)

    async def purge(self, user: str, generation: int, assigned: Collection[int]) -> list[str]:
        """Remove an erased user from the copies that no replica will use again, and describe those that remain."""
        # A link to an old commit log holds the records of all shards.
        links = await in_thread(lambda: list(self._root.rglob(f"*{SUFFIX}-log")))
        problems = dict.fromkeys(links, "it is deleted once its store can be opened")
        for path in await in_thread(_list_stores, self._root, {f"{shard_id}{SUFFIX}" for shard_id in assigned}):
            async with self._lock:
                try:
                    problems[path] = (
                        "it is in use" if self._is_in_use(path) else await self._purge(path, user, generation)
                    )
                except (OSError, CoordinatorError) as error:
                    problems[path] = str(error)
        return [f"{path.relative_to(self._root).as_posix()} ({why})" for path, why in problems.items() if why]

    async def _purge(self, path: Path, user: str, generation: int) -> str:
        """Purge an erased user from one unused store. Return why the data may still be there, or an empty string."""
        copy = self._known[path][0] if path in self._known else await in_thread(inspect_store, path)
        if not copy.lo <= key_hash(user) < (copy.hi or HASH_SPACE):
            return ""
        if path.parent == self._root:  # A returning replica may catch up from it, so its rows must match its log.
            return f"this old copy is deleted after {self._retention_s:g} s, once its shard is fully replicated"
        await in_thread(purge_copy, path, user, generation)
        return ""

    async def delete_redundant(self, path: Path) -> None:
        """Delete files that need no approval: temporary ones, or a store whose rows are all in other stores here."""
        async with self._lock:
            if not self._is_in_use(path):
                await self._try_remove(delete_retained, path)

    async def _try_remove(self, remove: Callable[..., None], path: Path, *arguments: str) -> bool:
        """Delete or move a store. Returns False after a disk error, which must not hold up the other stores."""
        try:
            await in_thread(remove, path, self._root, *arguments)
        except OSError as error:
            _log.warning("cannot remove the unused store %s: %s", path, error)
            return False
        return True

    def _take(self, copy: ShardCopy) -> Path | None:
        path = self._root / copy.path
        if path not in self._known or self._known[path][0] != copy or self._is_in_use(path):
            return None
        del self._known[path]
        return path


def _list_stores(directory: Path, skipped: Collection[str] = ()) -> list[Path]:
    """List the stores in a directory tree, ignoring anything that vanishes or cannot be read."""
    try:
        names = os.listdir(directory)
    except OSError:
        return []
    nested = [path for name in names if SUFFIX not in name for path in _list_stores(directory / name)]
    return nested + [directory / name for name in names if name.endswith(SUFFIX) and name not in skipped]
