"""Run the app's startup hooks with their effects, as each new handler process does.

Without them a handler lacks a client or a setting, so a replay could not tell a changed argument from a missing one.
"""

from __future__ import annotations

import asyncio
import inspect
from concurrent.futures import ThreadPoolExecutor

from coordinator.common.model.errors import ConfigError
from worker_agent.handler.loader import locate_error
from worker_agent.sdk.app import App


async def run_startup_hooks(app: App) -> None:
    """Raises ConfigError if a hook fails."""
    # The kernel will confine only the threads that start later. So no handler may get one that a hook has used.
    loop = asyncio.get_running_loop()
    hook_threads = ThreadPoolExecutor()
    loop.set_default_executor(hook_threads)
    for hook in app.startup_hooks:
        try:
            result = await asyncio.to_thread(hook)
            if inspect.isawaitable(result):
                await result
        except Exception as error:
            raise ConfigError([f"a startup hook failed: {locate_error(error)}"]) from None
    loop.set_default_executor(ThreadPoolExecutor())
    hook_threads.shutdown(wait=False)
