"""Totals over all shards for the status and the metrics, cached until a shard changes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import cached_property, partial

from coordinator.common.model import Node, Shard
from coordinator.common.model.node import count_copies
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.state import State


class ShardSummary:
    """Aggregates over one immutable map of shards. Each is computed on first use and must not be modified."""

    def __init__(self, shards: Map[int, Shard], replicas: int, nodes: Map[str, Node]) -> None:
        self._nodes = nodes  # Only for their machines, which never change.
        self.shards = shards
        self.replicas = replicas

    @cached_property
    def primaries(self) -> Counter[str]:
        """The number of primaries by worker. Unassigned shards count under the empty name."""
        return Counter([shard.primary for shard in self.shards.values()])

    @cached_property
    def holders(self) -> set[str]:
        """The workers with an in-sync replica."""
        return {name for shard in self.shards.values() for name in shard.in_sync}

    @cached_property
    def impaired(self) -> list[Shard]:
        """The shards that are under-replicated, uninitialized, quarantined, in recovery or being restored."""
        # Counting by machine takes several times as long, and a large cluster does this after each change.
        has_shared_machines = any(node.first_worker for node in self._nodes.values())
        count: Callable[[tuple[str, ...]], int] = partial(count_copies, self._nodes) if has_shared_machines else len
        return [
            shard
            for shard in self.shards.values()
            if count(shard.in_sync) < self.replicas or not shard.may_change or shard.restoring_from
        ]


_latest = [ShardSummary(Map(), 0, Map())]


def summarize_shards(state: State) -> ShardSummary:
    """Return the `ShardSummary` of a state, reusing the last one if the shards and the replica count are unchanged.

    The shard map is immutable, so comparing it by identity is enough.
    """
    [summary] = _latest
    if summary.shards is not state.shards or summary.replicas != state.settings.replicas:
        summary = _latest[0] = ShardSummary(state.shards, state.settings.replicas, state.nodes)
    return summary


def unserved_primaries(state: State) -> dict[str, int]:
    """Count the shards without a serving primary, by primary."""
    primaries, nodes = summarize_shards(state).primaries, state.nodes
    return {name: count for name, count in primaries.items() if name not in nodes or not nodes[name].is_serving}


def shards_with_problems(state: State) -> list[Shard]:
    """Return the shards that are impaired or lack a serving primary, sorted by id."""
    found = {shard.id: shard for shard in summarize_shards(state).impaired}
    if unserved := unserved_primaries(state):
        found |= {shard.id: shard for shard in state.shards.values() if shard.primary in unserved}
    return [found[shard_id] for shard_id in sorted(found)]
