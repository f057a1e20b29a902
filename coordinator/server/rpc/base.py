"""Dependencies and helpers shared by the ClusterService handlers."""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.api.v1 import cluster_pb2, types_pb2
from coordinator.common.discovery.interface import Discovery
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.control.shards.stats import CopyProgress
from coordinator.core.placement.plan import PlannedMove
from coordinator.server.leader import LeaderDriver
from coordinator.server.rpc.call_limits import AdmissionControl
from coordinator.server.rpc.context import MasterContext
from coordinator.server.rpc.forward import Forwarder, MasterChannels
from coordinator.server.rpc.shard_feed import ShardFeed
from coordinator.server.rpc.shard_listing import ShardListing
from coordinator.server.telemetry.event_log import EventLog


@dataclass(frozen=True, slots=True)
class ClusterParts:
    """The components that ClusterService depends on."""

    master: MasterContext
    driver: LeaderDriver
    forwarder: Forwarder
    channels: MasterChannels
    event_log: EventLog
    shard_listing: ShardListing
    shard_feed: ShardFeed
    discovery: Discovery
    admission: AdmissionControl


def planned_move_to_proto(move: PlannedMove) -> cluster_pb2.PlannedMove:
    """Encode a planned move."""
    return cluster_pb2.PlannedMove(
        shard_id=move.shard_id,
        source=move.source,
        target=move.target,
        kind=types_pb2.MoveKind.ValueType(move.kind.value),
        reason=move.reason,
        within_budget=move.within_budget,
    )


def progress_to_proto(progress: CopyProgress) -> cluster_pb2.MoveProgress:
    """Encode the progress of a copy."""
    return cluster_pb2.MoveProgress(
        move_id=progress.move_id,
        copied_rows=progress.copied_rows,
        copied_bytes=progress.copied_bytes,
        copy_rows=progress.copy_rows,
        bytes_per_s=progress.bytes_per_s,
        remaining_s=progress.remaining_s,
    )


def not_found(what: str, hint: str) -> Refused:
    """Build a NOT_FOUND refusal. `hint` tells the user where to look."""
    return Refused(RefusalReason.NOT_FOUND, f"there is no {what}; {hint}")
