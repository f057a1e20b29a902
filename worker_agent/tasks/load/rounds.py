"""Time the renewals of credit for task starts: wait until the event loops have caught up. See README.md.

A *round* passes through the loops about as often as a turn does until its first token. Whatever would slow down the
next turn thus slows down the round first. There is no tolerated lag and no limit to learn, and the speed of models,
disks and other machines plays no part.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

ROUND_TRIPS = 20
BACKGROUND_REST = 3
"""After the round trips for background tasks, `make_round` sleeps for this many times their duration.

Background tasks then load the event loops less, and leave room for turns that have yet to arrive.
"""
REST_S_MAX = 2.0


async def make_round(round_trip: Callable[[], Awaitable[None]], *, is_background: bool) -> None:
    """Wait for ROUND_TRIPS calls of `round_trip`, plus a pause for background tasks. More tasks may then start.

    `round_trip` passes once through the event loops that the tasks need, so busier loops make the wait longer.
    """
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    for _ in range(ROUND_TRIPS):
        await round_trip()
    if is_background:
        await asyncio.sleep(min(BACKGROUND_REST * (loop.time() - started_s), REST_S_MAX))


async def pass_own_loop() -> None:
    """Let the running loop make as many iterations as a round trip to another process takes."""
    await asyncio.sleep(0)
    await asyncio.sleep(0)
