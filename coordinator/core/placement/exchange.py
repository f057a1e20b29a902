"""Move traffic between two workers by exchanging busy primaries for quiet ones.

The planner only counts replicas and primaries. An exchange changes neither count, so the planner has nothing to undo,
and no shard needs to be pinned.

Whether to act depends on what all exchanges with a peer would gain together, and so not on the size of a shard. Only
the first few start at once. Eight of 512 equal primaries are only 1.5 percentage points of event loop utilization, so
one batch alone would never reach `GAIN_PERCENT_MIN`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from coordinator.api.v1 import command_pb2
from coordinator.common.model import UNSET_MS, MoveKind, Shard, WallMs
from coordinator.core.machine.shard_index import shards_naming
from coordinator.core.machine.state import State
from coordinator.core.placement.plan import PlannedMove
from coordinator.core.placement.projection import ring_member

GAIN_PERCENT_MIN = 3.0
"""The minimum gain for which two workers exchange primaries, in percentage points of event loop utilization.

The gain is how much all their exchanges together would lower the utilization of the busier worker.
"""
BATCH_EXCHANGES_MAX = 8
NEGLIGIBLE_SHARE = 0.1
"""The minimum traffic that an exchange must move, as a fraction of what the first exchange of its batch moves.

A smaller exchange is not worth two handoffs.
"""
OPERATION_PERCENT_MAX = 0.5
"""The maximum event loop utilization, in percent, that is attributed to one shard operation per second.

This equals 5 ms per operation. The cap is needed because an event loop also has work that no shard causes.
"""
REST_MS = 300_000
"""Milliseconds after a move in which a shard is not exchanged, so that a wrong estimate cannot make it bounce."""

RateOf = Callable[[Shard], float]
"""Returns a shard's operations per second."""


class Exchange(NamedTuple):
    """A swap of primaries: the worker that serves the `busy` shard takes over the `quiet` one, and vice versa."""

    busy: Shard
    quiet: Shard


class _Pair(NamedTuple):
    """The event loop utilization of a busy worker (the source) and of one peer, and what an operation costs each."""

    source_percent: float
    peer_percent: float
    source_cost_percent: float
    """The percent of the source's event loop that one operation per second uses, if shards cause all of its load."""
    peer_cost_percent: float

    @property
    def even_rate(self) -> float:
        """The operations per second that must move to make both equally busy."""
        return (self.source_percent - self.peer_percent) / (self.source_cost_percent + self.peer_cost_percent)

    def peak_percent(self, moved_rate: float) -> float:
        """Estimate the higher of the two utilizations once `moved_rate` operations per second move to the peer."""
        source_after = self.source_percent - moved_rate * self.source_cost_percent
        peer_after = self.peer_percent + moved_rate * self.peer_cost_percent
        return max(source_after, peer_after)


class _Relief(NamedTuple):
    """The exchanges with one peer, and the percentage points of event loop utilization that they would gain."""

    exchanges: list[Exchange]
    gain_percent: float


def primaries_of(state: State, node_id: str) -> list[Shard]:
    """Return the shards that a worker is the primary of."""
    return [shard for shard in shards_naming(state, node_id) if shard.primary == node_id]


def choose_exchanges(
    state: State, source: str, *, loop_percents: Mapping[str, float], rate_of: RateOf, now_ms: WallMs
) -> list[Exchange]:
    """Return the next exchanges of primaries between the busy worker `source` and the peer that relieves it most.

    `loop_percents` has the event loop utilization of `source` and of the candidate peers, by worker id. Only shards
    that both workers hold are exchanged, so no data is copied. The result is empty if the gain is too small.
    """
    source_rate = sum(map(rate_of, primaries_of(state, source)))
    if not source_rate:
        return []
    held = [shard for shard in shards_naming(state, source) if source in shard.in_sync]
    movable = [shard for shard in held if _is_free(state, shard) and not is_resting(shard, now_ms)]
    movable.sort(key=lambda shard: (rate_of(shard), shard.id))
    outward = defaultdict[str, list[Shard]](list)
    inward = defaultdict[str, list[Shard]](list)
    for shard in movable:
        if shard.primary == source:
            for peer in shard.in_sync:
                outward[peer].append(shard)
        elif shard.primary in loop_percents:
            inward[shard.primary].append(shard)

    cost_percent = loop_percents[source] / source_rate
    reliefs = []
    for peer in sorted(inward, key=lambda name: (loop_percents[name], name)):  # Of equal gains, the idlest wins.
        weight_ratio = state.nodes[source].weight / state.nodes[peer].weight
        pair = _Pair(
            source_percent=loop_percents[source],
            peer_percent=loop_percents[peer],
            source_cost_percent=cost_percent,
            peer_cost_percent=cost_percent * max(1.0, weight_ratio),
        )
        reliefs.append(_even_out(pair, outward=outward[peer], inward=inward[peer], rate_of=rate_of))
    best = max(reliefs, key=lambda each: each.gain_percent, default=None)
    if best is None or best.gain_percent < GAIN_PERCENT_MIN:
        return []
    rate_min = NEGLIGIBLE_SHARE * _net_rate(best.exchanges[0], rate_of)
    return [each for each in best.exchanges[:BATCH_EXCHANGES_MAX] if _net_rate(each, rate_of) >= rate_min]


def _even_out(pair: _Pair, *, outward: Sequence[Shard], inward: Sequence[Shard], rate_of: RateOf) -> _Relief:
    """Greedily choose the exchanges that even out the utilization of two workers, until no further one helps.

    `outward` has the shards that the source could hand to the peer, and `inward` those that it could take in return.
    Both are sorted by ascending operation rate.
    """
    remaining = list(outward)
    exchanges = []
    moved_rate = 0.0
    for quiet in inward[: len(outward)]:
        base_rate = moved_rate - rate_of(quiet)
        # The best shard is next to the rate that would make the workers even.
        above = bisect_left(remaining, pair.even_rate - base_rate, key=rate_of)
        nearest = [index for index in (above - 1, above) if 0 <= index < len(remaining)]
        peaks = {index: pair.peak_percent(base_rate + rate_of(remaining[index])) for index in nearest}
        best = min(peaks, key=peaks.__getitem__)
        exchange = Exchange(remaining.pop(best), quiet)
        if _net_rate(exchange, rate_of) <= 0 or peaks[best] >= pair.peak_percent(moved_rate):
            break
        exchanges.append(exchange)
        moved_rate += _net_rate(exchange, rate_of)
    # The peer is assumed to get the whole share, but the source is only sure to lose what the rate explains.
    gain_percent = min(pair.source_percent - pair.peak_percent(moved_rate), moved_rate * OPERATION_PERCENT_MAX)
    return _Relief(exchanges, gain_percent)


def _net_rate(exchange: Exchange, rate_of: RateOf) -> float:
    return rate_of(exchange.busy) - rate_of(exchange.quiet)


def choose_return(state: State, shard: Shard, target: str, *, rate_of: RateOf, now_ms: WallMs) -> Shard | None:
    """Return the least busy shard whose primary role `target` can hand over in exchange for `shard`, or None."""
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


def exchange_command(exchanges: Iterable[Exchange], reason: str) -> command_pb2.Command:
    """Return the command that gives the two shards of each exchange each other's primary."""
    moves = []
    for busy, quiet in exchanges:
        moves.append(move_primary(busy, quiet.primary, reason))
        moves.append(move_primary(quiet, busy.primary, f"in exchange for shard {busy.id}"))
    return start_together(*moves)


def start_together(*moves: PlannedMove) -> command_pb2.Command:
    """Return one command that starts all moves, so that neither a plan nor a change of leader comes between them."""
    return command_pb2.Command(start_moves=command_pb2.StartMoves(moves=[move.to_command() for move in moves]))


def _is_free(state: State, shard: Shard) -> bool:
    return shard.may_change and not shard.restoring_from and shard.id not in state.move_of_shard


def is_resting(shard: Shard, now_ms: WallMs) -> bool:
    """Return whether a shard has moved within `REST_MS`."""
    return shard.moved_ms != UNSET_MS and now_ms < shard.moved_ms + REST_MS
