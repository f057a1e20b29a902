"""How long the dispatcher keeps tasks: clock skew, expiry and replay, and the byte budget."""

from __future__ import annotations

from coordinator.common.model.clock import ManualClock
from coordinator.features.tasks.settings import TaskSettings
from tests.support.drivers.dispatcher import CATALOG, LocalPool, submission
from worker_agent.session.cluster_clock import ClusterClock
from worker_agent.tasks.owner.lifecycle import EXPIRED, FAILED, SUCCEEDED, WAITING
from worker_agent.tasks.rpc import queries


async def run_turns(pool: LocalPool) -> None:
    for _ in range(3):
        await (await pool.dispatcher()).submit([], CATALOG)


async def test_timers_ignore_the_wall_clock_of_the_dispatcher() -> None:
    """A 3 s delay lasts 3 s across a jump of two hours, and a failover to a worker that is two hours behind."""
    first, second = ManualClock(), ManualClock(5.0)
    second.step_wall(-7_200)
    successor = ClusterClock(second)
    successor.observe(first.wall_ms(), second.monotonic())
    async with LocalPool(clock=ClusterClock(first)) as pool:
        queued = await pool.submit(submission("second"))
        first.step_wall(7_200)
        delayed = await pool.submit(submission(delay_s=3))
        await pool.restart()
        pool.move_to(successor)
        executor = pool.executor(names=("work",))
        await run_turns(pool)
        assert [(await pool.get(each.id)).state for each in (queued, delayed)] == [WAITING, WAITING]
        second.advance(3)
        await run_turns(pool)
        assert (await executor.take()).task_id == delayed.id


async def test_expired_tasks_can_be_replayed_but_are_not_dead_letters() -> None:
    """They run in their original order, and the new result gets a full time to live."""
    clock = ManualClock()
    async with LocalPool(TaskSettings(result_ttl_s=100), clock) as pool:
        ids = [(await pool.submit(submission(deadline_s=1))).id for _ in range(3)]
        clock.advance(2)
        await run_turns(pool)
        assert (await pool.get(ids[0])).state == EXPIRED
        await pool.restart()
        clock.advance(90)
        dispatcher = await pool.dispatcher()
        assert not dispatcher.machine.table.dead
        assert await queries.expired_ids(dispatcher, "") == ids
        assert await queries.expired_ids(dispatcher, "critical") == []
        assert await dispatcher.resolve_dead(ids[2:], drop=True) == 1
        assert await dispatcher.resolve_dead(ids, drop=False) == 2
        assert dispatcher.records.history_bytes == 0
        executor = pool.executor()
        for task_id in ids[:2]:
            executor.finish(await executor.take())
            await pool.wait(task_id)
        clock.advance(90)
        await run_turns(pool)
        assert (await pool.get(ids[0])).state == SUCCEEDED


async def test_the_oldest_results_go_first_when_the_budget_is_full() -> None:
    """The total survives restarts, and dead letters stay."""
    clock = ManualClock()
    async with LocalPool(TaskSettings(history_bytes_max=50_000), clock) as pool:
        executor, ids = pool.executor(), []
        for number in range(9):
            ids.append((await pool.submit(submission())).id)
            executor.finish(await executor.take(), "SUCCEEDED" if number else "REJECTED", result="1" * 10_000)
            await pool.wait(ids[-1])
            clock.advance(0.01)
            await pool.restart()
        await run_turns(pool)
        records = (await pool.dispatcher()).records
        kept = await records.find(ids)
        assert kept.pop(ids[0]).state == FAILED
        assert set(kept) == set(ids[-4:])
        assert 40_000 < records.history_bytes <= 50_000


async def test_a_user_who_fills_the_history_loses_its_own_tasks() -> None:
    """Another user's older result stays, and so do the heavy user's latest."""
    clock = ManualClock()
    async with LocalPool(TaskSettings(history_bytes_max=100_000), clock) as pool:
        executor, ids = pool.executor(), []
        for user in ["ann"] + ["eve"] * 50:
            ids.append((await pool.submit(submission(user=user))).id)
            executor.finish(await executor.take(), result="1" * 5_000)
            await pool.wait(ids[-1])
            clock.advance(0.01)
        await run_turns(pool)
        records = (await pool.dispatcher()).records
        assert {ids[0], *ids[-4:]} <= set(await records.find(ids))
        assert records.history_bytes <= 100_000
