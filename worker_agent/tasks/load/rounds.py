"""The clock of admission control: wait until the event loops have got round to what they were given. See README.md.

A *round* passes through the loops about as often as a turn does until its first token. Whatever would slow down the
next turn thus slows down the round first. There is no tolerated lag and no limit to learn, and the speed of models,
disks and other machines plays no part.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

ROUND_TRIPS = 20
BACKGROUND_REST = 3
"""A round for background tasks ends with a rest of this many times its length. They then fill the loops less, and leave
room for turns that have yet to arrive."""
REST_S_MAX = 2.0


async def make_round(round_trip: Callable[[], Awaitable[None]], *, is_background: bool) -> None:
    """Return when more tasks may start. `round_trip` passes once through the loops that they need."""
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
