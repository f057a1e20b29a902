"""Compute a minimal set of shard moves from the cluster state.

Each step sees the effect of earlier steps and of running moves. Moves start in this order:

- REPAIR: a shard has too few replicas. Waits `repair_delay_s` for a lost worker, unless only one replica is left.
- DRAIN: an operator is draining a worker, or it is slow. Continues while rebalancing is paused.
- ZONE: replicas share a zone while another zone is unused.
- BALANCE: a worker is outside its band. Skips shards that moved within `move_cooldown_s`.
- TRANSFER: primaries are uneven. Uses the same cooldown and copies no data.
- SURPLUS: a shard has too many replicas.

Uninitialized and quarantined shards are not moved. Splits and merges depend on statistics outside the replicated state,
so `control/shards/split_merge.py` decides them.

Invariants:

- A shard has at most one move, and only eligible workers are targets.
- No move leaves two replicas of a shard on one machine. Zones are only a preference.
- No move takes a shard below min(configured replicas, eligible machines) in-sync replicas.
- Only a surplus replica is removed without a replacement.
- The same state and time give the same plan.
- Applying plans repeatedly ends with an empty plan.

The caller starts the moves that fit the budgets and plans again later.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import MoveKind, Node, NodeState, Shard, WallMs
from coordinator.core.machine.replica_count import settings_for
from coordinator.core.machine.state import State
from coordinator.core.placement.balance import balance
from coordinator.core.placement.exchange import is_resting
from coordinator.core.placement.initial import assign_new_shards
from coordinator.core.placement.maintenance import drain, drop_duplicates, drop_surplus, repair, spread_zones
from coordinator.core.placement.plan import (
    DrainCheck,
    Exclusions,
    Goal,
    LoadChange,
    Obstacle,
    Plan,
    PlannedMove,
    within_budgets,
)
from coordinator.core.placement.primaries import transfer
from coordinator.core.placement.projection import Projection
from coordinator.core.placement.ring import Ring, RingMember

RING_CACHE_SIZE = 4


class Planner:
    """Plans shard placement. Its only state is a cache of rings."""

    def __init__(self, settings: PlacementSettings) -> None:
        self._settings = settings
        self._rings: dict[tuple[RingMember, ...], Ring] = {}

    def get_ring(self, members: tuple[RingMember, ...]) -> Ring:
        """Return the ring for `members`, using the cache."""
        ring = self._rings.pop(members, None) or Ring(members)
        self._rings[members] = ring
        while len(self._rings) > RING_CACHE_SIZE:
            del self._rings[next(iter(self._rings))]
        return ring

    def plan(
        self,
        state: State,
        now_ms: WallMs,
        exclusions: Exclusions = Exclusions(),  # noqa: B008 - frozen
    ) -> Plan:
        """Return all moves that `state` needs at wall time `now_ms`."""
        return self._plan(state, now_ms, exclusions)[0]

    def _plan(
        self,
        state: State,
        now_ms: WallMs,
        exclusions: Exclusions = Exclusions(),  # noqa: B008 - frozen
    ) -> tuple[Plan, Projection]:
        projection = Projection(state, self._settings, now_ms, self.get_ring, exclusions=exclusions)
        paused = state.settings.rebalance_paused
        _refuse_unassigned(projection)
        drop_duplicates(projection)
        drop_surplus(projection, paused=paused)
        repair(projection)
        drain(projection)
        if not paused:
            spread_zones(projection)
            balance(projection)
            transfer(projection)
        moves = within_budgets(sorted(projection.planned, key=lambda move: move.kind.value), state, self._settings)
        plan = Plan(
            moves=moves,
            refusals=projection.refusals.all(),
            loads=_loads(projection),
            peak_to_average_before=_peak(projection, projection.load_before),
            peak_to_average_after=_peak(projection, projection.load),
            key_share_moved=sum(move.key_share for move in moves if move.sender),
            wake_ms=projection.wake_ms,
        )
        return plan, projection

    def assign_initial(self, state: State) -> list[tuple[int, tuple[str, ...]]]:
        """Place shards that have never been assigned, with as many replicas as the eligible workers allow.

        Returns:
            (shard id, workers with the primary first) in id order. Empty if no worker is eligible.
        """
        return assign_new_shards(state, self._settings, self.get_ring)

    def plan_compensation(self, state: State, move: PlannedMove, now_ms: WallMs) -> list[PlannedMove] | None:
        """Return the moves of other shards that rebalance replica and primary counts after `move`, or None if none can.

        They must start together with `move`. A later plan would take the shortest way, which is to move it back.
        """
        # Spare the shards that moved last, or an operator's second move would undo the first.
        spared = [shard for shard in state.shards.values() if is_resting(shard, now_ms)]
        spared.sort(key=lambda shard: (shard.moved_ms, shard.id), reverse=True)
        while True:
            projection = self._rebalance(state, now_ms, after=move, spared=spared)
            if _is_even_after(projection, move):
                break
            if not spared:
                return None
            spared = spared[: len(spared) // 2]
        was_uneven = bool(self._rebalance(state, now_ms).planned)
        if was_uneven:  # That can take hundreds of moves, which must keep to the budgets.
            return []
        others = [each for each in projection.planned if each.shard_id != move.shard_id]
        return [replace(each, reason=f"in exchange for shard {move.shard_id}") for each in others]

    def _rebalance(
        self, state: State, now_ms: WallMs, *, after: PlannedMove | None = None, spared: Sequence[Shard] = ()
    ) -> Projection:
        """Even out replicas and primaries without a cooldown, and without moving the `spared` shards."""
        projection = Projection(state, replace(self._settings, move_cooldown_s=0), now_ms, self.get_ring)
        if after:
            projection.add(state.shards[after.shard_id], after.source, after.target, after.kind, after.reason)
        projection.busy.update(shard.id for shard in spared)
        balance(projection)
        transfer(projection)
        return projection

    def drain_check(self, state: State, node_id: str, now_ms: WallMs) -> DrainCheck:
        """Simulate draining a worker, and report anything that makes its removal unsafe."""
        node = state.nodes.get(node_id)
        if node is None:
            return DrainCheck(False, (f"there is no worker {node_id}",))
        draining = replace(node, drain_requested=True)
        if node.state is NodeState.ACTIVE:
            draining = replace(draining, state=NodeState.DRAINING)
        nodes = state.nodes.set(node_id, draining)
        settings = settings_for(state.settings, nodes, state.shards)
        plan, projection = self._plan(replace(state, nodes=nodes, settings=settings), now_ms)
        problems = list(projection.refusals.about(node_id))
        others = {member.machine for member in projection.eligible.values()} - {node.machine}
        below = [
            shard.id
            for shard in projection.movable_shards()
            if node_id in shard.in_sync and len(shard.in_sync) < min(projection.replicas, len(others) + 1)
        ]
        if below and not problems:
            problems.append(f"{len(below)} shards of {node_id} have too few copies already")
        moves = tuple(
            move
            for move in plan.moves
            if move.source == node_id
            or (move.kind is MoveKind.REPAIR and node_id in state.shards[move.shard_id].in_sync)
        )
        return DrainCheck(not problems, tuple(problems), moves)


def placement_inputs(node: Node | None) -> tuple[object, ...] | None:
    """Return the fields of a worker that placement depends on."""
    if node is None:
        return None
    return (node.state, node.is_suspect, node.is_slow, node.drain_requested, node.weight, node.zone, node.labels)


def _is_even_after(projection: Projection, move: PlannedMove) -> bool:
    """Return whether the planner has no reason to undo `move`.

    That holds if its target does not have too many primaries or replicas, and its source does not have too few.
    Replicas are ignored for a primary transfer, which does not change their number.
    """
    changed = [(projection.primaries, projection.primary_bands)]
    if move.kind is not MoveKind.TRANSFER:
        changed.append((projection.load, projection.bands))
    for counts, bands in changed:
        has_too_many = move.target in bands and counts[move.target] > bands[move.target].high
        has_too_few = move.source in bands and counts[move.source] < bands[move.source].low
        if has_too_many or has_too_few:
            return False
    return True


def _refuse_unassigned(projection: Projection) -> None:
    for _, shard in sorted(projection.state.shards.items()):
        if not shard.in_sync and shard.epoch == 0 and not projection.eligible:
            goal = Goal("assign", "has no worker yet", "have no worker yet")
            projection.refusals.shard(shard.id, goal, Obstacle("no_target", "no worker can receive shards"))


def _loads(projection: Projection) -> tuple[LoadChange, ...]:
    names = {
        node.id for node in projection.nodes.values() if node.state is not NodeState.LEFT and not node.is_stateless
    }
    names |= {name for name, load in projection.load_before.items() if load} | {
        name for name, load in projection.load.items() if load
    }
    return tuple(
        LoadChange(
            node_id=name,
            fair_share=projection.fair_now.get(name, 0.0),
            replicas_before=projection.load_before[name],
            replicas_after=projection.load[name],
            primaries_before=projection.primaries_before[name],
            primaries_after=projection.primaries[name],
        )
        for name in sorted(names)
    )


def _peak(projection: Projection, loads: dict[str, int]) -> float:
    """Return the weighted peak-to-average load of the eligible workers, or 0 if there is no load."""
    total = sum(loads[name] for name in projection.eligible)
    fair_total = sum(projection.fair_now.values())
    if not total or not fair_total:
        return 0.0
    return max(loads[name] / projection.fair_now[name] for name in projection.eligible) * fair_total / total
