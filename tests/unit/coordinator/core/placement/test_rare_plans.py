"""The planner where two of its rules meet: a surplus during a drain or a pause, and repairs in a quarantine."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.common.model import MoveKind, NodeState
from coordinator.core.machine.state import State
from coordinator.core.placement import initial
from coordinator.core.placement.exchange import keeps_spread
from coordinator.core.placement.maintenance import describe
from coordinator.core.placement.plan import PlannedMove
from coordinator.core.placement.projection import ring_member
from coordinator.core.placement.shares import divide_by_weight, fair_shares
from tests.support.fakes.placement import NOW_MS, assigned, cluster, named, running, with_node, with_shard, worker
from tests.unit.coordinator.core.placement.test_planner import PLANNER, drained, one_shard, plan_of, summary


def surplus(*draining: str, is_paused: bool = False) -> State:
    """Return a cluster whose shard has three replicas instead of two. w1 is the primary."""
    workers = [drained(node) if node.id in draining else node for node in named(3)]
    return with_shard(cluster(workers, shards=1, paused=is_paused), 1, "w1", "w2", "w3")


def quarantined(state: State) -> State:
    return replace(state, shards=state.shards.set(1, replace(state.shards[1], quarantine="it crashes its workers")))


def test_a_replica_that_does_not_serve_makes_no_other_surplus() -> None:
    state = with_node(surplus(), worker("w3", state=NodeState.DOWN))
    assert MoveKind.SURPLUS not in {move.kind for move in plan_of(state).moves}


def test_a_pause_removes_a_surplus_replica_only_from_a_draining_worker() -> None:
    assert not plan_of(surplus(is_paused=True)).moves
    assert summary(plan_of(surplus("w2", is_paused=True))) == [(MoveKind.SURPLUS, 1, "w2", "")]


def test_a_pause_removes_nothing_if_nobody_can_follow_a_draining_primary() -> None:
    state = surplus("w1", is_paused=True)
    for name in ("w2", "w3"):
        state = with_node(state, replace(state.nodes[name], slow_reason="its disk is slow"))
    assert not plan_of(state).moves


def test_a_quarantined_shard_is_repaired_only_on_a_worker_that_has_held_it() -> None:
    (refusal,) = plan_of(quarantined(one_shard("w1", workers=named(3)))).messages
    assert refusal.startswith("shard 1 cannot be repaired: quarantined")
    state = quarantined(one_shard("w1", workers=named(3), absent=("w3",)))
    plan = plan_of(state)
    assert summary(plan) == [(MoveKind.REPAIR, 1, "", "w3")]
    during_repair = plan_of(running(state, plan.moves[0]))
    assert (during_repair.moves, during_repair.refusals) == ((), ())


def test_a_worker_that_is_down_cannot_be_removed_while_its_shard_lacks_replicas() -> None:
    """The primary is down and draining too, so the planner explains only why that one cannot leave."""
    down = [replace(worker(name, state=NodeState.DOWN), drain_requested=True) for name in ("w1", "w2")]
    state = one_shard("w1", "w2", workers=[*down, worker("w3"), worker("w4"), worker("w5")], replicas=3)
    assert PLANNER.drain_check(state, "w2", NOW_MS).problems == ("1 shards of w2 have too few copies already",)


def test_a_move_in_an_uneven_cluster_starts_without_compensation() -> None:
    """Evening it out could take hundreds of moves, which must keep to the limits on concurrent moves."""
    state = with_node(assigned(cluster(named(3)), PLANNER), worker("w4"))
    move: PlannedMove = plan_of(state).moves[0]
    assert PLANNER.plan_compensation(state, move, NOW_MS) == []


def test_assigned_shards_get_no_first_assignment() -> None:
    assert not PLANNER.assign_initial(one_shard("w1", workers=named(2)))


def test_an_exchange_puts_no_second_replica_on_a_machine() -> None:
    state = one_shard("w1", "w2", workers=[*named(3), replace(worker("w2b"), first_worker="w2")])
    assert keeps_spread(state, state.shards[1], "w3")
    assert not keeps_spread(state, state.shards[1], "w2b")


def test_traffic_is_compared_with_each_workers_share() -> None:
    plan = plan_of(assigned(cluster(named(4)), PLANNER))
    assert plan.peak_to_average_of({}) == 0
    assert plan.peak_to_average_of({"w1": 30, "w2": 10, "w3": 10, "w4": 10}) == pytest.approx(2)


def test_no_part_exceeds_its_limit_even_if_the_total_does_not_fit() -> None:
    assert divide_by_weight([1, 2], [3, 4], total=10) == [3, 4]


def test_shares_follow_the_weights_if_the_zones_cannot_hold_equal_parts() -> None:
    """Five replicas in three zones would be two at most in each, but two of the zones have only one worker."""
    members = [ring_member(worker(f"w{number}", zone)) for number, zone in enumerate("abcccc")]
    assert list(fair_shares(members, shards=6, replicas=5).values()) == pytest.approx([5] * 6)


def test_a_first_assignment_is_complete_even_if_refining_it_ends_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(initial, "REFINE_ROUNDS_MAX", 0)
    state = assigned(cluster(named(3)), PLANNER)
    assert {len(shard.in_sync) for shard in state.shards.values()} == {2}


def test_a_drain_prefers_a_worker_that_has_held_the_shard() -> None:
    """That worker may need only the log, whichever one the ring would choose."""
    workers = [drained(node) if node.id == "w2" else node for node in named(4)]
    for returned in ("w3", "w4"):
        (move,) = plan_of(one_shard("w1", "w2", workers=workers, absent=(returned,))).moves
        assert (move.source, move.target) == ("w2", returned)


def test_a_shard_that_is_being_split_is_not_moved() -> None:
    """The drain waits for the split to end."""
    state = surplus("w2")
    (move,) = plan_of(state).moves
    assert not plan_of(running(state, replace(move, kind=MoveKind.SPLIT, source=""))).moves


def test_balancing_takes_no_replica_from_a_worker_that_is_down() -> None:
    """Repair replaces that replica, while the other shards are balanced."""
    state = cluster([*named(3), worker("w4", state=NodeState.DOWN)], shards=8)
    for shard_id in range(1, 8):
        state = with_shard(state, shard_id, "w1", "w2")
    state = with_shard(state, 8, "w1", "w2", "w4")
    sources = {move.source for move in plan_of(state).moves if move.kind is MoveKind.BALANCE}
    assert sources
    assert "w4" not in sources


def test_a_slow_worker_is_described_as_slow() -> None:
    """Its state is still active, which would not explain why it receives no shard."""
    assert describe(replace(worker("w1"), slow_reason="its disk is slow")) == "slow"
