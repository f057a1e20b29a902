"""How the dispatcher and the SDK treat throttled tasks, in virtual time."""

import math
from itertools import accumulate
from random import Random

import pytest

from coordinator.common.model.errors import InvalidRequest
from tests.support.drivers.owner import Fleet
from tools.benchmarks.quota.simulation import SLA_S, QuotaSimulation, Request
from worker_agent import App, BlockingContext, Throttled
from worker_agent.tasks.owner.lifecycle import CANCELLED, EXPIRED
from worker_agent.testing import AppTester


def throttle(fleet: Fleet, scope: str = "USER", delay_s: float = 2) -> str:
    return fleet.finish(
        "RELEASED", error="Throttled: no room", throttle=f"THROTTLE_SCOPE_{scope}", retry_after_s=delay_s
    )


def ready(fleet: Fleet) -> int:
    """Return the waiting tasks that are demand, on which the statistics and the autoscaler's metric must agree."""
    count = sum(row.ready for row in fleet.stats().classes)
    assert fleet.metrics()["queue_depth"] == count
    return count


@pytest.mark.parametrize("name", ["work", "chat"])
def test_a_throttled_backlog_takes_no_slot_or_attempt(fleet: Fleet, name: str) -> None:
    """Only the oldest task tries again. Others use the slot meanwhile, and the backlog resumes in order."""
    fleet.attach()
    tasks = [fleet.submit(name, user="ann", attempts_max=1) for _ in range(20)]
    for _ in range(5):
        assert throttle(fleet) == tasks[0]
        assert "throttled" in fleet.reason(tasks[0])
        assert (fleet.assigned, ready(fleet)) == ([], 0)
        assert fleet.submit(name, user="bob") == fleet.finish()
        assert fleet.submit("second", user="ann") == fleet.finish()
        fleet.wait(2)
    assert [fleet.finish() for _ in tasks] == tasks
    assert fleet.task(tasks[0]).failures == 0
    fleet.wait(60)
    assert fleet.worker.node.dispatcher.wake_at_s == math.inf


def test_parked_tasks_can_end_and_survive_a_failover(fleet: Fleet) -> None:
    """Cancellation and deadlines apply behind a gate, and a new dispatcher runs the rest."""
    fleet.attach()
    _, cancelled, expired, kept = (fleet.submit(user="ann", deadline_s=each) for each in (0, 0, 1, 0))
    throttle(fleet)
    fleet.cancel(cancelled)
    fleet.wait(1)
    assert (fleet.task(cancelled).state, fleet.task(expired).state) == (CANCELLED, EXPIRED)
    assert "throttled" in fleet.task(expired).error
    fleet.failover()
    assert fleet.finish() == kept


@pytest.mark.parametrize("deadline_s", [0, 595])
def test_a_throttle_postpones_the_time_to_live_but_not_a_deadline(fleet: Fleet, deadline_s: float) -> None:
    """A task is throttled for twice its time to live."""
    fleet.attach()
    task = fleet.submit("work", "P1", user="ann", deadline_s=deadline_s)
    for _ in range(60):
        throttle(fleet, delay_s=10)
        fleet.wait(10)
    assert (fleet.task(task).state == EXPIRED) == bool(deadline_s)


def test_a_task_that_finds_an_instance_full_keeps_its_place(fleet: Fleet) -> None:
    """It is next, and the tasks behind it remain demand."""
    fleet.attach()
    first, _ = fleet.submit(), fleet.submit()
    throttle(fleet, "INSTANCE", 0)
    assert (ready(fleet), fleet.finish()) == (1, first)


def test_one_heavy_user_does_not_cost_the_others_their_sla() -> None:
    """In a synthetic trace, turns protect nearly all of the others' tasks, and quotas all."""
    rng = Random(1)
    times_s = accumulate(rng.expovariate(5) for _ in range(1_500))
    requests = [Request(at_s, int(rng.expovariate(1 / 1_100)), rng.randrange(20, 400)) for at_s in times_s]
    assert 0.9 < QuotaSimulation(requests, has_quotas=False).sla_share(heavy=False) < 1
    simulation = QuotaSimulation(requests, has_quotas=True)
    assert simulation.sla_share(heavy=False) == 1
    allowance = simulation.burst + simulation.tokens_per_min * (requests[-1].at_s + SLA_S) / 60
    assert 0.9 * allowance < simulation.tokens["heavy"] <= allowance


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
