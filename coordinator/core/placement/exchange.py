"""Move traffic between two workers by exchanging a busy primary for a quiet one.

The planner only counts replicas and primaries. An exchange changes neither count, so the planner has nothing to undo,
and no shard needs to be pinned.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from coordinator.api.v1 import command_pb2
from coordinator.common.model import UNSET_MS, MoveKind, Shard, WallMs
from coordinator.core.machine.shard_index import shards_naming
from coordinator.core.machine.state import State
from coordinator.core.placement.plan import PlannedMove
from coordinator.core.placement.projection import ring_member

GAIN_PERCENT_MIN = 3.0
"""By how many points an exchange must lower the busier of its two workers."""
OPERATION_PERCENT_MAX = 0.5
"""The most of a loop's time that one operation a second explains: 5 ms. A loop also has work that no shard causes."""
REST_MS = 300_000
"""For how long a shard that has moved stays where it is, so that a wrong estimate cannot make it bounce."""

RateOf = Callable[[Shard], float]
"""Returns a shard's operations per second."""


class Exchange(NamedTuple):
    """Two shards that take each other's primary."""

    busy: Shard
    quiet: Shard
    peak_percent: float
    """The estimated use of the busier worker's loop afterwards."""


def primaries_of(state: State, node_id: str) -> list[Shard]:
    """Return the shards that a worker is the primary of."""
    return [shard for shard in shards_naming(state, node_id) if shard.primary == node_id]


def choose_exchange(
    state: State, source: str, *, loop_percents: Mapping[str, float], rate_of: RateOf, now_ms: WallMs
) -> Exchange | None:
    """Return the exchange with a worker of `loop_percents` that helps `source` most and copies no data, if any."""
    source_percent = loop_percents[source]
    source_rate = sum(map(rate_of, primaries_of(state, source)))
    if not source_rate:
        return None
    held = [shard for shard in shards_naming(state, source) if source in shard.in_sync]
    movable = [shard for shard in held if _is_free(state, shard) and not is_resting(shard, now_ms)]
    movable.sort(key=lambda shard: (rate_of(shard), shard.id))
    quietest_by_peer: dict[str, Shard] = {}
    for shard in movable:
        if shard.primary != source and shard.primary in loop_percents:
            quietest_by_peer.setdefault(shard.primary, shard)

    def estimate(busy: Shard, quiet: Shard) -> Exchange:
        moved_rate = rate_of(busy) - rate_of(quiet)
        moved_percent = source_percent * moved_rate / source_rate
        # Both estimates are cautious: the peer gets the whole share, and the source loses only what the rate explains.
        source_after = source_percent - min(moved_percent, moved_rate * OPERATION_PERCENT_MAX)
        weight_ratio = state.nodes[source].weight / state.nodes[quiet.primary].weight
        peer_after = loop_percents[quiet.primary] + moved_percent * max(1.0, weight_ratio)
        return Exchange(busy, quiet, max(source_after, peer_after))

    exchanges: list[Exchange] = []
    for shard in movable:
        if shard.primary == source:
            exchanges += [estimate(shard, quietest_by_peer[peer]) for peer in shard.in_sync if peer in quietest_by_peer]
    helpful = [each for each in exchanges if each.peak_percent <= source_percent - GAIN_PERCENT_MIN]
    return min(helpful, key=lambda each: each.peak_percent, default=None)


def choose_return(state: State, shard: Shard, target: str, *, rate_of: RateOf, now_ms: WallMs) -> Shard | None:
    """Return the quietest primary that `target` can give in return for a shard, if there is one."""
    source = shard.primary
    is_copied = target not in shard.in_sync

    def fits(other: Shard) -> bool:
        # The counts of replicas stay the same only if both shards are copied, or neither.
        is_other_copied = source not in other.in_sync
        return is_other_copied == is_copied and _is_free(state, other) and keeps_spread(state, other, source)

    # A shard that has just arrived stays, or an operator's second move would undo the first.
    settled = [other for other in primaries_of(state, target) if not is_resting(other, now_ms)]
    return min(filter(fits, settled), key=lambda other: (rate_of(other), other.moved_ms, other.id), default=None)


def keeps_spread(state: State, shard: Shard, target: str) -> bool:
    """Return whether a shard has as many zones and machines once `target` has taken the place of its primary."""
    if target in shard.in_sync:
        return True
    before = [ring_member(state.nodes[name]) for name in shard.in_sync]
    after = [member for member in before if member.id != shard.primary]
    if any(member.machine == state.nodes[target].machine for member in after):
        return False
    after.append(ring_member(state.nodes[target]))
    return len({member.domain for member in after}) >= len({member.domain for member in before})


def move_primary(shard: Shard, target: str, reason: str) -> PlannedMove:
    """Return the move that makes `target` the primary. It copies the shard unless the target has a replica."""
    return PlannedMove(
        shard_id=shard.id,
        source=shard.primary,
        target=target,
        kind=MoveKind.TRANSFER if target in shard.in_sync else MoveKind.BALANCE,
        reason=reason,
        expected_epoch=shard.epoch,
    )


def exchange_command(shard: Shard, other: Shard, reason: str) -> command_pb2.Command:
    """Return the command that gives each of two shards the other's primary."""
    outward = move_primary(shard, other.primary, reason)
    inward = move_primary(other, shard.primary, f"in exchange for shard {shard.id}")
    return start_together(outward, inward)


def start_together(*moves: PlannedMove) -> command_pb2.Command:
    """Return one command that starts all moves, so that neither a plan nor a change of leader comes between them."""
    return command_pb2.Command(start_moves=command_pb2.StartMoves(moves=[move.to_command() for move in moves]))


def _is_free(state: State, shard: Shard) -> bool:
    return shard.may_change and not shard.restoring_from and shard.id not in state.move_of_shard


def is_resting(shard: Shard, now_ms: WallMs) -> bool:
    """Return whether a shard has moved within `REST_MS`."""
    return shard.moved_ms != UNSET_MS and now_ms < shard.moved_ms + REST_MS
