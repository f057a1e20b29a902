"""Adjust the replica count and `min_in_sync` to the number of machines with shard workers, if `replicas_max` is set.

A worker counts until it is drained or removed, so a failure never lowers either number. `min_in_sync` rises only once
every shard has its replicas, and falls together with the replica count, so neither change refuses a write.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from coordinator.common.model import ClusterSettings, Node, NodeState, Shard
from coordinator.common.model.node import count_copies
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.state import NodeChanged, SettingsChanged, ShardChanged


def settings_for(settings: ClusterSettings, nodes: Mapping[str, Node], shards: Map[int, Shard]) -> ClusterSettings:
    """Return the settings with the replica count and `min_in_sync` that this number of machines calls for."""
    if not settings.replicas_max:
        return settings
    machines = len({node.machine for node in nodes.values() if _is_counted(node)})
    replicas = copies_on(machines, settings)

    def has_three(shard: Shard) -> bool:
        return count_copies(nodes, shard.in_sync) > 2

    # With two replicas, requiring both would stop writes after one failure.
    needs_two = replicas > 2 and (settings.min_in_sync > 1 or shards.all_values(has_three))
    return replace(settings, replicas=replicas, min_in_sync=2 if needs_two else 1)


def copies_on(machines: int, settings: ClusterSettings) -> int:
    """Return how many copies a shard has with this many machines."""
    if not settings.replicas_max:
        return max(1, min(machines, settings.replicas))
    # Four machines survive only one failure, because of their masters, so the fourth adds capacity instead of a copy.
    holders = machines if machines <= 3 else machines - 1
    return max(1, min(holders, settings.replicas_max))


def _is_counted(node: Node) -> bool:
    return not (node.is_stateless or node.drain_requested or node.state is NodeState.LEFT)


def follow_workers(draft: Draft) -> None:
    """Recompute the `replicas` and `min_in_sync` settings if the command changed a worker, a shard or a setting."""
    if not any(isinstance(change, NodeChanged | ShardChanged | SettingsChanged) for change in draft.changes):
        return
    settings = settings_for(draft.settings, draft.nodes, draft.shards)
    if settings != draft.settings:
        draft.put_settings(settings)
        for _, shard in sorted(draft.shards.items()):
            draft.put_shard(shard)  # Clears `Shard.eligible` if the shard is writable now.
        draft.record("settings", "cluster", f"replicas is {settings.replicas}; min_in_sync is {settings.min_in_sync}")
