"""The copies of attached files in the workspace, which must not outlive their chat.

Each copy is listed twice: in an index of the user's, and under a key that is deleted with its thread. So a copy that
only the index lists belongs to a deleted chat, even if a new chat has taken that id.
"""

from contextlib import suppress

from worker_agent import Context, Thread, Workspace, WorkspaceTooLarge

from . import agenda

KEY = "attachments"
"""The index has the paths by thread. A thread's own key of this name has a list of them."""


async def save(ctx: Context, thread: Thread) -> str:
    """Put the message's files where the shell can read them, for a month. Return what to tell the model."""
    try:
        async with ctx.workspace() as workspace:
            paths = await thread.save_attachments(workspace)
    except WorkspaceTooLarge:
        return "[The attached files are not in your workspace, because it is full.]"
    await ctx.transaction("list attachments", _add_to_lists, ctx, thread.id, paths)
    await agenda.add(ctx, "tidy_workspace", "attachments")
    return f"[Saved in your workspace: {', '.join(paths)}]" if paths else ""


async def _add_to_lists(ctx: Context, thread_id: str, paths: list[str]) -> None:
    index = await ctx.state.get(KEY, {})
    index[thread_id] = [*index.get(thread_id, []), *paths]
    await ctx.state.put(KEY, index)
    own_key = ctx.threads.get(thread_id).key(KEY)
    await ctx.state.put(own_key, [*await ctx.state.get(own_key, []), *paths])


async def remove_deleted(ctx: Context) -> None:
    """Remove the files of deleted chats. Call it before a model can look into the workspace."""
    await ctx.transaction("remove deleted attachments", _remove_deleted, ctx)


async def _remove_deleted(ctx: Context) -> None:
    index = await ctx.state.get(KEY, {})
    current = {thread_id: await ctx.state.get(ctx.threads.get(thread_id).key(KEY), []) for thread_id in index}
    listed = {path for paths in index.values() for path in paths}
    kept = {path for paths in current.values() for path in paths}
    if listed <= kept:
        return
    async with ctx.workspace() as workspace:
        for path in listed - kept:
            with suppress(OSError):  # It has been tidied away, or moved.
                await workspace.delete(path)
    await ctx.state.put(KEY, {thread_id: paths for thread_id, paths in current.items() if paths})


async def forget_missing(ctx: Context) -> None:
    """Take the files that are gone off both lists, because `remove_deleted` reads a key for each listed chat."""
    index = await ctx.state.get(KEY, {})
    if not index:
        return
    listed = {path for paths in index.values() for path in paths}
    async with ctx.workspace() as workspace:
        present = {path for path in listed if await _exists(workspace, path)}
    remaining = {}
    for thread_id, paths in index.items():
        kept = [path for path in paths if path in present]
        if kept:
            remaining[thread_id] = kept
        own_key = ctx.threads.get(thread_id).key(KEY)
        own_paths = await ctx.state.get(own_key, [])
        if own_paths:  # A deleted chat must not get its key back.
            await ctx.state.put(own_key, [path for path in own_paths if path in present])
    await ctx.state.put(KEY, remaining)


async def _exists(workspace: Workspace, path: str) -> bool:
    directory, _, name = path.rpartition("/")
    try:
        return any(each.name == name for each in await workspace.list(directory))
    except FileNotFoundError, NotADirectoryError:
        return False
