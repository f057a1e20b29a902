"""Admission control keeps the service steady at any load, and refuses nobody whom it could serve."""

import asyncio
import math
import statistics
from collections import Counter
from contextlib import suppress

import pytest

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.model.errors import WouldMissDeadline
from coordinator.fleet.scaling.autoscaling.measuring.demand import DemandTracker
from tests.sim.overload import CAPACITY_PER_S, Turn, Work, count_refused, first_token_p99_s, running_world
from tests.support.drivers.owner import POOL


@pytest.mark.parametrize(
    ("multiple", "workers", "instances", "routers"),
    [(2, 1, 1, 1), (10, 1, 1, 0), (10, 1, 1, 1), (5, 3, 1, 1), (5, 3, 3, 3)],
)
async def test_admission_does_not_come_in_waves(multiple: int, workers: int, instances: int, routers: int) -> None:
    """Every second starts about as many turns as the loops can serve, and those begin promptly."""
    async with running_world(workers=workers, instances=instances, routers=routers) as world:
        turns = await world.offer(multiple, 16)
    starts = Counter(map(int, world.started_s))
    shares = [starts[second] / CAPACITY_PER_S / instances for second in range(2, 16)]
    assert min(shares) >= 0.5
    assert max(shares) <= 1.5
    assert sum(shares) / len(shares) >= 0.85
    assert first_token_p99_s(turns) <= 1.5


@pytest.mark.parametrize("routers", [0, 1])
async def test_refusals_reach_the_autoscaler(routers: int) -> None:
    """Nothing is queued, and yet the demand is several times what runs."""
    async with running_world(routers=routers) as world:
        world.tasks.spawn(world.offer(5, 30))
        for _ in range(15):
            await asyncio.sleep(1)
            metrics = world.fleet.metrics()
    tracker = DemandTracker(PoolScalingSettings(POOL), now_s=0)
    demand = tracker.add(0, metrics, startup_s=0, slots_for=lambda tasks: tasks)
    assert metrics["queue_depth"] < 5
    assert demand.current / metrics["busy_slots"] == pytest.approx(5, rel=0.3)
    assert metrics["request_rate"] / metrics["attempt_rate"] == pytest.approx(5, rel=0.3)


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
    """The router's own refusals do not keep it throttling."""
    async with running_world(instances=4) as world:
        world.tasks.spawn(world.offer(3, 3))
        turns = await world.offer(0.6, 10)
    assert count_refused(turns)
    assert count_refused(each for each in turns if each.sent_s > 6) == 0


async def test_a_router_forwards_three_turns_for_two_that_are_accepted() -> None:
    async with running_world() as world:
        turns = [each for each in await world.offer(10, 12) if each.sent_s > 4]
    forwarded = [each for each in turns if not each.is_throttled]
    assert len(forwarded) / (len(turns) - count_refused(turns)) == pytest.approx(1.5, abs=0.15)


async def test_a_router_keeps_up_with_an_owner_that_admits_in_bursts() -> None:
    """All that wait during a pause are refused, and earn no credit."""

    async def count_served(routers: int) -> int:
        async with running_world(instances=2, routers=routers) as world:
            world.commit_s = 0.6
            for loop in world.loops.values():
                world.tasks.spawn(loop.delay_credit(delay_s=1, period_s=4))
            turns = [each for each in await world.offer(5, 16) if each.sent_s > 4]
        return len(turns) - count_refused(turns)

    assert await count_served(routers=1) >= 0.85 * await count_served(routers=0)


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


@pytest.mark.parametrize("routers", [0, 1])
async def test_a_user_who_floods_is_refused_alone(routers: int) -> None:
    """The flood is not taken for demand either."""
    async with running_world(routers=routers) as world:
        flood, others = await asyncio.gather(world.offer(5, 10, user="eve"), world.offer(0.5, 10))
    assert count_refused(flood) > 400
    assert count_refused(others) == 0
    assert first_token_p99_s(others) <= 1.5
    assert sum(world.fleet.observed["refusal_rate"]) <= 3


async def test_a_user_who_floods_a_full_pool_gets_less_than_the_others() -> None:
    """The others are throttled too, but they do not compete with the flood for the router's credit."""
    async with running_world() as world:
        flood, others = await asyncio.gather(world.offer(5, 12, user="eve"), world.offer(3, 12))
    assert len(flood) - count_refused(flood) <= 0.15 * (len(others) - count_refused(others))


async def test_a_user_who_has_filled_the_slots_throttles_nobody_else() -> None:
    """Through many routers, few of that user's turns look extra to one of them. But the owner knows."""
    async with running_world(slots=40, work=Work(think_s=30), routers=30) as world:
        for _ in range(300):
            world.tasks.spawn(world.post("eve"))
            await asyncio.sleep(0.03)
        del world.routers[1:]
        others = [world.tasks.spawn(world.post()) for _ in range(12)]
        await asyncio.sleep(0.1)
        assert not any(each.done() for each in others)


async def test_a_user_who_floods_a_model_that_thinks_is_refused_alone() -> None:
    """The flood's replies would otherwise come in waves, during which nobody's turn starts."""
    async with running_world(work=Work(think_s=5, pieces=24)) as world:
        _, others = await asyncio.gather(world.offer(5, 20, user="eve"), world.offer(0.3, 20))
    assert count_refused(others) == 0


async def test_users_who_flood_get_equal_shares() -> None:
    async with running_world() as world:
        floods = await asyncio.gather(*(world.offer(2, 10, user=user) for user in ("eve", "mallory", "trudy")))
    served = [len(turns) - count_refused(turns) for turns in floods]
    assert min(served) >= 0.8 * max(served)


async def test_the_turns_that_an_overloaded_pool_serves_have_hardly_waited() -> None:
    """If the oldest went first, each would wait until it was nearly refused."""
    async with running_world() as world:
        turns = await world.offer(5, 10)
    delays_s = [each.first_token_s for each in turns if each.first_token_s is not None]
    assert statistics.median(delays_s) <= 0.4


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


@pytest.mark.parametrize("multiple", [1.5, 3])
@pytest.mark.parametrize(
    ("slots", "work", "capacity_per_s"),
    [
        (5, Work(pieces=1), 8),
        (500, Work(pieces=0), 20),
        (500, Work(pieces=1), 18),
        (500, Work(pieces=1, worker_cpu_s=0.01), 10),
    ],
    ids=["slots", "handlers that only compute", "handlers", "shard worker"],
)
async def test_accepted_tasks_meet_their_deadline_whatever_is_scarce(
    slots: int, work: Work, capacity_per_s: float, multiple: float
) -> None:
    duration_s = 30
    submitted_s = {}
    async with running_world(slots=slots, work=work) as world:
        for number in range(round(multiple * capacity_per_s * duration_s)):
            await asyncio.sleep(1 / multiple / capacity_per_s)
            with suppress(WouldMissDeadline):
                submitted_s[world.fleet.submit(user=f"user{number}", deadline_s=5)] = world.now_s
        await asyncio.sleep(6)
    timely = [each for each, ended_s in world.ended_s.items() if ended_s <= submitted_s[each] + 5]
    assert len(timely) >= 0.93 * len(submitted_s)
    assert len(timely) >= 0.85 * capacity_per_s * duration_s


async def test_accepted_tasks_meet_their_deadline_beside_many_turns() -> None:
    """The turns fill most slots, which says nothing about how fast the short tasks start."""
    submitted_s = {}
    async with running_world(work=Work(think_s=20, pieces=0)) as world:
        world.tasks.spawn(world.offer(0.7, 55))
        await asyncio.sleep(25)
        for number in range(900):
            await asyncio.sleep(1 / 30)
            with suppress(WouldMissDeadline):
                task_id = world.fleet.submit(user=f"hurried{number}", deadline_s=5, arguments='"brief"')
                submitted_s[task_id] = world.now_s
        await asyncio.sleep(6)
    timely = [each for each, at_s in submitted_s.items() if world.ended_s.get(each, math.inf) <= at_s + 5]
    assert len(timely) >= 0.9 * len(submitted_s) > 200


async def test_a_burst_of_tasks_that_can_meet_their_deadline_is_accepted() -> None:
    """The few that run at first would take far longer over it."""
    async with running_world() as world:
        await world.offer(0.2, 10)
        for number in range(80):
            world.fleet.submit(user=f"burst{number}", deadline_s=15)
            await asyncio.sleep(0.005)


@pytest.mark.parametrize("routers", [0, 1])
@pytest.mark.parametrize("fault", ["silent", "gone"])
@pytest.mark.parametrize("user", ["", "flooder"])
async def test_an_overloaded_pool_keeps_refusing_without_an_instance(user: str, fault: str, routers: int) -> None:
    async with running_world(routers=routers) as world:
        world.tasks.spawn(world.offer(5, 30, user=user))
        await asyncio.sleep(5)
        dispatcher = world.fleet.worker.node.dispatcher
        if fault == "gone":
            world.fleet.kill("w0")
        else:
            world.fleet.instances["w0"].is_frozen = True
            dispatcher.set_silent(dispatcher.instance("w0"), True)
        await asyncio.sleep(10)
        # Some of those that ran wait to be tried again.
        assert world.fleet.metrics()["queue_depth"] <= 70


async def test_turns_queue_in_a_pool_that_has_yet_to_start() -> None:
    async with running_world(instances=0) as world:
        for _ in range(100):
            world.tasks.spawn(world.post())
            await asyncio.sleep(0.1)
        assert world.fleet.metrics()["queue_depth"] == 100


@pytest.mark.parametrize("work", [Work(think_s=5, pieces=24), Work(think_s=15, pieces=16)], ids=["5 s", "15 s"])
async def test_a_model_that_thinks_makes_no_waves(work: Work) -> None:
    """Most of a turn's cost comes after the thinking, when the pacer can no longer hold it back."""
    duration_s = 60
    async with running_world(work=work) as world:
        turns = await world.offer(3, duration_s)
        await asyncio.sleep(work.model_s)
    timely = [each for each in turns if world.ended_s.get(each.task_id, math.inf) <= each.sent_s + work.model_s + 2]
    assert len(timely) >= 0.8 * work.capacity_per_s * duration_s


async def test_a_model_that_thinks_does_not_prolong_an_overload() -> None:
    """After an outage, any rate of starts is a surge."""
    async with running_world(work=Work(think_s=5)) as world:
        world.tasks.spawn(world.offer(0.7, 40))
        await asyncio.sleep(10)
        await world.loops["w0"].compute(15)
        await asyncio.sleep(15)
        assert count_refused(await world.offer(0.7, 10)) == 0


async def test_p0_starts_at_once_in_an_elastic_pool_whose_slots_are_full() -> None:
    async with running_world(slots=20, work=Work(think_s=30)) as world:
        for number in range(40):
            world.fleet.submit(user=f"user{number}")
        await asyncio.sleep(5)
        assert len(world.started_s) == 20
        for _ in range(3):
            world.tasks.spawn(world.post(priority="P0"))
        await asyncio.sleep(0.1)
        assert len(world.started_s) == 23
