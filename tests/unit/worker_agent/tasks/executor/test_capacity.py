"""How many slots, sandboxes and processes an instance allows."""

from dataclasses import replace

import pytest

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0, TASK_PRIORITY_P3, TASK_PRIORITY_P5
from coordinator.common.config.settings import WorkerSettings
from worker_agent.common.protocol.commands import PoolNeeds
from worker_agent.tasks.executor.capacity import Capacity
from worker_agent.tasks.executor.permits import Claimant, Permits
from worker_agent.tasks.executor.processes.growth import BUSY_S, CALM_S, Growth, ProcessLoad

GIB = 1 << 30
NEEDS = PoolNeeds(slots=10, processes=0, is_sized=False, batch_slots=0)
SIZED = replace(NEEDS, slots=200, is_sized=True)


@pytest.mark.parametrize(
    ("settings", "needs", "memory_bytes", "slots"),
    [
        (WorkerSettings(), NEEDS, 8 * GIB, 500),
        (WorkerSettings(), NEEDS, GIB, 256),
        (WorkerSettings(stateless=True), NEEDS, 8 * GIB, 500),
        (WorkerSettings(stateless=True, slots=100), NEEDS, 8 * GIB, 100),
        (WorkerSettings(slots=4), replace(NEEDS, slots=64, batch_slots=64), 8 * GIB, 64),
        (WorkerSettings(slots=100), SIZED, 8 * GIB, 200),
    ],
)
def test_slots(settings: WorkerSettings, needs: PoolNeeds, memory_bytes: int, slots: int) -> None:
    assert Capacity(settings, memory_bytes).slots("default", needs) == slots


def use_memory(capacity: Capacity, percent: float) -> None:
    """Let other programs fill a machine of 8 GiB."""
    capacity.note_memory(own_bytes=0, host_available_bytes=8 * GIB * (100 - percent) / 100)


def test_only_elastic_pools_are_bounded_by_memory() -> None:
    capacity = Capacity(WorkerSettings(), 8 * GIB)
    capacity.adopt({"default": NEEDS, "own": SIZED})
    use_memory(capacity, 95)
    assert (capacity.offered_slots("default", 500), capacity.offered_slots("own", 200)) == (10, 200)
    use_memory(capacity, 60)
    assert capacity.offered_slots("default", 500) == 500


def test_slots_return_only_once_memory_is_well_below_the_limit() -> None:
    capacity = Capacity(WorkerSettings(), 8 * GIB)
    capacity.adopt({"default": NEEDS})
    offered = []
    for used_percent in (89, 91, 89, 84, 89):
        use_memory(capacity, used_percent)
        offered.append(capacity.offered_slots("default", 500))
    assert offered == [500, 10, 10, 500, 500]


def test_a_batch_can_fill_while_memory_is_short() -> None:
    capacity = Capacity(WorkerSettings(), 8 * GIB)
    capacity.adopt({"default": replace(NEEDS, slots=64, batch_slots=64)})
    use_memory(capacity, 95)
    assert capacity.offered_slots("default", 500) == capacity.memory.limit == 64


@pytest.mark.parametrize(("own_gib", "host_available_gib", "slots"), [(1, 3, 500), (1.9, 30, 10), (1, 0.1, 10)])
def test_a_container_is_short_of_memory_by_its_own_size(own_gib: float, host_available_gib: float, slots: int) -> None:
    """A host of 64 GiB that has 3 GiB left is 95% full, but has room for all of a container of 2 GiB."""
    capacity = Capacity(WorkerSettings(), 2 * GIB)
    capacity.adopt({"default": NEEDS})
    capacity.note_memory(own_bytes=own_gib * GIB, host_available_bytes=host_available_gib * GIB)
    assert capacity.offered_slots("default", 500) == slots


def claimant(user: str, priority: int = TASK_PRIORITY_P3) -> Claimant:
    return Claimant(user=user, priority=priority, is_waiting=lambda: False)


def run_burst(capacity: Capacity, *, task_bytes: int, measurements: int, users: int = 500) -> int:
    """Let 500 tasks arrive together on a machine that has 2 GiB left, and return how many get to run."""
    capacity.note_memory(own_bytes=0, host_available_bytes=2 * GIB)
    for number in range(500):
        capacity.memory.request(claimant(f"user{number % users}"))
    for _ in range(measurements):
        used_bytes = capacity.memory.count_running() * task_bytes
        assert used_bytes < 2 * GIB
        capacity.note_memory(own_bytes=used_bytes, host_available_bytes=2 * GIB - used_bytes, process_bytes=used_bytes)
    return capacity.memory.count_running()


@pytest.mark.parametrize("task_mib", [10, 30, 64])
async def test_a_burst_of_large_tasks_fills_the_memory_but_does_not_exhaust_it(task_mib: int) -> None:
    capacity = Capacity(WorkerSettings(), 4 * GIB)
    running = run_burst(capacity, task_bytes=task_mib << 20, measurements=100)
    assert running * (task_mib << 20) > 1.5 * GIB


@pytest.mark.parametrize("users", [1, 500])
async def test_a_burst_of_small_tasks_all_start(users: int) -> None:
    capacity = Capacity(WorkerSettings(), 4 * GIB)
    assert run_burst(capacity, task_bytes=100_000, measurements=30, users=users) == 500


async def test_a_burst_stays_below_the_limit_of_a_process() -> None:
    capacity = Capacity(WorkerSettings(handler_memory_bytes_max=GIB), 4 * GIB)
    assert run_burst(capacity, task_bytes=30 << 20, measurements=100) * (30 << 20) <= GIB


async def test_tasks_that_wait_for_a_process_are_not_taken_to_need_no_memory() -> None:
    """While a process is replaced, the permits would otherwise grow until the whole burst started in the new one."""
    capacity = Capacity(WorkerSettings(handler_memory_bytes_max=GIB), 4 * GIB)
    for number in range(500):
        capacity.memory.request(replace(claimant(f"user{number}"), has_started=lambda: False))
    for _ in range(20):
        capacity.note_memory(own_bytes=0, host_available_bytes=2 * GIB)
    assert capacity.memory.limit * (64 << 20) <= GIB


async def test_ten_tasks_run_however_short_memory_is() -> None:
    capacity = Capacity(WorkerSettings(), 8 * GIB)
    use_memory(capacity, 99)
    assert sum(capacity.memory.request(claimant(f"user{number}")) is None for number in range(20)) == 10


async def test_one_user_cannot_take_all_permits() -> None:
    permits = Permits(5)
    assert [permits.request(claimant("ann")) is None for _ in range(6)] == 4 * [True] + 2 * [False]
    assert permits.request(claimant("bob")) is None
    assert permits.request(claimant("cy")) is not None


async def test_a_freed_permit_goes_to_the_most_urgent_claimant_that_still_wants_it() -> None:
    permits = Permits(1)
    holder = claimant("ann")
    permits.request(holder)
    cancelled = claimant("bob", TASK_PRIORITY_P0)
    waits = [permits.request(each) for each in (cancelled, claimant("cy", TASK_PRIORITY_P5), claimant("di"))]
    permits.release(cancelled)
    permits.release(holder)
    assert [each is not None and each.done() for each in waits] == [False, False, True]


async def test_a_parent_that_waits_lets_its_child_start() -> None:
    permits = Permits(1)
    waits: list[str] = []
    permits.request(Claimant(user="ann", priority=TASK_PRIORITY_P3, is_waiting=lambda: bool(waits)))
    child = permits.request(claimant("ann"))
    assert child is not None
    waits.append("child")
    permits.grant()
    assert child.done()


async def test_an_outage_takes_at_most_half_of_the_permits() -> None:
    permits = Permits(5)
    stalled = [replace(claimant(user), awaits_provider=lambda: True) for user in ("ann", "bob")]
    third = claimant("cy")
    for each in (*stalled, third):
        permits.request(each)
    assert not permits.may_await_provider(third)
    assert permits.may_await_provider(stalled[0])
    assert permits.may_await_provider(claimant("without a permit"))


BUSY = ProcessLoad(busy_share=0.9, attempts=50, memory_bytes=GIB)


@pytest.mark.parametrize(
    ("loads", "cores", "available_bytes", "grows"),
    [
        ([BUSY], 4, 8 * GIB, True),
        ([BUSY], 1.5, 8 * GIB, False),
        ([BUSY], 4, 2 * GIB, False),
        ([BUSY._replace(attempts=1)], 4, 8 * GIB, False),
        ([BUSY, BUSY._replace(busy_share=0.2)], 4, 8 * GIB, False),
    ],
)
def test_a_process_is_added_only_if_it_helps(
    loads: list[ProcessLoad], cores: float, available_bytes: int, grows: bool
) -> None:
    growth = Growth(cores)
    growth.observe(loads, now_s=0)
    assert not growth.wants_more(loads, 0, available_bytes)
    growth.observe(loads, now_s=BUSY_S)
    assert growth.wants_more(loads, BUSY_S, available_bytes) == grows


def test_a_stall_of_the_worker_is_no_time_for_which_its_process_was_busy() -> None:
    growth = Growth(4)
    growth.observe([BUSY], now_s=0)
    growth.observe([BUSY], now_s=15)
    assert not growth.wants_more([BUSY], 15, available_bytes=1 << 40)


@pytest.mark.parametrize("has_backlog", [False, True])
def test_background_tasks_that_are_held_back_get_another_process(has_backlog: bool) -> None:
    growth = Growth(4)
    loads = [BUSY._replace(busy_share=0.55)]
    growth.observe(loads, now_s=0, has_backlog=has_backlog)
    assert growth.wants_more(loads, BUSY_S, available_bytes=1 << 40) == has_backlog


@pytest.mark.parametrize(("processes", "shrinks"), [(1, False), (2, True)])
def test_a_lasting_calm_gives_up_a_process_but_never_the_last(processes: int, shrinks: bool) -> None:
    growth = Growth(4)
    growth.observe(processes * [BUSY._replace(busy_share=0)], now_s=0)
    assert not growth.wants_fewer(CALM_S - 1)
    assert growth.wants_fewer(CALM_S) == shrinks
