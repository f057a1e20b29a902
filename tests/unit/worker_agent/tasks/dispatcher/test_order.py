"""Which ready task gets which slot, with one dispatcher."""

from __future__ import annotations

import math
from collections import Counter

import pytest

from coordinator.api.v1.task_pb2 import GetPoolStatsResponse
from coordinator.fleet.quotas.policy import TIERS
from coordinator.fleet.tasks.model import CLASSES, parse_priority
from coordinator.fleet.tasks.summary import summarize_pools
from tests.support.drivers.owner import Fleet
from worker_agent.tasks.owner.lifecycle import EXPIRED, WAITING


@pytest.mark.parametrize(
    ("name", "queue", "sla_s", "ttl_s", "balancer"),
    [
        ("P0", "critical", 0.2, 300, "least_response_time"),
        ("P1", "critical", 0.5, 300, "least_response_time"),
        ("P2", "high", 2, 3600, "dynamic_weighted"),
        ("P3", "high", 5, 3600, "round_robin"),
        ("P4", "normal", 30, 3600, "priority_queue"),
        ("P5", "normal", 60, 86_400, "random_with_retry"),
        ("P6", "background", 300, 86_400, "power_of_two"),
    ],
)
def test_class_defaults(fleet: Fleet, name: str, queue: str, sla_s: float, ttl_s: int, balancer: str) -> None:
    """Each class expires at its time to live and counts starts against its SLA."""
    priority = parse_priority(name)
    assert CLASSES[priority] == (name, queue, sla_s, ttl_s, balancer)
    task = fleet.submit(priority=name)
    fleet.wait(ttl_s - 1)
    assert fleet.task(task).state == WAITING
    fleet.wait(1)
    assert fleet.task(task).state == EXPIRED
    assert "no instance in pool default offers work" in fleet.task(task).error
    assert "unless the pool is autoscaled" in fleet.task(task).error
    for _ in range(2):
        fleet.submit(priority=name)
        fleet.wait(sla_s * 0.6)
    fleet.attach(slots=2)
    for attempt in fleet.assigned:
        attempt.report(started_unix_ms=fleet.clock.wall_ms())
    row = fleet.stats().classes[priority - 1]
    assert (row.started_total, row.started_in_sla_total) == (2, 1)


def test_a_delayed_task_is_not_held_before_it_is_due(fleet: Fleet) -> None:
    """A delay of five leases with three instances gives one run."""
    for name in ("w1", "w2", "w3"):
        fleet.attach(name)
    task = fleet.submit(delay_s=5 * fleet.settings.lease_s)
    assert "due in 50.0 s" in fleet.reason(task)
    for _ in range(5):
        assert not fleet.assigned
        fleet.wait(fleet.settings.lease_s)
    assert fleet.finish() == task
    fleet.wait(1)
    assert (fleet.assigned, fleet.worker.node.wake_at_s) == ([], math.inf)


def test_classes_run_by_priority_and_then_in_order(fleet: Fleet) -> None:
    """The order holds across all four queues, and across a failover."""
    numbers = (6, 5, 4, 3, 2, 1, 0, 2, 0)
    ids = [fleet.submit(priority=f"P{number}") for number in numbers]
    fleet.failover()
    fleet.attach()
    assert [ids.index(fleet.finish()) for _ in ids] == sorted(range(len(ids)), key=numbers.__getitem__)


def test_an_urgent_task_gets_the_next_slot(fleet: Fleet) -> None:
    """It passes 1,000 low tasks, even overdue ones."""
    for _ in range(1000):
        fleet.submit(priority="P5")
    fleet.wait(600)
    fleet.attach()
    urgent = fleet.submit(priority="P1")
    fleet.finish()
    assert fleet.finish() == urgent


@pytest.mark.parametrize(("flood", "positions"), [("P1", [9, 19]), ("P0", [30, 31])])
def test_ageing_gives_a_starved_class_a_share(fleet: Fleet, flood: str, positions: list[int]) -> None:
    """An overdue class gets every tenth claim, but never at the expense of P0."""
    starved = [fleet.submit(priority="P4") for _ in range(2)]
    fleet.wait(31)
    for _ in range(30):
        fleet.submit(priority=flood)
    fleet.attach()
    order = [fleet.finish() for _ in range(32)]
    assert [order.index(task) for task in starved] == positions


@pytest.mark.parametrize("priority", ["", "P0", "P1", "P3", "P4", "P5", "P6"])
def test_users_take_turns_and_keep_their_own_order(fleet: Fleet, priority: str) -> None:
    """One user's backlog does not delay the others, even if it is spread over several handlers."""
    names = ["work", "work", "second", "work", "second", "work", "work"]
    ids = [fleet.submit(name, priority, user=user) for name, user in zip(names, "aaaabbc", strict=True)]
    fleet.attach()
    assert [ids.index(fleet.finish()) for _ in ids] == [0, 4, 6, 1, 5, 2, 3]


def test_a_new_user_gets_the_next_slot(fleet: Fleet) -> None:
    """The backlog's age is still reported, because the autoscaler acts on it."""
    fleet.attach()
    for _ in range(20):
        fleet.submit(user="ann")
    fleet.finish()
    fleet.wait(5)
    task = fleet.submit(user="bob")
    assert fleet.stats().classes[2].oldest_ready_s == 5
    fleet.finish()
    assert fleet.finish() == task


def test_one_users_failures_eject_no_instance(fleet: Fleet) -> None:
    """They happen on every instance, so they say nothing about any."""
    for name in ("w1", "w2"):
        fleet.attach(name)
    for _ in range(20):
        fleet.submit(priority="P3", user="eve", attempts_max=1)
        fleet.finish("TIMED_OUT")
    assert not any(each.excluded_reason for each in fleet.stats().instances)


def test_an_instance_that_lost_its_attempts_gets_tasks_when_it_returns(fleet: Fleet) -> None:
    """One silence loses them all at once, which is not five failures in a row."""
    fleet.attach("w1", slots=6)
    fleet.attach("w2", names=("second",))
    tasks = [fleet.submit(user=f"user-{number}") for number in range(6)]
    fleet.instances["w1"].is_frozen = True
    fleet.wait(14)
    assert all(fleet.task(each).losses for each in tasks)
    fleet.instances["w1"].is_frozen = False
    fleet.wait(1)
    assert not any(each.excluded_reason for each in fleet.stats().instances)


def test_new_users_do_not_starve_a_backlog(fleet: Fleet) -> None:
    """Each of them passes only the user who has just had a turn."""
    for _ in range(10):
        fleet.submit(user="ann")
    fleet.attach()
    users = []
    for number in range(20):
        fleet.submit(user=f"user-{number}")
        users.append(fleet.task(fleet.finish()).user)
    assert users.count("ann") >= 5


def test_tiers_weight_the_turns(fleet: Fleet) -> None:
    """Backlogged users get turns in proportion to their tiers."""
    fleet.weights.update(TIERS)
    for tier in list(TIERS) * 20:
        fleet.submit(priority="P4", user=tier)
    fleet.attach()
    turns = Counter(fleet.task(fleet.finish()).user for _ in range(30))
    assert turns == {"free": 2, "basic": 4, "premium": 8, "enterprise": 16}


def test_the_background_queue_is_rate_limited() -> None:
    """Free slots do not raise the rate."""
    fleet = Fleet(background_per_s=2)
    fleet.attach(slots=100)
    tasks = [fleet.submit(priority="P6") for _ in range(20)]
    for _ in range(30):
        fleet.wait(0.1)
    assert len(fleet.assigned) == 7
    assert "limited to 2 tasks per second" in fleet.reason(tasks[-1])


def test_reserved_slots_and_dedicated_instances_are_for_p0() -> None:
    """P0 uses the dedicated instance first, then the reserved slot."""
    fleet = Fleet(reserved_slots=2)
    fleet.attach("shared", 3)
    fleet.attach("voice", 1, is_dedicated=True)
    tasks = [fleet.submit(priority="P1") for _ in range(3)]
    assert "reserved for P0" in fleet.reason(tasks[2])
    assert [fleet.holder(fleet.submit(priority="P0")) for _ in range(2)] == ["voice", "shared"]


def test_a_task_that_cannot_run_blocks_no_other(fleet: Fleet) -> None:
    """It also says why it waits."""
    fleet.attach("old", names=("work",))
    fleet.attach("new", is_draining=True)
    stuck, other = fleet.submit("second"), fleet.submit("work")
    assert fleet.finish() == other
    assert fleet.reason(stuck) == "no instance can take it: new: draining"


def test_a_task_that_no_instance_offers_is_a_problem_of_its_pool(fleet: Fleet) -> None:
    """The pool's other tasks have an instance."""
    fleet.attach(names=("work",))
    fleet.submit("second")
    (summary,) = summarize_pools(GetPoolStatsResponse(pools=[fleet.stats()]))
    assert summary.problems[0].startswith("no instance offers second (1 ready)")
