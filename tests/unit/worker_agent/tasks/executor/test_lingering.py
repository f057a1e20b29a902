"""How long a blocked replay of a paused task may stay."""

import asyncio

import pytest

from coordinator.api.v1.dispatch_pb2 import AttemptNotice
from coordinator.common.model.clock import ManualClock
from worker_agent.tasks.executor.waiting import Waiter


@pytest.mark.parametrize("is_leaving", [False, True])
async def test_it_is_idle_and_makes_way(is_leaving: bool) -> None:
    """Neither the user's next task nor a shutdown waits for its patience to run out."""
    changed = asyncio.Event()
    waiter = Waiter(ManualClock(), changed.set)
    lingering = asyncio.create_task(waiter.linger(600))
    await changed.wait()
    assert waiter.is_idle
    if is_leaving:
        waiter.leave()
    else:
        waiter.notify(AttemptNotice(must_yield=True))
    await lingering
    assert not waiter.is_idle
