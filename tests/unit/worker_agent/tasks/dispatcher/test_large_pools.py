"""Order and balance survive what keeps a large pool cheap. tests/sim/test_dispatch_cost.py counts that cost."""

from collections import Counter

import pytest

from coordinator.api.v1.dispatch_pb2 import PoolDemand
from coordinator.fleet.tasks.balancing.algorithms import ALGORITHMS
from tests.support.drivers.owner import Fleet
from worker_agent.tasks.dispatcher.instances import AttachedInstance
from worker_agent.tasks.dispatcher.routing import CANDIDATES_MAX

INSTANCES = 2 * CANDIDATES_MAX


def full_fleet(*, workers: int, instances: int) -> Fleet:
    fleet = Fleet(workers=workers)
    for number in range(instances):
        fleet.attach(f"w{number}")
        fleet.submit()
    fleet.wait(1)
    return fleet


@pytest.mark.parametrize("backlog", [None, "P2", "P3"])
def test_a_queued_task_sends_no_frame_to_every_instance(backlog: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each task makes the demand begin and end, grow and shrink, or become more urgent and less so."""
    fleet = full_fleet(workers=1, instances=INSTANCES)
    if backlog:
        fleet.submit(priority=backlog)
    sent = []
    announce = AttachedInstance.announce

    def record(instance: AttachedInstance, demand: PoolDemand) -> None:
        sent.append(demand)
        announce(instance, demand)

    monkeypatch.setattr(AttachedInstance, "announce", record)
    for number in range(20):
        fleet.submit(user=f"user{number}", priority="P2")
        fleet.finish()
        assert len(fleet.assigned) == INSTANCES
    assert len(sent) <= INSTANCES + 3 * 20


def test_an_ended_demand_keeps_no_slot() -> None:
    fleet = full_fleet(workers=2, instances=2)
    fleet.cancel(fleet.submit(priority="P0", user=fleet.user_of(fleet.workers[0])))
    waiting = fleet.submit(user=fleet.user_of(fleet.workers[1]))
    fleet.finish()
    assert fleet.assigned[-1].task_id == waiting


def test_a_backlog_does_not_inherit_the_class_of_a_task_that_has_started() -> None:
    fleet = full_fleet(workers=2, instances=3)
    here, there = (fleet.user_of(worker) for worker in fleet.workers)
    last = fleet.submit(priority="P3", user=here)
    first = fleet.submit(priority="P0", user=here)
    second = fleet.submit(priority="P2", user=there)
    for _ in range(3):
        fleet.finish()
    assert [each.task_id for each in fleet.assigned] == [first, second, last]


def test_slots_that_become_free_together_go_by_class() -> None:
    """The instance has heard of only the first urgent task."""
    fleet = Fleet(workers=2)
    instance = fleet.attach(slots=4)
    for _ in range(4):
        fleet.submit()
    fleet.wait(1)
    here, there = (fleet.user_of(worker) for worker in fleet.workers)
    fleet.submit(priority="P3", user=here)
    ordinary = [fleet.submit(priority="P2", user=there) for _ in range(4)]
    urgent = [fleet.submit(priority="P0", user=here) for _ in range(3)]
    instance.is_frozen = True
    for _ in range(4):
        fleet.finish()
    instance.is_frozen = False
    fleet.settle()
    assert {each.task_id for each in fleet.assigned} == {*urgent, ordinary[0]}


def test_the_only_free_instance_is_found() -> None:
    fleet = full_fleet(workers=1, instances=INSTANCES)
    waiting = fleet.submit()
    fleet.attach("new")
    assert fleet.holder(waiting) == "new"


@pytest.mark.parametrize("balancer", ALGORITHMS)
def test_every_balancer_spreads_tasks_over_a_large_pool(balancer: str) -> None:
    fleet = Fleet(balancer=balancer)
    for number in range(INSTANCES):
        fleet.attach(f"w{number}", slots=100)
    holders = Counter(fleet.holder(fleet.submit()) for _ in range(3 * INSTANCES))
    assert len(holders) > 0.8 * INSTANCES
    assert max(holders.values()) < 10


def test_a_user_keeps_its_instance_in_a_large_pool() -> None:
    fleet = Fleet(balancer="consistent_hash")
    for number in range(INSTANCES):
        fleet.attach(f"w{number}", slots=100)
    assert len({fleet.holder(fleet.submit(user="ann")) for _ in range(10)}) == 1
