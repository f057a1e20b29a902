"""How long the tests wait. Every limit is a multiple of WAIT_S, so one variable scales them all.

A limit only ends a test that has already failed; it asserts nothing about speed. On a slow machine or under a profiler,
set `TEST_SLOWDOWN=3`. If a limit runs out otherwise, look for the bug.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import time
from collections.abc import Awaitable, Callable

from coordinator.local import local_cluster

SLOWDOWN = float(os.environ.get("TEST_SLOWDOWN") or 1)
WAIT_S = 60 * SLOWDOWN


def wait_until[Found](probe: Callable[[], Found | None], what: str, timeout_s: float = WAIT_S) -> Found:
    """Poll `probe` until it returns a true value, and return that value. A CoordinatorError is retried."""
    return local_cluster.wait_until(probe, timeout_s, what)


async def eventually(what: str, condition: Callable[[], object | Awaitable[object]]) -> None:
    """Poll until the condition holds, without blocking the event loop. Use this when no event signals the change."""
    deadline_s, pause_s = time.monotonic() + WAIT_S, 0.001
    while not (await held if inspect.isawaitable(held := condition()) else held):
        assert time.monotonic() < deadline_s, f"timed out after {WAIT_S:g} s: {what}"
        await asyncio.sleep(pause_s := min(2 * pause_s, 0.05))
