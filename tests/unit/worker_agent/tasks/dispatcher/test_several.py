"""Several dispatchers share one pool: through the instances' grants, and through the leader's sums."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from coordinator.api.v1.metrics_pb2 import DispatcherSamples
from coordinator.api.v1.session_pb2 import Heartbeat, LeaseGrant
from coordinator.common.model import Node, NodeState
from coordinator.common.model.errors import QueueFull
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.state import State
from coordinator.fleet.tasks.usage import SharedUsage
from tests.support.drivers.owner import Fleet

STATE = State(nodes=Map({name: Node(name, state=NodeState.ACTIVE) for name in ("s0", "s1", "s2")}))


def report(leader: SharedUsage, name: str, usage: dict[str, float]) -> None:
    leader.on_heartbeat(name, Heartbeat(dispatcher=DispatcherSamples(usage=usage)))


def grant_for(leader: SharedUsage, name: str, state: State = STATE) -> LeaseGrant:
    leader.complete(grant := LeaseGrant(), state, name)
    return grant


def share(fleet: Fleet) -> None:
    """Pass each dispatcher's usage through a leader to the others."""
    leader = SharedUsage()
    for worker in fleet.workers:
        report(leader, worker.id, worker.node.dispatcher.usage())
    for worker in fleet.workers:
        worker.node.on_leader(grant_for(leader, worker.id).others_usage, ())
    fleet.settle()


def test_the_leader_returns_the_sums_of_the_others() -> None:
    """A report replaces the worker's previous one."""
    leader = SharedUsage()
    for name, usage in (("s0", {"a": 9, "old": 1}), ("s1", {"a": 2}), ("s2", {"a": 4, "b": 1}), ("s0", {"a": 1})):
        report(leader, name, dict(usage))
    assert [dict(grant_for(leader, name).others_usage) for name in ("s0", "s2")] == [{"a": 6, "b": 1}, {"a": 3}]


def test_the_leader_names_suspects_and_forgets_a_worker_that_is_down() -> None:
    """A stateless instance is told neither."""
    leader, nodes = SharedUsage(), STATE.nodes
    report(leader, "s1", {"a": 2})
    report(leader, "s2", {"a": 4})
    nodes = nodes.set("s2", replace(nodes["s2"], state=NodeState.DOWN))
    state = replace(STATE, nodes=nodes.set("i", Node("i", state=NodeState.ACTIVE, is_stateless=True)))
    assert grant_for(leader, "s0", state) == LeaseGrant(others_usage={"a": 2}, suspects=["s2"])
    assert grant_for(leader, "i", state) == LeaseGrant()


def test_an_urgent_task_gets_the_next_slot_whichever_worker_owns_it() -> None:
    """Each worker has a backlog, and no slot stays free while any of it is left."""
    fleet = Fleet(workers=3, background_per_s=1e6)
    fleet.attach(slots=2)
    for worker in fleet.workers * 5:
        fleet.submit(priority="P6", user=fleet.user_of(worker))
    for worker in fleet.workers:
        urgent = fleet.submit(priority="P0", user=fleet.user_of(worker))
        fleet.finish()
        assert fleet.assigned[-1].task_id == urgent
    for left in range(15, 0, -1):
        assert len(fleet.assigned) == min(2, left)
        fleet.finish()


def test_slots_are_divided_by_users_and_not_by_tasks() -> None:
    """One user with a long backlog on one worker gets about a tenth, beside nine users on another."""
    fleet = Fleet(workers=2)
    heavy, *light = [fleet.user_of(fleet.workers[number > 0], f"{number}-") for number in range(10)]
    for user in [heavy] * 200 + light * 20:
        fleet.submit(user=user)
    fleet.attach()
    assert 5 <= Counter(fleet.task(fleet.finish()).user for _ in range(150))[heavy] <= 25


def test_an_overdue_class_on_another_worker_gets_a_share() -> None:
    """The instance ages it, because neither dispatcher sees both classes."""
    fleet = Fleet(workers=2)
    starved = fleet.submit(priority="P4", user=fleet.user_of(fleet.workers[1]))
    fleet.wait(31)
    for _ in range(20):
        fleet.submit(priority="P1", user=fleet.user_of(fleet.worker))
    fleet.attach(slots=0)
    fleet.attach()
    assert starved in [fleet.finish() for _ in range(11)]


def test_a_shard_that_confirms_no_writes_keeps_no_slot_from_others() -> None:
    """Its tasks run once it has recovered."""
    fleet = Fleet(workers=2)
    fleet.attach()
    fleet.submit(user=fleet.user_of(fleet.workers[1]))
    stuck = [fleet.submit(priority="P0", user=fleet.user_of(fleet.worker)) for _ in range(2)]
    other = fleet.submit(user=fleet.user_of(fleet.workers[1]))
    fleet.worker.is_stalled = True
    fleet.finish()
    fleet.wait(5)
    assert fleet.finish() == other
    fleet.worker.is_stalled = False
    fleet.wait(1)
    assert sorted(fleet.finish() for _ in stuck) == sorted(stuck)


def test_failures_on_several_dispatchers_add_up_to_an_ejection() -> None:
    """Neither has seen enough of them alone."""
    fleet = Fleet(workers=2)
    fleet.attach("bad")
    fleet.attach("good", names=("second",))
    for number, worker in enumerate(fleet.workers * 3):
        fleet.submit(user=fleet.user_of(worker, f"{number}-"), attempts_max=1)
        fleet.finish("FAILED")
    assert not fleet.stats().instances[0].excluded_reason
    share(fleet)
    assert "ejected" in fleet.stats().instances[0].excluded_reason


def test_the_queue_limit_is_that_of_the_whole_pool() -> None:
    """Every worker still has room for one task."""
    fleet = Fleet(workers=2, waiting_max=10)
    for number in range(10):
        fleet.submit(user=fleet.user_of(fleet.worker, f"{number}-"))
    share(fleet)
    fleet.submit(user=(user := fleet.user_of(fleet.workers[1])))
    with pytest.raises(QueueFull):
        fleet.submit(user=user)


def test_the_background_rate_is_that_of_the_whole_pool() -> None:
    """Two dispatchers each take half."""
    fleet = Fleet(workers=2, background_per_s=2)
    for worker in fleet.workers * 30:
        fleet.submit(priority="P6", user=fleet.user_of(worker))
    share(fleet)
    fleet.attach(slots=100)
    fleet.wait(10)
    assert 20 <= len(fleet.assigned) <= 22
