"""The index of shards by worker, which keeps the cost of a change to one worker independent of the cluster's size.

Invariant: a worker's entry holds exactly the shards that name it as a replica, an absent replica or a lost primary.
There are no empty entries, so equal states have equal indexes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

from coordinator.common.model import Shard
from coordinator.core.machine.persistent_map import Map

ShardIndex = Map[str, Map[int, None]]
_NO_SHARDS: Map[int, None] = Map()


class _Indexed(Protocol):
    @property
    def shards(self) -> Map[int, Shard]: ...

    @property
    def shard_index(self) -> ShardIndex: ...


def shards_naming(state: _Indexed, node_id: str) -> list[Shard]:
    """Return the shards in which a worker is a replica, an absent replica or a lost primary, sorted by id."""
    return [state.shards[shard_id] for shard_id in state.shard_index.get(node_id, ())]


def has_replica(state: _Indexed, node_id: str) -> bool:
    """Return whether a worker is an in-sync or joining replica of any shard."""
    shards = (state.shards[shard_id] for shard_id in state.shard_index.get(node_id, ()))
    return any(node_id in shard.in_sync or node_id in shard.joining for shard in shards)


def build_index(shards: Iterable[Shard]) -> ShardIndex:
    """Index shards from scratch."""
    entries: dict[str, dict[int, None]] = {}
    for shard in shards:
        for name in _names(shard):
            entries.setdefault(name, {})[shard.id] = None
    return Map({name: Map(entry) for name, entry in entries.items()})


def update_index(index: ShardIndex, shard_id: int, before: Shard | None, after: Shard | None) -> ShardIndex:
    """Return the index after a shard was created, changed or deleted."""
    old, new = _names(before), _names(after)
    for name in old - new:
        entry = index[name].delete(shard_id)
        index = index.set(name, entry) if entry else index.delete(name)
    for name in new - old:
        index = index.set(name, index.get(name, _NO_SHARDS).set(shard_id, None))
    return index


def _names(shard: Shard | None) -> set[str]:
    if shard is None:
        return set()
    return {*shard.in_sync, *shard.joining, *shard.absent, *[lost.node_id for lost in shard.lost_primaries]}
