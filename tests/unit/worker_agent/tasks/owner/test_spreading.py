"""The pacing of recurring runs, in virtual time."""

import asyncio

import pytest

from worker_agent.tasks.owner.spreading import BURST_S, Pacer

pytestmark = pytest.mark.usefixtures("virtual_time")
PER_S = 50


async def waited_s(pacer: Pacer, group: str) -> float:
    loop = asyncio.get_running_loop()
    begun_s = loop.time()
    await pacer.wait(group)
    return loop.time() - begun_s


async def test_a_few_runs_start_at_once_and_a_crowd_at_the_rate() -> None:
    """A quiet night saves up no more than the burst."""
    pacer = Pacer(PER_S)
    for _ in range(2):
        times_s = await asyncio.gather(*(waited_s(pacer, "greet") for _ in range(10 * PER_S)))
        assert times_s[5] < 1 / PER_S
        assert times_s[-1] == pytest.approx(10 - BURST_S, abs=0.05)
        await asyncio.sleep(3_600)


async def test_another_lane_does_not_wait_for_the_crowd() -> None:
    """It takes the next turn."""
    pacer = Pacer(PER_S)
    crowd = asyncio.gather(*(pacer.wait("greet") for _ in range(10 * PER_S)))
    await asyncio.sleep(1)
    assert await waited_s(pacer, "heartbeat") < 3 / PER_S
    await crowd


async def test_the_runs_of_a_shard_that_has_moved_away_use_no_turns() -> None:
    """Its visits are cancelled."""
    pacer = Pacer(PER_S)
    crowd = asyncio.gather(*(pacer.wait("greet") for _ in range(10 * PER_S)))
    await asyncio.sleep(1)
    crowd.cancel()
    await asyncio.gather(crowd, return_exceptions=True)
    assert await waited_s(pacer, "greet") < 3 / PER_S
