"""Convert between model types and protobuf messages, for both snapshots and the API.

Invariant: `x_from_proto(x_to_proto(v)) == v` for every v.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict

from coordinator.api.v1 import types_pb2
from coordinator.common.model import (
    HASH_SPACE,
    ClusterSettings,
    LogRecord,
    LostPrimary,
    Move,
    MoveKind,
    MovePhase,
    Node,
    NodeState,
    Shard,
    WallMs,
)
from coordinator.common.model.master import Member
from coordinator.common.model.shard import Fork, Recovery


def sorted_pairs(table: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Convert a protobuf string map to sorted (key, value) pairs."""
    # Most maps are empty, and creating a view of one is slow.
    return tuple(sorted(table.items())) if table else ()


def node_to_proto(node: Node) -> types_pb2.Node:
    """Encode a worker record."""
    return types_pb2.Node(
        id=node.id,
        zone=node.zone,
        weight=node.weight,
        grpc_address=node.grpc_address,
        http_address=node.http_address,
        version=node.version,
        incarnation=node.incarnation,
        state=types_pb2.NodeState.ValueType(node.state.value),
        drain_requested=node.drain_requested,
        suspect_since_unix_ms=node.suspect_since_ms,
        state_since_unix_ms=node.state_since_ms,
        labels=dict(node.labels),
        registered_unix_ms=node.registered_ms,
        configured_weight=node.configured_weight,
        min_in_sync=node.min_in_sync,
        is_stateless=node.is_stateless,
        stopped_unix_ms=node.stopped_ms,
        slow_reason=node.slow_reason,
        slow_since_unix_ms=node.slow_since_ms,
        slow_count=node.slow_count,
        first_worker=node.first_worker,
        is_new=node.is_new,
        is_stopping=node.is_stopping,
    )


def node_from_proto(message: types_pb2.Node) -> Node:
    """Decode a worker record. An unspecified state becomes JOINING."""
    return Node(
        id=message.id,
        zone=message.zone,
        weight=message.weight,
        grpc_address=message.grpc_address,
        http_address=message.http_address,
        version=message.version,
        incarnation=message.incarnation,
        state=NodeState(message.state) if message.state else NodeState.JOINING,
        drain_requested=message.drain_requested,
        suspect_since_ms=WallMs(message.suspect_since_unix_ms),
        state_since_ms=WallMs(message.state_since_unix_ms),
        registered_ms=WallMs(message.registered_unix_ms),
        labels=sorted_pairs(message.labels),
        configured_weight=message.configured_weight,
        min_in_sync=message.min_in_sync,
        is_stateless=message.is_stateless,
        stopped_ms=WallMs(message.stopped_unix_ms),
        slow_reason=message.slow_reason,
        slow_since_ms=WallMs(message.slow_since_unix_ms),
        slow_count=message.slow_count,
        first_worker=message.first_worker,
        is_new=message.is_new,
        is_stopping=message.is_stopping,
    )


def shard_to_proto(shard: Shard) -> types_pb2.Shard:
    """Encode a shard. The end of the hash space becomes 0."""
    return types_pb2.Shard(
        id=shard.id,
        lo=shard.lo,
        hi=shard.hi % HASH_SPACE,
        epoch=shard.epoch,
        primary=shard.primary,
        in_sync=shard.in_sync,
        joining=shard.joining,
        absent=shard.absent,
        generation=shard.generation,
        moved_unix_ms=shard.moved_ms,
        initialized=shard.is_initialized,
        parents=shard.parents,
        restoring_from=shard.restoring_from,
        base_sequence=shard.base_sequence,
        lost_primaries=[
            types_pb2.LostPrimary(node_id=lost.node_id, at_unix_ms=lost.at_ms) for lost in shard.lost_primaries
        ],
        quarantine=shard.quarantine,
        eligible=shard.eligible,
        forks=map(fork_to_proto, shard.forks),
        unacknowledged=fork_to_proto(shard.unacknowledged) if shard.unacknowledged else None,
        recovery=types_pb2.Recovery(epoch=shard.recovery.epoch, paths=shard.recovery.paths) if shard.recovery else None,
    )


def shard_from_proto(message: types_pb2.Shard) -> Shard:
    """Decode a shard."""
    return Shard(
        id=message.id,
        lo=message.lo,
        hi=message.hi or HASH_SPACE,
        epoch=message.epoch,
        primary=message.primary,
        in_sync=tuple(message.in_sync),
        joining=tuple(message.joining),
        absent=tuple(message.absent),
        generation=message.generation,
        moved_ms=WallMs(message.moved_unix_ms),
        is_initialized=message.initialized,
        restoring_from=message.restoring_from,
        base_sequence=message.base_sequence,
        parents=tuple(message.parents),
        lost_primaries=tuple(LostPrimary(lost.node_id, WallMs(lost.at_unix_ms)) for lost in message.lost_primaries),
        quarantine=message.quarantine,
        eligible=tuple(message.eligible),
        forks=tuple(map(fork_from_proto, message.forks)),
        unacknowledged=fork_from_proto(message.unacknowledged) if message.HasField("unacknowledged") else None,
        recovery=recovery_from_proto(message.recovery),
    )


def fork_to_proto(fork: Fork) -> types_pb2.Fork:
    """Encode a fork."""
    return types_pb2.Fork(**asdict(fork))


def fork_from_proto(message: types_pb2.Fork) -> Fork:
    """Decode a fork."""
    return Fork(message.shard_id, message.epoch, message.last_sequence, message.last_epoch, message.since_epoch)


def recovery_from_proto(message: types_pb2.Recovery) -> Recovery | None:
    """Decode a recovery; an unset message means none."""
    return Recovery(message.epoch, tuple(message.paths)) if message.epoch else None


def move_to_proto(move: Move) -> types_pb2.Move:
    """Encode a move."""
    return types_pb2.Move(
        id=move.id,
        shard_id=move.shard_id,
        source=move.source,
        target=move.target,
        kind=types_pb2.MoveKind.ValueType(move.kind.value),
        phase=types_pb2.MovePhase.ValueType(move.phase.value),
        reason=move.reason,
        cause=move.cause,
        started_unix_ms=move.started_ms,
        phase_since_unix_ms=move.phase_since_ms,
        outcome=move.outcome,
        at=move.at,
        other_shard_id=move.other_shard_id,
        created_shard_ids=move.created_shard_ids,
        prepares_merge=move.prepares_merge,
    )


def move_from_proto(message: types_pb2.Move) -> Move:
    """Decode a move."""
    return Move(
        id=message.id,
        shard_id=message.shard_id,
        source=message.source,
        target=message.target,
        kind=MoveKind(message.kind),
        phase=MovePhase(message.phase),
        reason=message.reason,
        cause=message.cause,
        started_ms=WallMs(message.started_unix_ms),
        phase_since_ms=WallMs(message.phase_since_unix_ms),
        outcome=message.outcome,
        at=message.at,
        other_shard_id=message.other_shard_id,
        created_shard_ids=tuple(message.created_shard_ids),
        prepares_merge=message.prepares_merge,
    )


def settings_to_proto(settings: ClusterSettings) -> types_pb2.Settings:
    """Encode the settings."""
    return types_pb2.Settings(
        replicas=settings.replicas,
        rebalance_paused=settings.rebalance_paused,
        cron_paused=settings.cron_paused,
        is_on_hold=settings.is_on_hold,
        launches_kept=settings.launches_kept,
        launches_kept_s=settings.launches_kept_s,
        copy_bytes_per_s=settings.copy_bytes_per_s,
        replicas_max=settings.replicas_max,
        min_in_sync=settings.min_in_sync,
    )


def settings_from_proto(message: types_pb2.Settings) -> ClusterSettings:
    """Decode the settings. Unset numbers take their defaults."""
    default = ClusterSettings()
    return ClusterSettings(
        replicas=message.replicas or default.replicas,
        rebalance_paused=message.rebalance_paused,
        cron_paused=message.cron_paused,
        is_on_hold=message.is_on_hold,
        launches_kept=message.launches_kept or default.launches_kept,
        launches_kept_s=message.launches_kept_s or default.launches_kept_s,
        copy_bytes_per_s=message.copy_bytes_per_s,
        replicas_max=message.replicas_max,
        min_in_sync=message.min_in_sync,
    )


def member_to_proto(member: Member) -> types_pb2.Member:
    """Encode a master."""
    return types_pb2.Member(**asdict(member))


def member_from_proto(message: types_pb2.Member) -> Member:
    """Decode a master."""
    return Member(message.id, message.grpc_address, message.peer_address, message.http_address, message.is_voter)


def event_to_proto(record: LogRecord) -> types_pb2.Event:
    """Encode an event."""
    return types_pb2.Event(
        sequence=record.sequence,
        index=record.index,
        at_unix_ms=record.at_ms,
        kind=record.kind,
        subject=record.subject,
        message=record.message,
        cause=record.cause,
    )


def event_from_proto(message: types_pb2.Event) -> LogRecord:
    """Decode an event."""
    return LogRecord(
        sequence=message.sequence,
        index=message.index,
        at_ms=WallMs(message.at_unix_ms),
        kind=message.kind,
        subject=message.subject,
        message=message.message,
        cause=message.cause,
    )
