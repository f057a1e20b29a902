"""When a slow call makes the client ask the masters for a new primary."""

import asyncio
import math
import random
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.common.rpc.state.calls import StateCalls


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("answers_others", "first_poll_s"), [(False, 0.5), (True, 3.0)])
async def test_a_busy_worker_gets_more_time_than_a_silent_one(answers_others: bool, first_poll_s: float) -> None:
    """Otherwise every client of an overloaded cluster would fetch the map twice a second."""
    calls, link = StateCalls(Mock(), Mock(), random.Random(0)), Mock(answered_at_s=-math.inf, is_bypassed=False)
    calls.map = shard_map = AsyncMock()
    slow = asyncio.create_task(calls.watched(asyncio.sleep(10), link, []))
    waited_s = 0.0
    while not shard_map.poll.called and not slow.done():
        if answers_others:
            await calls.watched(asyncio.sleep(0), link, [])
        await asyncio.sleep(0.125)
        waited_s += 0.125
    await slow
    await calls.close()
    assert waited_s == pytest.approx(first_poll_s, abs=0.2)
