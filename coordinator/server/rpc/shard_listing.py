"""Encode the shard map for clients, all of which fetch it at once after a failover."""

from __future__ import annotations

import asyncio
from operator import attrgetter

from coordinator.api.v1 import cluster_pb2
from coordinator.common.model import Shard
from coordinator.common.model.codec import shard_to_proto
from coordinator.common.runtime.loop_budget import LoopBudget
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.shard_index import shards_naming
from coordinator.core.machine.state import State


def worker_addresses(state: State) -> dict[str, str]:
    """Return the gRPC address of each worker that can hold shards, by id."""
    holders = (node for node in state.nodes.values() if not node.is_stateless or shards_naming(state, node.id))
    return {node.id: node.grpc_address for node in holders}


def master_addresses(state: State) -> list[str]:
    """Return the masters' gRPC addresses; empty while they are the configured ones."""
    return [member.grpc_address for member in state.members]


class ShardListing:
    """Caches the encoded shards. After a change, only the shards that differ are encoded again."""

    def __init__(self, budget: LoopBudget) -> None:
        self._budget = budget
        self._lock = asyncio.Lock()
        self._shards: Map[int, Shard] = Map()
        self._entries: dict[int, tuple[Shard, bytes]] = {}
        self._encoded = b""

    async def response(self, shards: Map[int, Shard]) -> cluster_pb2.ListShardsResponse:
        """Return a new response with all shards in key order."""
        async with self._lock:
            if shards is not self._shards:
                parts: list[bytes] = []
                async for some in self._budget.slices(sorted(shards.values(), key=attrgetter("lo"))):
                    parts += map(self._encode, some)
                if len(self._entries) > len(shards):
                    self._entries = {shard_id: self._entries[shard_id] for shard_id in shards}
                self._shards, self._encoded = shards, b"".join(parts)
            return cluster_pb2.ListShardsResponse.FromString(self._encoded)

    def _encode(self, shard: Shard) -> bytes:
        entry = self._entries.get(shard.id)
        if entry is None or entry[0] is not shard:
            message = cluster_pb2.ListShardsResponse(shards=[shard_to_proto(shard)])
            entry = self._entries[shard.id] = (shard, message.SerializeToString())
        return entry[1]
