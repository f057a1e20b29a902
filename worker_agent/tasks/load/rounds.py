"""Time the renewals of credit for task starts: wait until the event loops have caught up. See README.md.

A *round* passes through the loops about as often as a turn does until its first token. Whatever would slow down the
next turn thus slows down the round first. There is no tolerated lag and no limit to learn, and the speed of models,
disks and other machines plays no part.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

ROUND_TRIPS = 20
REST_S_MAX = 2.0


async def make_round(round_trip: Callable[[], Awaitable[None]], *, rest_factor: float) -> None:
    """Wait for ROUND_TRIPS calls of `round_trip`, and then for `rest_factor` times as long as they took.

    `round_trip` passes once through the event loops that the tasks need, so busier loops make the wait longer.
    """
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    for _ in range(ROUND_TRIPS):
        await round_trip()
    if rest_factor > 0:
        await asyncio.sleep(min(rest_factor * (loop.time() - started_s), REST_S_MAX))


async def pass_own_loop() -> None:
    """Let the running loop make as many iterations as a round trip to another process takes."""
    await asyncio.sleep(0)
    await asyncio.sleep(0)
