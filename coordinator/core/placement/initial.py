"""Initial placement of shards that have never been assigned.

Shards are placed one at a time on the ring, with bounded loads and distinct zones. This greedy pass can leave the last
shards badly placed, so a few simulated rounds of zone spreading and balancing follow, and then primaries are balanced.
Where possible, a new cluster starts with nothing to move.
"""

from __future__ import annotations

from dataclasses import replace

from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import Shard
from coordinator.core.machine.state import State
from coordinator.core.placement.balance import balance
from coordinator.core.placement.maintenance import spread_zones
from coordinator.core.placement.primaries import Edge, TransferGraph
from coordinator.core.placement.projection import Projection, RingFactory

REFINE_ROUNDS_MAX = 5

Choice = tuple[str, tuple[str, ...]]
"""The placement of one shard: (the primary's worker id, the ids of all workers with a replica)."""


def assign_new_shards(
    state: State, settings: PlacementSettings, get_ring: RingFactory
) -> list[tuple[int, tuple[str, ...]]]:
    """Return (shard id, workers with the primary first) in id order. Empty if no worker is eligible."""
    unassigned = [shard for _, shard in sorted(state.shards.items()) if not shard.in_sync and shard.epoch == 0]
    if not unassigned:
        return []
    projection = Projection(state, settings, state.time_ms, get_ring, shard_count=len(state.shards))
    if not projection.eligible or not projection.replicas:
        return []
    chosen = {shard.id: _choose(projection, shard) for shard in unassigned}
    for _ in range(REFINE_ROUNDS_MAX):
        refined = _refine(state, settings, get_ring, chosen)
        if refined is None:
            break
        projection, chosen = refined
    primaries = _balance_primaries(projection, chosen)
    return [
        (shard_id, (primaries[shard_id], *(name for name in holders if name != primaries[shard_id])))
        for shard_id, (_, holders) in chosen.items()
    ]


def _choose(projection: Projection, shard: Shard) -> Choice:
    holders: tuple[str, ...] = ()
    while len(holders) < min(projection.replicas, projection.machine_count):
        name = projection.choose(shard.lo, holders, overflow=True)
        assert name is not None, "an eligible worker without this shard must exist"
        projection.add_load(name, 1)
        holders = (*holders, name)
    primary = min(holders, key=lambda name: (projection.primaries[name] + 1) / projection.fair_now[name])
    projection.primaries[primary] += 1
    return primary, holders


def _refine(
    state: State, settings: PlacementSettings, get_ring: RingFactory, chosen: dict[int, Choice]
) -> tuple[Projection, dict[int, Choice]] | None:
    """Simulate one round of zone and balance moves. Return the projection and `chosen`, updated; None if none moves."""
    shards = {
        shard_id: replace(
            state.shards[shard_id], epoch=1, primary=primary, in_sync=tuple(sorted(holders)), is_initialized=True
        )
        for shard_id, (primary, holders) in chosen.items()
    }
    trial = replace(state, shards=state.shards.update(shards))
    projection = Projection(trial, settings, state.time_ms, get_ring)
    projection.busy.update(shard.id for shard in projection.shards if shard.id not in chosen)
    spread_zones(projection)
    balance(projection)
    if not projection.planned:
        return None
    for move in projection.planned:
        shard = shards[move.shard_id]
        chosen[move.shard_id] = (projection.primary(shard), projection.holders(shard))
    return projection, chosen


def _balance_primaries(projection: Projection, chosen: dict[int, Choice]) -> dict[int, str]:
    """Return a balanced choice of primaries, by shard id."""
    primaries = {shard_id: primary for shard_id, (primary, _) in chosen.items()}

    def on_transfer(edge: Edge) -> None:
        shard_id, source, target = edge
        primaries[shard_id] = target
        projection.primaries[source] -= 1
        projection.primaries[target] += 1

    TransferGraph(chosen, projection.primary_bands, once=False).balance(projection.primaries, on_transfer)
    return primaries
