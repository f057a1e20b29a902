"""Open the user's workspace around an agent's tool, and commit the files that the tool has changed.

The conversation keeps a tool's result even if the turn is then stopped or fails. The next turn's model counts on those
files, so they cannot wait for the end of the task.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from weakref import WeakKeyDictionary

from worker_agent.integrations.common.versions import began_since
from worker_agent.runtime.workspace.blocks import is_in_block
from worker_agent.sdk.adapter import Adapter
from worker_agent.sdk.context import Context

_locks = WeakKeyDictionary[Context, asyncio.Lock]()
"""For each attempt, keeps a parallel tool out of the workspace until the one before it has committed."""


@asynccontextmanager
async def tool_workspace(ctx: Context) -> AsyncIterator[None]:
    """Run a tool's call in the block. If the workspace is open already, the code that has opened it saves the files."""
    adapter = Adapter(ctx)
    if is_in_block() or adapter.step_name or not began_since(ctx, cluster_version=3):
        async with ctx.workspace():
            yield
        return
    async with _locks.setdefault(ctx, asyncio.Lock()):
        async with ctx.workspace():
            yield
        with adapter.acting_for_handler():
            await ctx.commit()
