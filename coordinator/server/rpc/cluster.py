"""Assemble `ClusterService` from its groups of handlers."""

from __future__ import annotations

from coordinator.api.v1 import cluster_pb2_grpc
from coordinator.server.rpc.base import ClusterParts
from coordinator.server.rpc.masters import ClusterMasters
from coordinator.server.rpc.reads import ClusterReads
from coordinator.server.rpc.recovery import ClusterRecovery
from coordinator.server.rpc.streams import ClusterStreams
from coordinator.server.rpc.writes import ClusterWrites


class ClusterServicer(
    ClusterReads,
    ClusterStreams,
    ClusterWrites,
    ClusterMasters,
    ClusterRecovery,
    cluster_pb2_grpc.ClusterServiceServicer,
):
    """Every call of ClusterService."""

    def __init__(self, parts: ClusterParts) -> None:
        ClusterReads.__init__(self, parts)
        ClusterStreams.__init__(self, parts)
        ClusterWrites.__init__(self, parts)
        ClusterMasters.__init__(self, parts)
        ClusterRecovery.__init__(self, parts)
