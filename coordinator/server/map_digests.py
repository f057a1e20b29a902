"""Tell workers, in each lease grant, whether their copy of the shard map is still current. No I/O."""

from __future__ import annotations

from coordinator.common.rpc.digests import SHARD_MAP, SHARD_WORKERS
from coordinator.core.machine.shard_index import has_replica
from coordinator.core.machine.state import State


class ShardMapDigests:
    """Tracks the Raft indexes since which the shards, and the addresses of their workers, have not changed."""

    def __init__(self) -> None:
        self._seen: State | None = None
        self._addresses: set[str] = set()
        self._shards_index = 0
        self._addresses_index = 0

    def read(self, state: State) -> dict[str, bytes]:
        """Return the digests by name. Called for every heartbeat, so it compares only identities in the usual case."""
        has_new_shards = self._seen is None or state.shards is not self._seen.shards
        has_new_nodes = self._seen is None or state.nodes is not self._seen.nodes
        self._seen = state
        if has_new_shards:
            self._shards_index = state.index
        if has_new_shards or has_new_nodes:
            addresses = {node.grpc_address for node in state.nodes.values() if has_replica(state, node.id)}
            if addresses != self._addresses:
                self._addresses = addresses
                self._addresses_index = state.index
        return {SHARD_MAP: self._shards_index.to_bytes(8), SHARD_WORKERS: self._addresses_index.to_bytes(8)}
