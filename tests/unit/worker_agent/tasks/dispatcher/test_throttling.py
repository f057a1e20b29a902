"""How the dispatcher and the SDK treat throttled tasks, in virtual time."""

import math
from collections import Counter
from itertools import accumulate
from random import Random

import pytest

from coordinator.api.v1.dispatch_pb2 import ExecutorFrame
from coordinator.common.model.errors import InvalidRequest
from coordinator.features.monitoring.samples import Sample
from coordinator.features.quotas.policy import TIERS
from tests.support.drivers.dispatch_machine import MachineDriver
from tools.benchmarks.quota.replay import SLA_S, Replay, Request
from worker_agent import App, BlockingContext, Throttled
from worker_agent.sdk.testing import AppTester
from worker_agent.tasks.dispatcher.load import LoadMeter
from worker_agent.tasks.owner.lifecycle import CANCELLED, EXPIRED


@pytest.fixture
def pool() -> MachineDriver:
    return MachineDriver()


def throttle(pool: MachineDriver, scope: str = "USER", delay_s: float = 2) -> str:
    return pool.finish(
        "RELEASED", error="Throttled: no room", throttle=f"THROTTLE_SCOPE_{scope}", retry_after_s=delay_s
    )


def ready(pool: MachineDriver) -> int:
    """Return the waiting tasks that are demand, on which the statistics and the autoscaler's metric must agree."""
    now = pool.clock.monotonic(), pool.clock.wall_ms()
    count = sum(row.ready for row in pool.machine.stats(*now).classes)
    report = LoadMeter(0).report("default.0", pool.machine, *now)
    assert Sample.from_proto(report.samples[0], "pool").values["queue_depth"] == count
    return count


@pytest.mark.parametrize("name", ["work", "chat"])
def test_a_throttled_backlog_takes_no_slot_or_attempt(pool: MachineDriver, name: str) -> None:
    """Only the oldest task tries again. Others use the slot meanwhile, and the backlog resumes in order."""
    pool.attach()
    tasks = [pool.submit(name, user="ann", attempts_max=1) for _ in range(20)]
    for _ in range(5):
        assert throttle(pool) == tasks[0]
        assert "throttled" in pool.reason(tasks[0])
        assert (pool.assigned, ready(pool)) == ([], 0)
        assert pool.submit(name, user="bob") == pool.finish()
        assert pool.submit("second", user="ann") == pool.finish()
        pool.wait(2)
    assert [pool.finish() for _ in tasks] == tasks
    assert pool.stored[tasks[0]].failures == 0
    pool.wait(60)
    assert pool.machine.wake_at_s == math.inf


def test_parked_tasks_can_end_and_survive_a_failover(pool: MachineDriver) -> None:
    """Cancellation and deadlines apply behind a gate, and a new dispatcher runs the rest."""
    pool.attach()
    _, cancelled, expired, kept = (pool.submit(user="ann", deadline_s=each) for each in (0, 0, 1, 0))
    throttle(pool)
    pool.turn(lambda: pool.machine.cancel(cancelled), cancelled)
    pool.wait(1)
    assert (pool.stored[cancelled].state, pool.stored[expired].state) == (CANCELLED, EXPIRED)
    assert "throttled" in pool.stored[expired].error
    pool.restart()
    pool.attach()
    assert pool.finish() == kept


@pytest.mark.parametrize("scope", ["USER", "POOL"])
@pytest.mark.parametrize("deadline_s", [0, 595])
def test_a_throttle_postpones_the_time_to_live_but_not_a_deadline(
    pool: MachineDriver, scope: str, deadline_s: float
) -> None:
    pool.attach()
    task = pool.submit("work", "P1", user="ann", deadline_s=deadline_s)
    for _ in range(60):
        throttle(pool, scope, 10)
        pool.wait(10)
    assert (pool.stored[task].state == EXPIRED) == bool(deadline_s)


@pytest.mark.parametrize("is_local", [True, False])
def test_a_provider_throttle_pauses_the_pool_then_ramps_up(pool: MachineDriver, is_local: bool) -> None:
    """The backlog is not demand until the provider has stopped throttling."""
    pool.attach(slots=10)
    if is_local:
        pool.submit()
        throttle(pool, "POOL")
    else:
        pool.send("w1", ExecutorFrame(pool_pause_s=2))
    tasks = [pool.submit(user=f"user{n}") for n in range(20)]
    assert "throttled by a provider" in pool.reason(tasks[0])
    for running, delay_s in ((0, 2), (1, 0.25), (3, 0.25), (7, 0.25)):
        assert (len(pool.assigned), ready(pool)) == (running, 0)
        assert pool.machine.wake_at_s == pool.clock.monotonic() + delay_s
        pool.wait(delay_s)
    pool.wait(5)
    assert (len(pool.assigned), ready(pool)) == (10, 10 + is_local)


def test_a_task_that_finds_an_instance_full_keeps_its_place(pool: MachineDriver) -> None:
    """It is next, and the tasks behind it remain demand."""
    pool.attach()
    first, _ = pool.submit(), pool.submit()
    throttle(pool, "INSTANCE", 0)
    assert (ready(pool), pool.finish()) == (1, first)


def test_tiers_weight_the_fair_queue(pool: MachineDriver) -> None:
    """Backlogged users get turns in proportion to their tiers."""
    pool.restart(user_weight=TIERS.get)
    for tier in list(TIERS) * 20:
        pool.submit(priority="P4", user=tier)
    pool.attach()
    turns = Counter(pool.stored[pool.finish()].user for _ in range(30))
    assert turns == {"free": 2, "basic": 4, "premium": 8, "enterprise": 16}


def test_one_heavy_user_does_not_cost_the_others_their_sla() -> None:
    """In a synthetic trace, turns protect nearly all of the others' tasks, and quotas all."""
    rng = Random(1)
    times_s = accumulate(rng.expovariate(5) for _ in range(1_500))
    requests = [Request(at_s, int(rng.expovariate(1 / 1_100)), rng.randrange(20, 400)) for at_s in times_s]
    assert 0.9 < Replay(requests, has_quotas=False).sla_share(heavy=False) < 1
    replay = Replay(requests, has_quotas=True)
    assert replay.sla_share(heavy=False) == 1
    allowance = replay.burst + replay.tokens_per_min * (requests[-1].at_s + SLA_S) / 60
    assert 0.9 * allowance < replay.tokens["heavy"] <= allowance


async def test_handlers_can_be_tested_against_a_budget() -> None:
    """A plain handler settles once, and is throttled when its estimate no longer fits."""
    app = App()

    @app.task
    def ask(ctx: BlockingContext) -> None:
        reservation = ctx.quota.reserve(80)
        with pytest.raises(InvalidRequest, match="invalid amount"):
            reservation.settle(math.nan)
        reservation.settle(30)
        with pytest.raises(InvalidRequest, match="already settled"):
            reservation.settle(30)

    async with AppTester(app) as tester:
        tester.token_budgets["ann"] = 100
        await tester.run("ask", user="ann")
        with pytest.raises(Throttled):
            await tester.run("ask", user="ann")
        assert tester.tokens_used == {"ann": 30}
