"""Admission control keeps the service steady at any load, and refuses nobody whom it could serve."""

import asyncio
from collections import Counter

import pytest

from coordinator.common.config.scaling import PoolScalingSettings
from coordinator.features.scaling.autoscaling.measuring.demand import DemandTracker
from tests.sim.overload import CAPACITY_PER_S, Turn, count_refused, first_token_p99_s, running_world
from tests.support.drivers.owner import POOL


@pytest.mark.parametrize(
    ("multiple", "workers", "instances", "screens"),
    [(2, 1, 1, False), (10, 1, 1, False), (10, 1, 1, True), (5, 3, 1, True), (5, 3, 3, True)],
)
async def test_admission_does_not_come_in_waves(multiple: int, workers: int, instances: int, screens: bool) -> None:
    """Every second starts about as many turns as the loops can serve, and those begin promptly."""
    async with running_world(workers=workers, instances=instances) as world:
        world.screens = screens
        turns = await world.offer(multiple, 16)
    starts = Counter(map(int, world.started_s))
    shares = [starts[second] / CAPACITY_PER_S / instances for second in range(2, 16)]
    assert min(shares) >= 0.5
    assert max(shares) <= 1.5
    assert sum(shares) / len(shares) >= 0.85
    assert first_token_p99_s(turns) <= 1.5


@pytest.mark.parametrize("screens", [False, True])
async def test_refusals_reach_the_autoscaler(screens: bool) -> None:
    """Nothing is queued, and yet the demand is several times what runs."""
    async with running_world() as world:
        world.screens = screens
        world.tasks.spawn(world.offer(5, 30))
        for _ in range(15):
            await asyncio.sleep(1)
            metrics = world.fleet.metrics()
    demand = DemandTracker(PoolScalingSettings(POOL), now_s=0).add(0, metrics, startup_s=0)
    assert metrics["queue_depth"] < 5
    assert demand.current / metrics["busy_slots"] == pytest.approx(5, rel=0.3)


@pytest.mark.parametrize(("priority", "p99_s"), [("P5", 1.0), ("P2", 2.0)])
async def test_a_backlog_does_not_push_turns_out_and_still_drains(priority: str, p99_s: float) -> None:
    async with running_world() as world:
        await world.post()
        backlog = [world.fleet.submit(user=f"absent{number}", priority=priority) for number in range(250)]
        await asyncio.sleep(2)
        turns = await world.offer(0.65, 12)
    assert count_refused(turns) == 0
    assert first_token_p99_s(turns) <= p99_s
    assert world.fleet.states(*backlog).count("succeeded") >= 20


async def test_a_burst_is_served_also_soon_after_an_overload() -> None:
    async with running_world() as world:
        assert count_refused(await world.offer(10, 3))
        await asyncio.sleep(5)
        assert count_refused(await asyncio.gather(*(world.post() for _ in range(60)))) == 0
        await asyncio.sleep(5)
        assert count_refused(await asyncio.gather(*(world.post("ann") for _ in range(60)))) == 0


async def test_refusals_end_with_the_overload() -> None:
    """Each batch still has several turns, which is no reason to refuse any."""
    async with running_world(instances=4) as world:
        world.screens = True
        world.tasks.spawn(world.offer(3, 3))
        turns = await world.offer(0.6, 10)
    assert count_refused(turns)
    assert count_refused(each for each in turns if each.sent_s > 6) == 0


async def test_callers_who_wait_for_their_answers_are_not_refused() -> None:
    """Their queue is long, but it does not grow."""

    async def converse() -> list[Turn]:
        return [await world.post() for _ in range(6)]

    async with running_world() as world:
        conversations = await asyncio.gather(*(converse() for _ in range(25)))
    assert sum(map(count_refused, conversations)) == 0


async def test_a_stall_refuses_nobody() -> None:
    async with running_world() as world:
        offered = world.tasks.spawn(world.offer(0.6, 14))
        await asyncio.sleep(5)
        await world.loops["w0"].compute(3)
        assert count_refused(await offered) == 0


async def test_a_blocked_instance_does_not_hold_back_the_others() -> None:
    async with running_world(instances=3) as world:
        offered = world.tasks.spawn(world.offer(0.5, 12))
        await asyncio.sleep(3)
        await world.loops["w0"].compute(8)
        turns = await offered
    assert count_refused(turns) == 0
    assert sum((each.first_token_s or 0) > 2 for each in turns) <= 10


@pytest.mark.parametrize("screens", [False, True])
async def test_a_user_who_floods_is_refused_alone(screens: bool) -> None:
    """The flood is not taken for demand either."""
    async with running_world() as world:
        world.screens = screens
        flood, others = await asyncio.gather(world.offer(5, 10, user="eve"), world.offer(0.5, 10))
    assert count_refused(flood) > 400
    assert count_refused(others) == 0
    assert first_token_p99_s(others) <= 1.5
    assert sum(world.fleet.observed["refusal_rate"]) <= 3


async def test_the_more_urgent_class_goes_first() -> None:
    async with running_world() as world:
        _, calls, urgent, patient = await asyncio.gather(
            world.offer(5, 10),
            world.offer(0.1, 10, priority="P0"),
            world.offer(0.3, 10, priority="P1"),
            world.offer(0.3, 10, priority="P3"),
        )
    assert count_refused(calls + urgent) == 0
    assert count_refused(patient) > len(patient) / 2


@pytest.mark.parametrize(("slots", "wait_s"), [(500, 1.5), (20, 6)], ids=["full loops", "full slots"])
async def test_stored_tasks_start_during_an_overload(slots: int, wait_s: float) -> None:
    """A channel's messages are never refused, and must not wait until the overload ends."""
    async with running_world(slots=slots) as world:
        world.tasks.spawn(world.offer(5, 60))
        for number in range(8):
            await asyncio.sleep(1)
            await asyncio.wait_for(world.first_token(world.fleet.submit(user=f"telegram{number}")).wait(), wait_s)


async def test_accepted_turns_get_their_children_before_new_turns_come_in() -> None:
    """Otherwise each turn would take longer than the one before."""
    async with running_world() as world:
        turns = await world.offer(2, 40, arguments='"parent"')
    assert first_token_p99_s(turns) <= 5


async def test_callers_who_leave_take_no_capacity_with_them() -> None:
    """Some leave while they wait, and some just as they are admitted."""
    async with running_world() as world:
        for number in range(300):
            post = world.tasks.spawn(world.post())
            asyncio.get_running_loop().call_later(0.01 * (number % 40), post.cancel)
            await asyncio.sleep(0.01)
        await asyncio.sleep(6)
        turns = await world.offer(0.7, 6)
    assert count_refused(turns) == 0
    assert first_token_p99_s(turns) <= 0.5
