"""An instance admits residents by memory."""

import asyncio

import pytest

from coordinator.common.model.clock import ManualClock
from worker_agent.runtime.replay.order import settle
from worker_agent.tasks.executor.residents import WARM_S_MIN, MemoryReservation, Residents
from worker_agent.tasks.quotas.instance import InstanceFull


class Instance:
    """Has room for two residents, and starts one at a time."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.residents = Residents(200, 1, self.clock, lambda: None)
        self.asked: list[int] = []

    async def add(self, number: int) -> asyncio.Task[None]:
        self.residents.reserve(number, reservation := MemoryReservation(100, lambda: self.asked.append(number)))
        start = asyncio.create_task(self.residents.wait_for_start(reservation))
        await settle()
        return start

    async def report(self, number: int, state: str) -> None:
        self.residents.set_state(self.residents.reservations[number], state)
        self.clock.advance(0.1)
        await settle()


@pytest.fixture
async def full() -> Instance:
    instance = Instance()
    first, second = await instance.add(1), await instance.add(2)
    assert (first.done(), second.done()) == (True, False)
    await instance.report(1, "idle")
    await second
    await instance.report(2, "idle")
    assert instance.residents.room_mb == 0
    instance.clock.advance(WARM_S_MIN)
    return instance


async def test_the_least_recently_used_sleeps_and_its_memory_is_reused_once_it_is_gone(full: Instance) -> None:
    await full.report(1, "busy")
    await full.report(1, "idle")
    full.clock.advance(WARM_S_MIN)
    start = await full.add(3)
    await full.report(2, "stopping")
    assert (full.asked, start.done()) == ([2], False)
    full.residents.release(2)
    await start


async def test_after_a_refusal_the_next_is_asked_and_then_the_start_is_handed_back(full: Instance) -> None:
    start = await full.add(3)
    await full.report(1, "idle")
    await full.report(2, "idle")
    assert full.asked == [1, 2]
    with pytest.raises(InstanceFull):
        await start


async def test_a_resident_stays_while_a_task_has_not_reached_its_turn(full: Instance) -> None:
    full.residents.reservations[1].expected.add(object())
    assert full.residents.room_mb == 100
    await full.report(1, "busy")
    await full.report(1, "idle")
    full.clock.advance(WARM_S_MIN)
    assert full.residents.room_mb == 200


async def test_a_start_that_only_waits_keeps_no_other_waiting() -> None:
    instance = Instance()
    await instance.add(1)
    instance.residents.reservations[1].idle_s = lambda: 5
    assert (await instance.add(2)).done()
