"""The local copies of one handler process.

    PARENT/workspaces/PROCESS/A/B/C/workspace    a copy that a task is using
    PARENT/workspaces/PROCESS/X/Y/Z              an idle copy

All capital names but the first are random. Landlock does not stop a program from changing the modes and times of a
path that it can name, nor from watching a directory for names. So a copy has a new path in each use, and `A/B/C` is
created and removed in `X/Y`, where no program can see it. A watcher of the shared directories learns only `A`. To open
or change `B`, `X` or `Y` would tell a watcher of the directory above its name.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import sys
import threading
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from pathlib import Path

from coordinator.common.runtime.files import remove_tree
from worker_agent.process.supervision.links import Links
from worker_agent.sdk.resources import SdkSettings
from worker_agent.sdk.workspace.manifest import Manifest
from worker_agent.sdk.workspace.threads import in_own_thread
from worker_agent.sdk.workspace.tree import NAME, Listing, Tree

if sys.platform != "win32":
    import fcntl

FILE_COST_BYTES = 16 << 10
"""Charged to the cache for each entry, so that it also limits inodes and this process's memory."""


@dataclass(eq=False)
class Copy:
    """A directory that holds some version of a user's workspace, or what a failed task has left of it."""

    user: str
    name: str = field(default_factory=lambda: secrets.token_hex(16))
    tree: Tree = field(default_factory=Tree)
    manifest: Manifest = field(default_factory=Manifest)
    """The version that it probably holds."""
    cost_bytes: int = 0
    is_erased: bool = False


class Copies:
    """Lends each task a copy of its own, and keeps the most recently used ones."""

    def __init__(self, settings: SdkSettings) -> None:
        self._bytes_max = settings.workspace.cache_bytes_max
        self._shared = Path(os.path.realpath(settings.private_directory or settings.directory), "workspaces")
        self._own = self._shared / secrets.token_hex(16)
        self._hidden = self._own / secrets.token_hex(16) / secrets.token_hex(16)
        self._preparing = threading.Lock()
        self._lock_file: int | None = None
        self._idle: dict[str, Copy] = {}
        """By user, least recently used first."""
        self._lent: set[Copy] = set()
        self._removals: dict[asyncio.Task[None], str] = {}

    async def lend(self, user: str, *, is_new: bool = False) -> Copy:
        """Return the user's idle copy or an empty one. Call `take_back` afterwards. Raises OSError."""
        # A user cannot fill the disk faster than it is cleared.
        if removals := [task for task, owner in self._removals.items() if owner == user][:-1]:
            await asyncio.wait(removals)
        copy = (None if is_new else self._idle.pop(user, None)) or Copy(user)
        self._lent.add(copy)
        try:
            await in_own_thread(self._publish, copy)
        except BaseException:
            await self.take_back(copy, None)
            raise
        return copy

    async def take_back(self, copy: Copy, listing: Listing | None) -> None:
        """Keep a copy that has this listing. Delete it if the listing is unknown or empty."""
        is_kept, copy.tree.links = False, Links()
        try:
            with suppress(OSError):
                await in_own_thread(self._withdraw, copy, listing or {})
                is_kept = bool(listing) and not copy.is_erased
        finally:
            self._lent.remove(copy)
            if is_kept:
                self._keep(copy)
            else:
                self._remove(copy)

    async def forget(self, user: str) -> None:
        """Delete an erased user's copies, also those of dead processes. One that is lent goes when its task stops."""
        for copy in self._lent:
            copy.is_erased |= copy.user == user
        if user in self._idle:
            self._remove(self._idle.pop(user))
        if removals := [task for task, owner in self._removals.items() if owner == user]:
            await asyncio.wait(removals)
        await in_own_thread(self._remove_abandoned)

    async def close(self) -> None:
        """Delete all copies."""
        await asyncio.gather(*self._removals)
        self._idle.clear()
        if self._lock_file is not None:
            await in_own_thread(remove_tree, self._own)
            self._own.with_suffix(".lock").unlink(missing_ok=True)
            os.close(self._lock_file)

    def _keep(self, copy: Copy) -> None:
        if other := self._idle.pop(copy.user, None):
            self._remove(other)
        self._idle[copy.user] = copy
        cost_bytes = sum(each.cost_bytes for each in self._idle.values())
        while cost_bytes > self._bytes_max:
            self._remove(oldest := self._idle.pop(next(iter(self._idle))))
            cost_bytes -= oldest.cost_bytes

    def _remove(self, copy: Copy) -> None:
        def remove() -> None:
            with suppress(OSError):
                self._prepare()
            remove_tree(self._hidden / copy.name)
            if copy.tree.path:
                remove_tree(Path(copy.tree.path).parents[2])

        # Without the handler's context, it is not one of the handler's branches.
        task = asyncio.create_task(in_own_thread(remove), context=Context())
        self._removals[task] = copy.user
        task.add_done_callback(self._removals.pop)

    # These block.

    def _publish(self, copy: Copy) -> None:
        self._prepare()
        outer, middle, inner = (secrets.token_hex(8) for _ in range(3))
        (parent := self._hidden / outer / middle / inner).mkdir(0o700, parents=True)
        try:
            (self._hidden / copy.name).rename(parent / NAME)
        except OSError:
            (parent / NAME).mkdir(0o700)
            remove_tree(self._hidden / copy.name)
        copy.tree.parent = os.open(parent, os.O_RDONLY)
        copy.tree.path = str(self._own / outer / middle / inner / NAME)
        (self._hidden / outer).rename(self._own / outer)

    def _withdraw(self, copy: Copy, listing: Listing) -> None:
        if (descriptor := copy.tree.parent) < 0:
            return
        copy.tree.parent = -1
        try:
            os.fchmod(descriptor, 0o700)
        finally:
            os.close(descriptor)
        self._prepare()
        outer, middle, inner, _ = Path(copy.tree.path).parts[-4:]
        (self._own / outer).chmod(0o700)
        (self._own / outer).rename(self._hidden / outer)
        copy.tree.path = str(self._hidden / outer / middle / inner / NAME)
        (self._hidden / outer / middle).chmod(0o700)
        if listing:
            os.rename(copy.tree.path, self._hidden / copy.name)
            copy.cost_bytes = sum(FILE_COST_BYTES + status.st_size for status in listing.values())
            remove_tree(self._hidden / outer)
            copy.tree.path = ""

    def _prepare(self) -> None:
        """Create the directories that all copies share, and undo what a program has done to their modes."""
        with self._preparing:
            self._shared.parent.mkdir(parents=True, exist_ok=True)
            if not os.access(self._shared.parent, os.R_OK | os.W_OK | os.X_OK):
                self._shared.parent.chmod(0o700)
            self._shared.mkdir(exist_ok=True)
            self._shared.chmod(0o700)
            if self._lock_file is None:
                self._remove_abandoned()
                self._lock_file = _lock(self._own.with_suffix(".lock"))
            self._own.mkdir(exist_ok=True)
            self._own.chmod(0o300)
            self._hidden.mkdir(0o700, parents=True, exist_ok=True)

    def _remove_abandoned(self) -> None:
        """Delete the copies of killed processes. The worker does that itself only if it confines them."""
        for lock in self._shared.glob("*.lock"):
            with suppress(OSError):
                if (directory := lock.with_suffix("")).exists():  # A new process locks its file first.
                    os.close(_lock(lock))
                    remove_tree(directory)
                    lock.unlink()


def _lock(path: Path) -> int:
    """Open and lock a file. Raises OSError if another process has it."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor
