"""Copies and failures are counted by machine. Here, workers a, a2 and a3 share the machine a."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.config.settings import PlacementSettings, SessionSettings
from coordinator.common.model import Monotonic, MoveKind, Node, NodeState
from coordinator.core.control.assignment import build_assignment
from coordinator.core.control.damping import Damping
from coordinator.core.control.slow.diagnosis import find_slow_workers
from coordinator.core.machine.restarts import count_under_replicated
from coordinator.core.machine.state import State
from coordinator.core.placement import Planner
from coordinator.features.cron.placement import place_jobs
from tests.support.drivers.machine import MachineDriver
from tests.support.fakes.placement import (
    NOW_MS,
    assigned,
    cluster,
    loads,
    lose,
    settle,
    with_jobs,
    with_node,
    with_shard,
    worker,
)
from worker_agent.cluster.session.assignments import AssignmentTracker

SETTINGS = PlacementSettings()
PLANNER = Planner(SETTINGS)
SIX = "a a2 b b2 c c2"


def node(name: str, state: NodeState = NodeState.ACTIVE, zone: str = "") -> Node:
    return replace(worker(name, zone, state=state), first_worker=name[0] if name[1:] else "", grpc_address=name)


def placed(names: str, replicas: int, zone: str = "") -> State:
    return assigned(cluster([node(name, zone=zone) for name in names.split()], 24, replicas), PLANNER)


def settled(state: State) -> State:
    return settle(state, PLANNER, SETTINGS)[0]


def machines(state: State) -> set[str]:
    """Return the machines of each shard's replicas, such as "abc"."""
    return {"".join(name[0] for name in shard.in_sync) for shard in state.shards.values()}


def started(names: str) -> MachineDriver:
    driver = MachineDriver()
    settings = types_pb2.Settings(replicas=4, replicas_max=4)
    driver.accept(bootstrap_cluster={"cluster_id": "c1", "shards": 1, "settings": settings})
    for name in names.split():
        record = types_pb2.Node(id=name, incarnation="1", weight=1, first_worker=node(name).first_worker)
        driver.accept(register_node={"node": record})
        driver.accept(activate_node={"node_id": name})
    return driver


@pytest.mark.parametrize("zone", ["", "rack"])
@pytest.mark.parametrize(
    ("names", "expected"), [("a a2 a3", "a"), ("a a2 b", "ab"), (SIX, "abc"), ("a a2 a3 a4 a5 a6 a7 a8 b c", "abc")]
)
def test_each_machine_gets_one_copy(names: str, expected: str, zone: str) -> None:
    """That holds for machines of very different sizes and within one zone, and leaves nothing to complain of."""
    state = settled(placed(names, len(expected), zone))
    assert machines(state) == {expected}
    assert set(loads(state)) == set(names.split())
    assert not PLANNER.plan(state, NOW_MS).refusals


@pytest.mark.parametrize("names", ["a", "a b", "a b c"])
def test_shards_move_within_a_machine(names: str) -> None:
    """A new worker gets half and gives it back, although every machine has a copy of everything."""
    before = placed(names, len(names.split()))
    grown = settled(with_node(before, node("a2")))
    assert loads(grown)["a2"] == 12
    assert PLANNER.drain_check(grown, "a2", NOW_MS).safe
    assert loads(settled(with_node(grown, node("a2", NodeState.DRAINING)))) == loads(before)


def test_a_lost_worker_is_replaced_but_a_lost_machine_is_not() -> None:
    """A second copy on a surviving machine would only hide the loss."""
    state = settled(lose(placed(SIX, 3), "c2", node("c2", NodeState.DOWN)))
    assert machines(state) == {"abc"}
    state = settled(lose(state, "c", node("c", NodeState.DOWN)))
    assert machines(state) == {"ab"}
    assert count_under_replicated(state) == 24


def test_a_returning_worker_does_not_join_its_replacement() -> None:
    """The shard still lists it as absent."""
    state = with_shard(cluster(map(node, ["a", "a2", "b"]), 1, 3), 1, "a", "b", absent=("a2",))
    assert not PLANNER.plan(state, NOW_MS).moves


def test_a_duplicate_is_removed() -> None:
    """Three replicas on two machines are not three copies."""
    state = with_shard(cluster(map(node, SIX.split()), 1, 3), 1, "a2", "a", "b")
    (move,) = PLANNER.plan(state, NOW_MS).moves
    assert (move.kind, move.source) == (MoveKind.SURPLUS, "a")


@pytest.mark.parametrize(("names", "replicas"), [("a a2 a3", 1), ("a a2 b b2", 2), (SIX, 3)])
def test_the_replica_count_follows_the_machines(names: str, replicas: int) -> None:
    """One machine is fully replicated with one copy."""
    assert started(names).state.settings.replicas == replicas


def test_the_masters_refuse_a_second_copy_on_a_machine() -> None:
    """They do so even after a worker was started by hand, and has not named its machine."""
    driver = started(SIX)
    driver.add_worker("a2", incarnation="2")
    driver.refuse(assign_shards={"assignments": [{"shard_id": 1, "replicas": ["a", "a2"]}]})
    driver.assign(1, "a", "b")
    with pytest.raises(AssertionError, match="on the machine of a2"):
        driver.start_move(1, "b", "a2", types_pb2.MOVE_KIND_BALANCE)


@pytest.mark.parametrize("is_aborted", [False, True])
def test_both_ends_of_a_move_within_a_machine_are_one_copy(is_aborted: bool) -> None:
    """When the other machines fail, the two acknowledge no write, and only one of them stays."""
    driver = started(SIX)
    driver.assign(1, "a", "b", "c")
    move_id = driver.start_move(1, "a", "a2", types_pb2.MOVE_KIND_BALANCE)
    driver.accept(promote_replica={"move_id": move_id, "expected_epoch": driver.shard(1).epoch})
    driver.accept(expire_node={"node_id": "b"})
    assert count_under_replicated(driver.state) == 1
    driver.accept(expire_node={"node_id": "c"})
    assert driver.shard(1).eligible == ("c",)
    tracker = AssignmentTracker(None, 1)
    tracker.on_assignment(build_assignment(driver.state, "a"), "c1")
    tracker.on_persisted()
    (view,) = tracker.views
    assert len(view.in_sync) < view.min_in_sync

    if is_aborted:
        driver.accept(abort_move={"move_id": move_id})
    else:
        driver.accept(cut_over={"move_id": move_id, "expected_epoch": driver.shard(1).epoch, "removes_source": True})
    assert driver.shard(1).in_sync == (("a",) if is_aborted else ("a2",))


def test_one_large_machine_is_no_mass_failure() -> None:
    """Its failover is not slowed down."""
    damping = Damping(SessionSettings(), lambda _: frozenset("bc"))
    damping.check(Monotonic(1), placed("a a2 a3 a4 a5 a6 b c", 3))
    assert not damping.is_active(Monotonic(1))


@pytest.mark.parametrize("is_disk", [False, True])
def test_a_slow_machine_is_compared_with_the_others(is_disk: bool) -> None:
    """Its workers are no excuse for one another, even where they are the majority."""
    names = ["a", "a2", "a3", "b", "c"]
    reports = {node(name): session_pb2.NodeMetrics(sync_ms=1) for name in names}
    for each, metrics in reports.items():
        if is_disk:
            metrics.sync_ms = 500 if each.machine == "a" else 1
        else:
            metrics.round_trips_ms.update({peer: 500 if "a" in each.id + peer else 1 for peer in names})
    assert {finding.node_id for finding in find_slow_workers(reports, 100)} == {"a", "a2", "a3"}


def test_a_machine_is_slow_as_a_whole() -> None:
    """Otherwise the replicas would only move to the same disk."""
    driver = started(SIX)
    driver.accept(set_node_slow={"node_id": "a2", "is_slow": True})
    assert {each.id for each in driver.state.nodes.values() if each.is_slow} == {"a", "a2"}
    driver.accept(set_node_slow={"node_id": "a", "is_slow": False})
    assert not any(each.is_slow for each in driver.state.nodes.values())


def test_a_jobs_standby_is_on_another_machine() -> None:
    """It does not fail together with the owner."""
    state = with_jobs(placed(SIX, 3), *(f"job{number}" for number in range(30)))
    assert all(owner[0] != standbys[0][0] for _, owner, standbys in place_jobs(PLANNER, state))
