"""The RPCs of ClusterService that follow the replicated state.

Each starts with a linearizable read, so a client that comes from another master never goes back in time.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from coordinator.api.v1 import cluster_pb2
from coordinator.common.model.codec import event_to_proto
from coordinator.core.serving import Call
from coordinator.server.rpc.base import ClusterParts


class ClusterStreams:
    """Handlers for the streams of the shard map and the event log."""

    def __init__(self, parts: ClusterParts) -> None:
        self._parts = parts

    async def WatchShards(
        self, request: cluster_pb2.WatchShardsRequest, context: Call
    ) -> AsyncIterator[cluster_pb2.WatchShardsResponse]:
        await self._parts.master.read(cluster_pb2.CONSISTENCY_LINEARIZABLE, context)
        async for response in self._parts.shard_feed.watch():
            yield response

    async def StreamEvents(
        self, request: cluster_pb2.StreamEventsRequest, context: Call
    ) -> AsyncIterator[cluster_pb2.StreamEventsResponse]:
        await self._parts.master.read(cluster_pb2.CONSISTENCY_LINEARIZABLE, context)
        batches = self._parts.event_log.read(
            request.from_sequence,
            request.latest,
            request.follow,
            request.kind,
            continues=request.continues,
            cluster_id=request.cluster_id,
            since_ms=request.since_unix_ms,
            until_ms=request.until_unix_ms,
        )
        async for batch in batches:
            yield cluster_pb2.StreamEventsResponse(
                events=[event_to_proto(record) for record in batch.records],
                cluster_id=batch.cluster_id,
                next_sequence=batch.next_sequence,
            )
