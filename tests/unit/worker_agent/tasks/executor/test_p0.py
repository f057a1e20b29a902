"""The limits of an instance from which P0 is exempt. test_picking.py covers its handler process."""

import asyncio
from random import Random
from unittest.mock import MagicMock, Mock

import pytest

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P1 as P1
from coordinator.api.v1.dispatch_pb2 import PoolDemand, TaskAssignment
from coordinator.fleet.tasks.model import Priority
from worker_agent.tasks.executor.attempt.permits import AttemptPermits
from worker_agent.tasks.executor.owners.slots import AGEING_ALLOTMENTS, Slots
from worker_agent.tasks.executor.permits import Claimant, Permits


def pool_of(size: int, *, reserved: int = 0) -> Slots[str]:
    slots = Slots[str](Random(1))
    slots.slots = size
    slots.set_demand("w1", PoolDemand(reserved_slots=reserved), now_s=0)
    return slots


def fill(slots: Slots[str], priority: Priority) -> int:
    """Return how many tasks of one user are accepted."""
    task = TaskAssignment(priority=priority, user="ann", is_additional=True)
    return sum(slots.accept("w1", task) for _ in range(10))


def test_p0_may_use_reserved_and_kept_slots() -> None:
    """Of seven slots, two are reserved and one is kept for other users."""
    slots = pool_of(7, reserved=2)
    assert fill(slots, P1) == 4
    assert fill(slots, P0) == 3


def test_p0_uses_its_reserve_before_the_slots_of_other_classes() -> None:
    """That holds both while its slot is allotted and while it runs."""
    slots = pool_of(3, reserved=1)
    slots.set_demand("w1", PoolDemand(priority=P0, tasks=1, reserved_slots=1), now_s=0)
    assert slots.allot(now_s=0) == ["w1"]
    assert slots.free_for("w2").unreserved == 2
    assert slots.accept("w1", TaskAssignment(priority=P0))
    assert slots.free_for("w2").unreserved == 2


def test_an_allotment_to_p0_is_not_taken_back_to_keep_a_slot() -> None:
    """It has all five, so nothing is left to allot again."""
    slots = pool_of(5)
    slots.set_demand("w1", PoolDemand(priority=P0, tasks=5), now_s=0)
    assert slots.allot(now_s=0) == 5 * ["w1"]
    assert not slots.allot(now_s=0)


def test_an_overdue_demand_never_overtakes_p0() -> None:
    """It would get one slot in ten from any other class."""
    slots = pool_of(3 * AGEING_ALLOTMENTS)
    slots.set_demand("urgent", PoolDemand(priority=P0, tasks=100), now_s=0)
    slots.set_demand("overdue", PoolDemand(priority=P1, tasks=100, is_overdue=True), now_s=0)
    assert set(slots.allot(now_s=0)) == {"urgent"}


@pytest.mark.parametrize(("priority", "granted"), [(P0, 5), (P1, 4)])
async def test_p0_may_use_kept_permits(priority: Priority, granted: int) -> None:
    """One permit of five is kept for other users."""
    permits = Permits(5)
    for _ in range(10):
        permits.request(Claimant(user="ann", priority=priority, is_waiting=lambda: False))
    assert permits.count_running() == granted


@pytest.mark.usefixtures("virtual_time")
async def test_p0_does_not_wait_for_memory() -> None:
    """A caller on the phone cannot wait for other tasks to end."""
    exhausted = Mock(memory=Permits(0))

    async def start(priority: Priority) -> None:
        state = Mock(assignment=TaskAssignment(name="work", priority=priority))
        permits = AttemptPermits(state, exhausted, waits=Mock(), limit=MagicMock(), reporter=Mock())
        await asyncio.wait_for(permits.take_for_start(), timeout=5)

    await start(P0)
    with pytest.raises(TimeoutError):
        await start(P1)


def test_p0_has_its_extra_slots_while_other_classes_are_over_the_limit() -> None:
    """A shortage of memory lowers the limit."""
    slots = pool_of(10)
    slots.extra_for_p0 = 3
    assert fill(slots, P1) == 8
    slots.slots = 2
    assert fill(slots, P1) == 0
    assert fill(slots, P0) == 3
