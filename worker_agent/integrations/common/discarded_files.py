"""Tell an agent's model that the files of an earlier turn were discarded.

A conversation keeps a tool's result at once. A workspace that is open around the agent is saved only with the task's
commit, and a turn that is killed cannot report that it never got there. So the conversation also keeps which files are
not saved yet, with their earlier content. If the next turn finds that content, it adds a note for the model.
"""

from __future__ import annotations

from collections.abc import Sequence

from coordinator.features.blobs.reference import WORKSPACE_KEY
from worker_agent.common.protocol.requests import ReadState
from worker_agent.runtime.replay.entries.files import UnsavedFiles
from worker_agent.runtime.values.blobs import TaskBlobs
from worker_agent.runtime.workspace import transfer
from worker_agent.runtime.workspace.manifest import content_digest
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals


def unsaved_files(ctx: Context) -> UnsavedFiles:
    """Return what is not committed in the open workspace, as of its last step. It is empty if none is open."""
    replay = Internals(ctx).replay
    return replay.files.unsaved if replay.is_strict else {}


async def find_discarded(ctx: Context, unsaved: UnsavedFiles) -> list[str]:
    """Return the paths among an earlier turn's `unsaved_files` whose changes the workspace does not have."""
    if not unsaved:
        return []
    store = TaskBlobs(Internals(ctx).runtime, is_temporary=True)
    files = (await transfer.load(store, await _current_version(ctx), [])).entries
    paths = [path for path, earlier in unsaved.items() if content_digest(files.get(path)) in earlier]
    if paths:
        ctx.log.warning("the workspace lacks an earlier turn's changes to %.200s, so the model is told", paths)
    return paths


async def _current_version(ctx: Context) -> str:
    """Return the workspace's version as the task sees it. A handler may load the conversation before it opens that."""
    replay = Internals(ctx).replay
    version = await replay.files.current_version()
    if version is None:
        version = replay.commits.changes.writes.get(WORKSPACE_KEY)
    if version is None:
        version = await replay.request(ReadState(WORKSPACE_KEY, is_fresh=True))
    return version or ""


def describe_discarded(paths: Sequence[str]) -> str:
    """Return the note for the model."""
    names = ", ".join(f"{path!r:.200}" for path in paths)
    return (
        "[The workspace has not kept the last turn's changes to these files, whatever its tools reported: "
        f"{names}. Those that it created are missing. Check any other file that it changed.]"
    )
