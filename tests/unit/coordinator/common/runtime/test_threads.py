"""The agent's own threads."""

from __future__ import annotations

import asyncio
import threading

from coordinator.common.runtime.threads import in_thread
from tests.support.waiting import WAIT_S


async def test_blocked_default_executor_does_not_block_the_agent() -> None:
    """The agent's own work runs even while the application blocks every default executor thread."""
    release = threading.Event()
    calls = [asyncio.create_task(asyncio.to_thread(release.wait)) for _ in range(100)]
    await asyncio.sleep(0)
    try:
        async with asyncio.timeout(WAIT_S):
            assert await in_thread(int, "7") == 7
    finally:
        release.set()
        await asyncio.gather(*calls)
