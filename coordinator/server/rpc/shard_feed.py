"""Stream the shard map: the whole map after each change, and heartbeats in between.

Each map is built once, by the first watcher that needs it. A watcher holds no queue, so a slow one skips to the latest.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial

from coordinator.api.v1 import cluster_pb2
from coordinator.common.model import Shard
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.state import State, Transition
from coordinator.core.raft.node import RaftNode
from coordinator.server.rpc.shard_listing import ShardListing, master_addresses, worker_addresses
from coordinator.server.rpc.stream_waiter import StreamWaiter, next_heartbeat_s


@dataclass(frozen=True, slots=True)
class _Content:
    """What a watcher must hear about. A worker's record also changes for reasons that are not in here."""

    shards: Map[int, Shard]
    addresses: dict[str, str]
    masters: list[str]


@dataclass(frozen=True, slots=True)
class _BuiltMap:
    """The message for one revision of the feed."""

    revision: int
    content: _Content
    """The same object as in the previous map if it is equal, so that each watcher compares in constant time."""
    message: cluster_pb2.WatchShardsResponse


class ShardFeed:
    """Serves all watchers of one master from its local state."""

    def __init__(self, raft: RaftNode, listing: ShardListing, waiter: StreamWaiter) -> None:
        self._raft = raft
        self._listing = listing
        self._waiter = waiter
        self._lock = asyncio.Lock()
        self._sources: tuple[object, object, object] = (None, None, None)
        """The shards, workers and masters of the last transition."""
        self._revision = 0
        """Counts the transitions that may have changed the map."""
        self._built: _BuiltMap | None = None
        raft.on_transition(self._on_transition)

    def _on_transition(self, transition: Transition) -> None:
        # Look at the state, because an installed snapshot lists no changes.
        state = transition.state
        shards, nodes, members = self._sources
        if state.shards is not shards or state.nodes is not nodes or state.members is not members:
            self._sources = (state.shards, state.nodes, state.members)
            self._revision += 1
            self._waiter.wake()

    async def watch(self) -> AsyncIterator[cluster_pb2.WatchShardsResponse]:
        """Yield the current map, then later maps and heartbeats.

        Raises:
            NoLeader: This master has lost its leader, or is stopping. The stream ends in no other way.
        """
        loop = asyncio.get_running_loop()
        latest = await self._latest()
        sent = latest
        yield sent.message
        heartbeat_at_s = next_heartbeat_s()
        while True:
            await self._waiter.wait(partial(self._is_outdated, latest), heartbeat_at_s)
            latest = await self._latest()
            if latest.content is not sent.content:
                sent = latest
                yield sent.message
            elif loop.time() >= heartbeat_at_s:
                yield cluster_pb2.WatchShardsResponse(
                    cluster_id=sent.message.cluster_id, generation=sent.message.generation
                )
            else:
                continue
            heartbeat_at_s = next_heartbeat_s()

    def _is_outdated(self, built: _BuiltMap) -> bool:
        return built.revision != self._revision

    async def _latest(self) -> _BuiltMap:
        """Return a map that is at least as new as the state at the time of the call."""
        wanted = self._revision
        if self._built is None or self._built.revision < wanted:
            async with self._lock:
                if self._built is None or self._built.revision < wanted:
                    self._built = await self._build(self._revision, self._raft.state)
        return self._built

    async def _build(self, revision: int, state: State) -> _BuiltMap:
        content = _Content(state.shards, worker_addresses(state), master_addresses(state))
        if self._built is not None and self._built.content == content:
            content = self._built.content
        # Equal content still gets the new index: a client of another master may have seen a different map in between.
        listing = await self._listing.response(state.shards)
        message = cluster_pb2.WatchShardsResponse(
            cluster_id=state.cluster_id,
            generation=state.index,
            shards=listing.shards,
            addresses=content.addresses,
            masters=content.masters,
        )
        return _BuiltMap(revision, content, message)
