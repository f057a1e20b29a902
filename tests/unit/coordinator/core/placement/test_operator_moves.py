"""Balancing never undoes an operator's move, however the cluster came to its placement."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import permutations

import pytest

from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import Shard, WallMs
from coordinator.core.machine.state import State
from coordinator.core.placement import Planner
from coordinator.core.placement.exchange import REST_MS, choose_return, move_primary
from tests.support.fakes.placement import NOW_MS, assigned, check_move, cluster, done, named, settle, with_node

SETTINGS = PlacementSettings(move_cooldown_s=0)
PLANNER = Planner(SETTINGS)


def placements(*, workers: int, shards: int, replicas: int) -> Iterator[State]:
    """Yield the balanced cluster for each order of joining, with the late workers one by one or together."""
    seen = set()
    for nodes in permutations(named(workers)):
        for early_count in range(1, workers + 1):
            first = assigned(cluster(nodes[:early_count], shards=shards, replicas=replicas), PLANNER)
            one_by_one = together = first
            for node in nodes[early_count:]:
                one_by_one, _ = settle(with_node(one_by_one, node), PLANNER, SETTINGS)
                together = with_node(together, node)
            together, _ = settle(together, PLANNER, SETTINGS)
            for state in (one_by_one, together):
                layout = frozenset((shard.id, shard.primary, shard.in_sync) for shard in state.shards.values())
                if layout not in seen:
                    seen.add(layout)
                    yield state


def moves_of(state: State) -> Iterator[tuple[Shard, str]]:
    """Yield a shard and a target for each kind of move. Shards with the same workers are alike."""
    distinct = {(shard.primary, shard.in_sync): shard for shard in state.shards.values()}
    for shard in distinct.values():
        for target in sorted(set(state.nodes) - {shard.primary}):
            yield shard, target


def move_and_settle(state: State, shard: Shard, target: str, now_ms: WallMs) -> State | None:
    """Move a shard as the leader does for an operator, and then balance. Return None if that is refused."""
    move = move_primary(shard, target, "test")
    returned = choose_return(state, shard, target, rate_of=lambda shard: 0, now_ms=now_ms)
    if returned:
        others = [move_primary(returned, shard.primary, "test")]
    else:
        compensation = PLANNER.plan_compensation(state, move, now_ms)
        if compensation is None:
            return None
        others = compensation
    for each in (move, *others):
        check_move(state, each)
        state = done(state, each, now_ms)
    while planned := PLANNER.plan(state, now_ms).moves:
        state = done(state, planned[0], now_ms)
    return state


@pytest.mark.parametrize(
    ("workers", "shards", "replicas"),
    [(3, 18, 2), (3, 64, 2), (3, 18, 1), pytest.param(4, 16, 3, marks=pytest.mark.full)],
)
def test_a_move_lasts(workers: int, shards: int, replicas: int) -> None:
    """Workers that joined late may have no shard to give in return."""
    for state in placements(workers=workers, shards=shards, replicas=replicas):
        for shard, target in moves_of(state):
            after = move_and_settle(state, shard, target, WallMs(NOW_MS + 1))
            assert after is not None
            assert after.shards[shard.id].primary == target


@pytest.mark.parametrize("quiet_ms", [1, REST_MS])
def test_a_second_move_from_the_same_worker_keeps_the_first(quiet_ms: int) -> None:
    """An operator who relieves a worker moves several of its shards, soon after the last join or later."""
    for state in placements(workers=3, shards=18, replicas=2):
        for first, first_target in moves_of(state):
            between = move_and_settle(state, first, first_target, WallMs(NOW_MS + quiet_ms))
            assert between is not None
            for second, second_target in moves_of(between):
                if second.primary == first.primary:
                    after = move_and_settle(between, second, second_target, WallMs(NOW_MS + quiet_ms + 1))
                    assert after is not None
                    assert after.shards[first.id].primary == first_target
                    assert after.shards[second.id].primary == second_target
