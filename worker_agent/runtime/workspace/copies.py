"""Cache users' workspaces on disk for one handler process, each in `TMPDIR/workspaces-RANDOM/RANDOM/workspace`.

The copies share a disk with the shards, so they are evicted well before those would refuse writes. Copies in use
cannot be evicted, so `Tree.require_space` and the sandbox's `DiskLimit` keep them from growing into the shards' space.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import weakref
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field

from coordinator.common.runtime.files import remove_tree
from worker_agent.base.process.temporary import own_directory
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.common.sandbox.disk import measure_spare_bytes
from worker_agent.runtime.workspace.inventory import Listing
from worker_agent.runtime.workspace.manifest import Manifest
from worker_agent.runtime.workspace.programs import DISK_FACTOR
from worker_agent.runtime.workspace.threads import in_own_thread
from worker_agent.runtime.workspace.tree import Tree

FILE_COST_BYTES = 16 << 10
"""The overhead that each file, link or directory counts towards the cache's size, to limit inodes and memory too."""


@dataclass(eq=False)
class Copy:
    """A directory that holds some version of a user's workspace, or what a failed task has left of it."""

    user: str
    tree: Tree
    manifest: Manifest = field(default_factory=Manifest)
    """The workspace version last restored to or saved from the directory. The files may have changed since."""
    cost_bytes: int = 0
    is_erased: bool = False


class Copies:
    """An LRU cache of local workspace directories, each of which is lent to one task at a time."""

    def __init__(self, settings: SdkSettings) -> None:
        self._settings = settings.workspace
        self.share = 1.0
        """The fraction of the machine's `workspace.cache_bytes_max` that this process may use."""
        # The worker removes a handler's TMPDIR when its process ends.
        self.directory = os.path.join(own_directory(), f"workspaces-{secrets.token_hex(4)}")
        self._remove_all = weakref.finalize(self, remove_tree, self.directory)
        self._remove_all.atexit = False  # A fork would run it too.
        self._idle: dict[str, Copy] = {}
        """The cached copies that no task is using, by user, least recently used first."""
        self._lent: set[Copy] = set()
        self._removals: dict[asyncio.Task[None], str] = {}

    @property
    def cost_bytes(self) -> int:
        """The size of the copies that no task is using."""
        return sum(each.cost_bytes for each in self._idle.values())

    async def lend(self, user: str, *, is_new: bool = False) -> Copy:
        """Return the user's idle copy or an empty one. Call `take_back` afterwards."""
        # A user cannot fill the disk faster than it is cleared.
        earlier_removals = self._removals_of(user)[:-1]
        if earlier_removals:
            await asyncio.wait(earlier_removals)
        copy = None if is_new else self._idle.pop(user, None)
        copy = copy or Copy(user, Tree(os.path.join(self.directory, secrets.token_hex(8), "workspace")))
        self._lent.add(copy)
        return copy

    def take_back(self, copy: Copy, listing: Listing | None) -> None:
        """Return a lent copy to the cache. Call `trim` afterwards.

        `listing` lists the copy's files. The copy is deleted instead if that is None or empty, or its user was erased.
        """
        self._lent.remove(copy)
        if not listing or copy.is_erased:
            self._remove(copy)
            return
        if copy.user in self._idle:
            self._remove(self._idle.pop(copy.user))
        self._idle[copy.user] = copy
        copy.cost_bytes = sum(FILE_COST_BYTES + status.st_size for status in listing.values())

    async def trim(self) -> None:
        """Evict the least recently used copies while the cache is too large, or the disk is short of space."""
        if not self._idle:
            return
        missing_bytes = await in_own_thread(self._measure_missing_bytes)
        excess_bytes = max(missing_bytes, self.cost_bytes - self.share * self._settings.cache_bytes_max)
        while excess_bytes > 0 and self._idle:
            oldest = self._idle.pop(next(iter(self._idle)))
            self._remove(oldest)
            excess_bytes -= oldest.cost_bytes

    async def forget(self, user: str) -> None:
        """Delete an erased user's local copies. A copy that is in use is deleted when its task returns it."""
        for copy in self._lent:
            if copy.user == user:
                copy.is_erased = True
        if user in self._idle:
            self._remove(self._idle.pop(user))
        removals = self._removals_of(user)
        if removals:
            await asyncio.wait(removals)

    async def close(self) -> None:
        """Delete all copies."""
        await asyncio.gather(*self._removals)
        self._idle.clear()
        await in_own_thread(self._remove_all)

    def _measure_missing_bytes(self) -> int:
        """Return how much space must be freed for the shards' reserve, and for one more workspace. Blocks."""
        with suppress(FileNotFoundError):  # The directory has been deleted, so its copies take no space.
            return DISK_FACTOR * self._settings.bytes_max - measure_spare_bytes(self.directory)
        return 0

    def _removals_of(self, user: str) -> list[asyncio.Task[None]]:
        return [task for task, owner in self._removals.items() if owner == user]

    def _remove(self, copy: Copy) -> None:
        # Without the handler's context, it is not one of the handler's branches.
        task = asyncio.create_task(in_own_thread(remove_tree, os.path.dirname(copy.tree.path)), context=Context())
        self._removals[task] = copy.user
        task.add_done_callback(self._removals.pop)
