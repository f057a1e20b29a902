"""`ctx.workspace()`: the user's directory.

The hidden state key `WORKSPACE_KEY` refers to the current version. Leaving the block stores a new version and writes
that key, so it commits, conflicts and is replayed like any other key. Entering makes a local copy equal to the version,
whatever an earlier task has left in it.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from itertools import islice
from pathlib import Path

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.blobs.reference import WORKSPACE_KEY
from worker_agent.sdk.blocking import BlockingView
from worker_agent.sdk.errors import StaleRead
from worker_agent.sdk.replay.calls import Replay
from worker_agent.sdk.replay.files import FileChanges
from worker_agent.sdk.resources import Resources
from worker_agent.sdk.runtime import ReadState, Runtime
from worker_agent.sdk.state import add_write
from worker_agent.sdk.temporary import current_files
from worker_agent.sdk.values import TaskBlobs
from worker_agent.sdk.workspace import transfer
from worker_agent.sdk.workspace.copies import Copies, Copy
from worker_agent.sdk.workspace.manifest import Entry, Manifest, ancestors, changed_paths, find_conflict
from worker_agent.sdk.workspace.programs import confined_programs
from worker_agent.sdk.workspace.threads import in_own_thread, to_end
from worker_agent.sdk.workspace.tree import Limits, Listing

WARNINGS_MAX = 10
DISK_FACTOR = 2
"""While it runs, a program may use this many times `workspace.bytes_max`, including its temporary files."""

_log = logging.getLogger("task")
_enclosing: ContextVar[_Session | None] = ContextVar("workspace", default=None)


class Workspace:
    """The workspace as one attempt sees it."""

    def __init__(self, user: str, runtime: Runtime, replay: Replay, resources: Resources) -> None:
        if not user:
            raise InvalidRequest("ctx.workspace needs a user; submit the task with one")
        if sys.platform == "win32":
            raise InvalidRequest("ctx.workspace is not available on Windows; run this task's pool on Linux")
        self._user = user
        self._runtime = runtime
        self._replay = replay
        self._resources = resources
        self._turns = asyncio.Lock()
        self._session: _Session | None = None
        self._origin = ""
        """The committed version on which the uncommitted changes rest."""
        self._blocks = 0

    @asynccontextmanager
    async def open(self) -> AsyncIterator[Path]:
        """See `Context.workspace`."""
        replay = self._replay
        if self._session and self._session is _enclosing.get():
            yield Path(self._session.copy.tree.path)
            return
        replay.refuse_in_step("opens ctx.workspace", "open it around the step")
        self._blocks += 1
        question = f" {WORKSPACE_KEY}/{self._blocks}"
        memory_bytes_max = self._resources.settings.workspace.memory_bytes_max
        with replay.waits.hold():
            async with self._turns, self._borrow() as session:
                path, self._session = Path(session.copy.tree.path), session
                _enclosing.set(session)
                try:
                    with replay.files.recording(session, str(path)):
                        async with confined_programs(path, DISK_FACTOR * session.limits.bytes_max, memory_bytes_max):
                            yield path
                finally:
                    self._session = None
                replay.check()
                await self._write(session, question)

    @asynccontextmanager
    async def _borrow(self) -> AsyncIterator[_Session]:
        replay, copies = self._replay, self._resources.get(Copies)
        if (root := replay.changes.writes.get(WORKSPACE_KEY)) is None:
            fetch = partial(self._runtime.call, ReadState(WORKSPACE_KEY))
            root = self._origin = await replay.read(WORKSPACE_KEY, fetch) or ""
        store, settings = TaskBlobs(self._runtime, is_temporary=True), self._resources.settings.workspace
        files = current_files.get()
        assert files is not None
        for is_new in (False, True):
            copy, session = await copies.lend(self._user, is_new=is_new), None
            copy.tree.links = files.links
            try:
                base = await transfer.load(store, root, [copy.manifest])
                # After a limit was lowered, a task must still be able to delete files.
                limits = Limits(max(settings.bytes_max, base.size_bytes), max(settings.files_max, len(base.entries)))
                try:
                    listing = await in_own_thread(copy.tree.scan, limits)
                    await transfer.restore(store, copy.tree, listing, base, {**dict.fromkeys(listing), **base.entries})
                except (OSError, InvalidRequest):
                    if is_new:
                        raise
                    continue
                copy.manifest = base
                copy.tree.trust_recent()
                session = _Session(store, copy, base, self._origin, limits)
                yield session
                return
            finally:
                await to_end(_give_back(copies, copy, session))

    async def _write(self, session: _Session, question: str) -> None:
        replay = self._replay
        recorded = await replay.recall(question, _nothing)
        if replay.reads.is_behind and recorded:  # This block was committed before a wait.
            root, replaced_bytes = json.loads(recorded)
        else:
            base, new = session.base, await session.finish()
            root = None if new is base else new.root
            replaced_bytes = sum(pack.size_bytes for name, pack in base.packs.items() if name not in new.packs)
            replay.reads.set(question, json.dumps([root, replaced_bytes]))
        replay.keep_for_replays(replaced_bytes)
        if root is not None:
            add_write(replay.changes, WORKSPACE_KEY, root)


class BlockingWorkspace(BlockingView[Workspace]):
    """The blocking form of `Workspace`."""

    @contextmanager
    def open(self) -> Iterator[Path]:
        """See `Context.workspace`."""
        manager = self._target.open()

        async def enter() -> tuple[Path, _Session | None]:
            return await manager.__aenter__(), _enclosing.get()

        path, session = self._wait(enter())
        _enclosing.set(session)
        try:
            yield path
        except BaseException as error:
            self._wait(manager.__aexit__(type(error), error, error.__traceback__))
            raise
        self._wait(manager.__aexit__(None, None, None))


class _Session:
    """One `async with` block. It implements `Recorder`."""

    def __init__(self, store: TaskBlobs, copy: Copy, base: Manifest, origin: str, limits: Limits) -> None:
        self.copy = copy
        self.base = base
        self.origin = origin
        self._store = store
        self.limits = limits
        self._lock = asyncio.Lock()
        self._last = base
        self._final_listing: Listing | None = None
        self._is_closed = False
        self._restored: dict[str, int] = {}
        """For each path, the number of the latest changes that were replayed."""

    async def snapshot(self) -> str:
        """See `Recorder`."""
        async with self._lock:
            if not self._is_closed:
                await self._save()
            return self._last.root

    async def restore(self, step: str, changes: FileChanges | None) -> None:
        """See `Recorder`."""
        async with self._lock:  # Also without changes, so that steps return in their recorded order.
            if changes is None or self._is_closed:
                return
            after = await self._load(changes.after)
            wanted = await self._difference(changes.befores, after)
            if changes.origin != self.origin:
                theirs = await self._difference([changes.origin], await self._load(self.origin))
                if path := await in_own_thread(find_conflict, wanted, theirs):
                    raise StaleRead(
                        f"step {step!r} and another task both changed {path!r:.200} in the workspace, and this task's "
                        "changes were discarded; submit it again, or declare the tasks serial=True"
                    )
            # A failure enters the journal after steps that ended later.
            wanted = {path: entry for path, entry in wanted.items() if self._restored.get(path, 0) < changes.number}
            self._restored |= dict.fromkeys(wanted, changes.number)
            wanted |= {each: after.entries[each] for path in wanted if wanted[path] for each in ancestors(path)}
            listing = await in_own_thread(self.copy.tree.scan, self.limits)
            await transfer.restore(self._store, self.copy.tree, listing, after, wanted)
            self._last = after

    async def finish(self) -> Manifest:
        """Store the final version. The block's programs must have stopped."""
        async with self._lock:
            self._is_closed = True
            self.copy.tree.doubt_recent()
            self._final_listing = await self._save()
            self.copy.tree.trust_recent()
        for path, reason in islice(self.copy.tree.left_out.items(), WARNINGS_MAX):
            _log.warning("%.200r is not kept in the workspace, because %s", path, reason)
        self.copy.manifest = self._last
        return self._last

    async def close(self) -> Listing | None:
        """Return what the copy holds, or None if it is not worth keeping."""
        self._is_closed = True
        async with self._lock:
            self.copy.tree.doubt_recent()
            if self._final_listing is None:
                with suppress(OSError, InvalidRequest):
                    self._final_listing = await in_own_thread(self.copy.tree.scan, self.limits)
            return self._final_listing

    async def _save(self) -> Listing:
        listing: Listing = await in_own_thread(self.copy.tree.scan, self.limits)
        known = [self.base] if self._last is self.base else [self.base, self._last]
        self._last = await transfer.save(self._store, self.copy.tree, listing, known)
        return listing

    async def _load(self, root: str) -> Manifest:
        return await transfer.load(self._store, root, [self.base, self._last])

    async def _difference(self, old_roots: Sequence[str], new: Manifest) -> dict[str, Entry | None]:
        paths: set[str] = set()
        for root in old_roots:
            paths |= await in_own_thread(changed_paths, (await self._load(root)).entries, new.entries)
        return {path: new.entries.get(path) for path in paths}


async def _give_back(copies: Copies, copy: Copy, session: _Session | None) -> None:
    listing = None
    try:
        listing = await session.close() if session else None
    finally:
        await copies.take_back(copy, listing)


async def _nothing() -> None:
    return None
