"""Adjust the replica count and `min_in_sync` to the number of shard workers, if `replicas_max` is set.

A worker counts until it is drained or removed, so a failure never lowers either number. `min_in_sync` rises only once
every shard has its replicas, and falls together with the replica count, so neither change refuses a write.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from coordinator.common.model import ClusterSettings, Node, NodeState, Shard
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.state import NodeChanged, SettingsChanged, ShardChanged


def settings_for(settings: ClusterSettings, nodes: Iterable[Node], shards: Iterable[Shard]) -> ClusterSettings:
    """Return the settings with the replica count and `min_in_sync` that this number of workers calls for."""
    if not settings.replicas_max:
        return settings
    workers = sum(not (node.is_stateless or node.drain_requested or node.state is NodeState.LEFT) for node in nodes)
    # Four machines survive only one failure, because of their masters, so the fourth adds capacity instead of a copy.
    holders = workers if workers <= 3 else workers - 1
    replicas = max(1, min(holders, settings.replicas_max))
    # With two replicas, requiring both would stop writes after one failure.
    needs_two = replicas > 2 and (settings.min_in_sync > 1 or all(len(shard.in_sync) > 2 for shard in shards))
    return replace(settings, replicas=replicas, min_in_sync=2 if needs_two else 1)


def follow_workers(draft: Draft) -> None:
    """Update the settings after a command."""
    if not any(isinstance(change, NodeChanged | ShardChanged | SettingsChanged) for change in draft.changes):
        return
    settings = settings_for(draft.settings, draft.nodes.values(), draft.shards.values())
    if settings != draft.settings:
        draft.put_settings(settings)
        for _, shard in sorted(draft.shards.items()):
            draft.put_shard(shard)  # Clears `Shard.eligible` if the shard is writable now.
        draft.record("settings", "cluster", f"replicas is {settings.replicas}; min_in_sync is {settings.min_in_sync}")
