"""Merge a task's changes to its workspace with those that other tasks have committed meanwhile.

The invariant: each file is like a state key, and opening the workspace reads them all. So a file that the task changes
must still be as the task first saw it, or as it last committed it.

The branches of one handler take turns, so a block that reads and changes a file is safe from the others. A branch that
only reads in one block, and writes in a later one, must not overwrite what another branch has written in between.
The handler's own asyncio task is exempt, because nothing shows whether its later block has read the file again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from coordinator.features.blobs.reference import WORKSPACE_KEY
from worker_agent.runtime.invoke import current_caller
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.changes import add_write
from worker_agent.runtime.replay.conflicts import overwritten_by_branch
from worker_agent.runtime.replay.state.seen import OwnRead
from worker_agent.runtime.values.blobs import TaskBlobs
from worker_agent.runtime.workspace import transfer
from worker_agent.runtime.workspace.manifest import FileEntry, Manifest, changed_paths, find_conflict
from worker_agent.runtime.workspace.threads import in_own_thread

_Files = dict[str, FileEntry]
_Difference = dict[str, FileEntry | None]
"""The new entry of each changed path, or None if the path was removed."""


class _Edit(NamedTuple):
    """The workspace's versions before and after one `ctx.workspace()` block that has changed files."""

    before: str
    after: str
    commits_passed: int


class Edits:
    """Tracks the handler's workspace changes outside transactions, and merges them with other tasks' commits.

    It implements `FileMerger`.
    """

    def __init__(self, replay: Replay, store: TaskBlobs) -> None:
        self._replay = replay
        self._commits = replay.commits
        self._store = store
        self._edits: list[_Edit] = []
        self._edits_seen: dict[object, int] = {}
        """For each branch that has read the workspace and not written since, the number of edits at that time."""

    @property
    def uncommitted_version(self) -> str | None:
        """The workspace version with the handler's latest changes, or None if they have all been committed."""
        return self._edits[-1].after if WORKSPACE_KEY in self._commits.changes.writes else None

    def add_read(self) -> None:
        """Register that the current asyncio task or thread has only read the workspace, to detect lost updates."""
        branch = current_caller()
        if branch is not self._replay.scope.owner:  # The handler itself awaits its branches, and may then tidy up.
            self._edits_seen.setdefault(branch, len(self._edits))

    async def add(self, before: str, after: str) -> None:
        """Add the workspace's change from version `before` to version `after` to the handler's uncommitted changes."""
        missed = self._edits[self._edits_seen.pop(current_caller(), len(self._edits)) :]
        if missed and not self._commits.is_behind:
            await self._refuse_overwrite(_Edit(before, after, self._commits.passed), missed)
        add_write(self._commits.changes, WORKSPACE_KEY, after)
        self._edits.append(_Edit(before, after, self._commits.passed))
        self._replay.conflicts.verified.discard(WORKSPACE_KEY)

    async def merge(self, reads: Sequence[OwnRead], current: str) -> str | None:
        """Rebase the uncommitted file changes onto version `current`. Return a conflicting file's path, or None."""
        last_commit = self._commits.seen.last_commits.get(WORKSPACE_KEY, 0)
        committed = [each for each in self._edits if each.commits_passed < last_commit]
        origin = self._edits[len(committed)].before
        last_edit = self._edits[-1]
        views = [_View.of(read, committed) for read in reads]
        if origin == current and all(view == _View(current, []) for view in views):
            return None  # The common case: nobody else has committed.

        theirs = await self._load(current)
        ours = await self._load(last_edit.after)
        base = await self._load(origin)
        our_changes = await _difference(base.entries, ours.entries)
        their_changes = await _difference(base.entries, theirs.entries)
        for view in views:
            their_changes |= await _difference(await self._files_of(view), theirs.entries)
        path: str | None = await in_own_thread(find_conflict, our_changes, their_changes)
        if path or origin == current:
            return path
        merged = await transfer.combine(self._store, _apply(theirs.entries, our_changes), [ours, theirs])
        if self._edits[-1] is last_edit:  # Otherwise another branch has left a block, and this is called again.
            add_write(self._commits.changes, WORKSPACE_KEY, merged)
        return None

    async def _files_of(self, view: _View) -> _Files:
        files = (await self._load(view.version)).entries
        for edit in view.edits:
            files = _apply(files, await self._changes_of(edit))
        return files

    async def _refuse_overwrite(self, edit: _Edit, missed: Sequence[_Edit]) -> None:
        our_changes = await self._changes_of(edit)
        for other in missed:
            path = await in_own_thread(find_conflict, our_changes, await self._changes_of(other))
            if path:
                await self._replay.conflicts.fail(overwritten_by_branch(f"file {path!r:.200}"))

    async def _changes_of(self, edit: _Edit) -> _Difference:
        before = await self._load(edit.before)
        after = await self._load(edit.after)
        return await _difference(before.entries, after.entries)

    async def _load(self, version: str) -> Manifest:
        return await transfer.load(self._store, version, [])


class _View(NamedTuple):
    """What a task expects the workspace to be: a version that it has read, and what it has committed since."""

    version: str
    edits: list[_Edit]

    @classmethod
    def of(cls, read: OwnRead, committed: Sequence[_Edit]) -> _View:
        version = read.text or ""
        edits = [each for each in committed if each.commits_passed >= read.commits_passed]
        while edits and edits[0].before == version:
            version = edits.pop(0).after
        return cls(version, edits)


async def _difference(old: _Files, new: _Files) -> _Difference:
    return {path: new.get(path) for path in await in_own_thread(changed_paths, old, new)}


def _apply(files: _Files, difference: _Difference) -> _Files:
    return {path: entry for path, entry in (files | difference).items() if entry}
