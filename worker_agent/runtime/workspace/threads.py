"""Run file operations in threads that end before the workspace's local copy is released, even after a cancellation.

Otherwise a thread could use a descriptor whose number now belongs to another user's directory.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from worker_agent.runtime.invoke import invoke, to_end


async def in_own_thread(function: Callable[..., Any], *args: Any) -> Any:
    """Call a function in a pool without a limit, so that no user waits behind another's large workspace."""
    return await to_end(invoke(function, *args))
