"""Commands that bootstrap the cluster and change its settings. Shard ids are never reused."""

from __future__ import annotations

from coordinator.api.v1 import command_pb2
from coordinator.common.model import HASH_SPACE, ClusterSettings, Shard
from coordinator.common.model.codec import settings_from_proto, settings_to_proto
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import machine_parts

SHARDS_MAX = 1 << 20
REPLICAS_MAX = 7


def _check_settings(settings: ClusterSettings) -> None:
    if not 1 <= (replicas := max(settings.replicas, settings.replicas_max)) <= REPLICAS_MAX:
        raise Refused(RefusalReason.INVALID, f"replicas = {replicas} is out of range; use 1 to {REPLICAS_MAX}")


def _put_settings(draft: Draft, settings: ClusterSettings) -> None:
    before = draft.settings
    draft.put_settings(settings)
    for part in machine_parts():
        part.on_settings_changed(draft, before)


def bootstrap_cluster(draft: Draft, command: command_pb2.BootstrapCluster) -> None:
    """Set the cluster id and divide the hash space into equal ranges."""
    if draft.cluster_id:
        raise Refused(RefusalReason.ALREADY_EXISTS, f"the cluster already exists with id {draft.cluster_id}")
    if not command.cluster_id:
        raise Refused(RefusalReason.INVALID, "the new cluster has no id")
    if not 1 <= command.shards <= SHARDS_MAX:
        raise Refused(RefusalReason.INVALID, f"shards = {command.shards} is out of range; use 1 to {SHARDS_MAX}")
    settings = settings_from_proto(command.settings)
    _check_settings(settings)
    draft.cluster_id = command.cluster_id
    _put_settings(draft, settings)
    for number in range(command.shards):
        draft.put_shard(
            Shard(
                id=draft.next_shard_id + number,
                lo=HASH_SPACE * number // command.shards,
                hi=HASH_SPACE * (number + 1) // command.shards,
                generation=draft.index,
            )
        )
    draft.next_shard_id += command.shards
    draft.record(
        "cluster", command.cluster_id, f"bootstrapped with {command.shards} shards of {settings.replicas} replicas"
    )


def change_settings(draft: Draft, command: command_pb2.ChangeSettings) -> None:
    """Replace the cluster settings and log what changed."""
    settings = settings_from_proto(command.settings)
    _check_settings(settings)
    before = draft.settings
    if settings == before:
        return
    _put_settings(draft, settings)
    old, new = settings_to_proto(before), settings_to_proto(settings)
    changed = [
        f"{field.name} is {getattr(new, field.name)}, was {getattr(old, field.name)}"
        for field in new.DESCRIPTOR.fields
        if getattr(new, field.name) != getattr(old, field.name)
    ]
    draft.record("settings", "cluster", "; ".join(changed))
