"""Check the state machine's invariants, in time linear in the state. Every state machine test runs these checks."""

from __future__ import annotations

from coordinator.common.model import HASH_SPACE, Move, MoveKind, MovePhase, NodeState, Shard
from coordinator.core.machine.feature import machine_parts
from coordinator.core.machine.shard_index import build_index
from coordinator.core.machine.state import State


def validate(state: State) -> None:
    """Raise AssertionError if the state violates an invariant."""
    _check_ranges(state)
    for shard in state.shards.values():
        _check_shard(state, shard)
    assert state.shard_index == build_index(state.shards.values()), "the index of shards by worker is out of date"
    _check_moves(state)
    _check_nodes(state)
    _check_features(state)
    _check_events_and_results(state)


def validate_step(before: State, after: State) -> None:
    """Raise AssertionError if a transition violates an invariant, such as a monotonic counter decreasing."""
    assert after.index > before.index, (before.index, after.index)
    assert after.cluster_version >= before.cluster_version, "the cluster version decreased"
    assert after.time_ms >= before.time_ms, (before.time_ms, after.time_ms)
    for shard_id, shard in after.shards.items():
        old = before.shards.get(shard_id)
        if old is None:
            assert shard_id >= before.next_shard_id, f"shard id {shard_id} was reused"
            continue
        assert shard.epoch >= old.epoch, f"the epoch of shard {shard_id} went from {old.epoch} to {shard.epoch}"
        changed = (shard.primary, shard.in_sync, shard.joining) != (old.primary, old.in_sync, old.joining)
        assert not changed or shard.epoch > old.epoch, f"shard {shard_id} changed its replicas within {shard.epoch}"
        assert shard.is_initialized or not old.is_initialized, f"shard {shard_id} is no longer initialized"
    _check_children(before, after)
    for move_id in after.moves:
        assert move_id in before.moves or move_id >= before.next_move_id, f"move id {move_id} was reused"
    for part in machine_parts():
        part.validate_step(before, after)


def _check_children(before: State, after: State) -> None:
    """Check that new shards inherit the ranges, replicas and data of their parents."""
    for shard in after.shards.values():
        if shard.id in before.shards or not before.shards:
            continue
        old = [other for other in before.shards.values() if other.lo < shard.hi and shard.lo < other.hi]
        assert all(other.id not in after.shards for other in old), f"shard {shard.id} overlaps a surviving shard"
        if not shard.is_initialized:
            assert not any(other.is_initialized for other in old), f"shard {shard.id} loses the data of {old}"
            continue
        assert set(shard.parents) == {other.id for other in old}, f"shard {shard.id} has the parents {shard.parents}"
        for other in old:
            # The same batch may drop a replica after the split, which moves it to `absent`.
            has_same_replicas = {*shard.in_sync} <= {*other.in_sync} <= {*shard.in_sync, *shard.absent}
            assert has_same_replicas, f"shard {shard.id} has different replicas from its parent {other}"
            assert not other.joining, f"the parent of shard {shard.id} had joining replicas: {other}"
            assert shard.epoch > other.epoch, f"shard {shard.id} begins at epoch {shard.epoch}, after {other.epoch}"


def _check_ranges(state: State) -> None:
    if not state.cluster_id:
        assert not state.shards, "shards without a cluster"
        return
    at = 0
    for shard in sorted(state.shards.values(), key=lambda shard: shard.lo):
        assert shard.lo == at, f"shard {shard.id} begins at {shard.lo}, the one before ends at {at}"
        assert shard.lo < shard.hi, f"shard {shard.id} is empty"
        at = shard.hi
    assert at == HASH_SPACE, f"the ranges end at {at}"


def _check_shard(state: State, shard: Shard) -> None:
    assert shard.id < state.next_shard_id, f"shard {shard.id} is beyond next_shard_id"
    names = shard.in_sync + shard.joining + shard.absent
    assert len(set(names)) == len(names), f"shard {shard.id} names a worker twice: {names}"
    for group in (shard.in_sync, shard.joining, shard.absent):
        assert list(group) == sorted(group), f"shard {shard.id} is not sorted: {group}"
    for name in names:
        assert name in state.nodes, f"shard {shard.id} names {name}, which is unknown"
        assert state.nodes[name].state is not NodeState.LEFT, f"shard {shard.id} names {name}, which has left"
    if shard.epoch == 0:
        assert names == (), f"shard {shard.id} has workers at epoch 0: {names}"
        assert shard.primary == "", f"shard {shard.id} has the primary {shard.primary} at epoch 0"
        assert not shard.is_initialized, f"shard {shard.id} is initialized at epoch 0"
        assert not shard.quarantine, f"shard {shard.id} is in quarantine at epoch 0"
    else:
        assert shard.primary in shard.in_sync, f"shard {shard.id}: {shard.primary} is not in sync: {shard.in_sync}"
    assert shard.is_initialized or not shard.parents, f"shard {shard.id} has parents but is not initialized"
    assert all(parent < shard.id for parent in shard.parents), f"shard {shard.id} is older than {shard.parents}"
    lost = shard.lost_primaries
    assert len(set(lost)) == len(lost), f"shard {shard.id} has one loss twice: {lost}"


def _check_moves(state: State) -> None:
    held = [(shard_id, move.id) for move in state.moves.values() for shard_id in move.shard_ids]
    assert dict(held) == dict(state.move_of_shard), "move_of_shard"
    assert len(state.move_of_shard) == len(held), "two moves of one shard"
    joining = {(shard.id, name) for shard in state.shards.values() for name in shard.joining}
    expected = set()
    for move in state.moves.values():
        assert not move.has_ended, f"move {move.id} has ended and is in progress"
        assert move.shard_id in state.shards, f"move {move.id} refers to missing shard {move.shard_id}"
        shard = state.shards[move.shard_id]
        is_allowed = not shard.quarantine or move.kind is MoveKind.REPAIR
        assert is_allowed, f"move {move.id} refers to quarantined shard {shard.id}"
        if move.kind.is_split_or_merge:
            _check_split_merge(state, move)
        elif move.phase is MovePhase.COPYING:
            expected.add((move.shard_id, move.target))
            assert not move.source or move.source in shard.in_sync, f"move {move.id}: the source is not in sync"
        elif move.phase is MovePhase.HANDOFF:
            assert move.target in shard.in_sync, f"move {move.id}: the target is not in sync"
            assert move.source == shard.primary, f"move {move.id}: {move.source} is handing off but is not primary"
        else:
            assert move.source in shard.in_sync, f"move {move.id}: the source is gone already"
            assert move.source != shard.primary, f"move {move.id}: the primary is to be removed"
        assert move.kind is not MoveKind.REPAIR or not move.source, f"move {move.id} repairs and has a source"
    assert joining == expected, f"joining replicas do not match copying moves: {joining ^ expected}"
    for move in state.ended_moves.values():
        assert move.has_ended, f"move {move.id} is archived but has not ended"


def _check_split_merge(state: State, move: Move) -> None:
    assert move.phase is MovePhase.HANDOFF, f"move {move.id} is a {move.kind} and {move.phase}"
    assert (move.source, move.target) == ("", ""), f"move {move.id} goes from {move.source!r} to {move.target!r}"
    shards = [state.shards[shard_id] for shard_id in move.shard_ids]
    assert all(shard.is_initialized and not shard.parents for shard in shards), (
        f"move {move.id} covers initializing shards: {shards}"
    )
    assert all(shard.in_sync == shards[0].in_sync for shard in shards), f"move {move.id}: replicas differ: {shards}"
    if move.kind is MoveKind.SPLIT:
        assert shards[0].lo < move.at < shards[0].hi, f"move {move.id} splits out of range at {move.at}"
        assert len(shards) == 1, f"move {move.id} splits several shards: {move.shard_ids}"
    else:
        lower, upper = shards
        assert lower.hi == upper.lo, f"move {move.id} merges {lower} and {upper}, which are not adjacent"


def _check_nodes(state: State) -> None:
    for node in state.nodes.values():
        if node.state in (NodeState.DOWN, NodeState.LEFT, NodeState.JOINING):
            assert not node.is_suspect, f"worker {node.id} is {node.state} and suspect"
        if node.state is NodeState.DRAINING:
            assert node.drain_requested, f"worker {node.id} is draining without a request"
        if node.state is NodeState.ACTIVE:
            assert not node.drain_requested, f"worker {node.id} is active despite a drain request"


def _check_events_and_results(state: State) -> None:
    first = state.next_event_sequence - len(state.events)
    assert sorted(state.events) == list(range(first, state.next_event_sequence)), "the event log has gaps"
    first = state.next_result_position - len(state.result_order)
    assert sorted(state.result_order) == list(range(first, state.next_result_position)), "result_order has gaps"
    assert set(state.results) <= set(state.result_order.values()), "a cached result is missing from result_order"


def _check_features(state: State) -> None:
    declared = set()
    for part in machine_parts():
        for table in part.tables:
            declared.add(table.name)
            for key, row in table.of(state).items():
                assert table.key(row) == key, f"{table.name}: row {table.key(row)} is stored under {key}"
        for index in part.indexes:
            declared.add(index.name)
            assert dict(index.build(state)) == dict(index.of(state)), f"index {index.name} is out of date"
        part.validate(state)
    undeclared = set(state.tables) - declared
    assert not undeclared, f"no MachinePart lists the tables {sorted(undeclared)}, so snapshots would lose them"
