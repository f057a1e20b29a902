"""Distinguish a routine restart from a failure, so that a restart causes no warnings or alerts."""

from __future__ import annotations

from coordinator.common.model import NodeState, WallMs
from coordinator.common.model.node import count_copies
from coordinator.core.machine.shard_summary import summarize_shards
from coordinator.core.machine.state import State

RESTART_MS = 60_000
"""The grace period after a daemon's clean stop, in which its absence or lagging replicas cause no warning."""


def is_restarting(stopped_ms: int, now_ms: WallMs) -> bool:
    """Return whether a daemon's clean stop was less than `RESTART_MS` ago. `stopped_ms` is 0 if there was none."""
    return bool(stopped_ms) and abs(now_ms - stopped_ms) < RESTART_MS


def restarting_workers(state: State, now_ms: WallMs) -> set[str]:
    """Return the ids of workers that stopped cleanly within `RESTART_MS` and are not suspect. They may be back."""
    return {node.id for node in state.nodes.values() if is_restarting(node.stopped_ms, now_ms) and not node.is_suspect}


def restart_explains_missing_replicas(state: State, now_ms: WallMs) -> bool:
    """Return whether a worker with shards is restarting while no other has failed."""
    restarting = restarting_workers(state, now_ms)
    holders = [node for node in state.nodes.values() if not node.is_stateless]
    return any(node.id in restarting for node in holders) and not any(
        node.is_suspect or (node.state is NodeState.DOWN and node.id not in restarting) for node in holders
    )


def count_under_replicated(state: State) -> int:
    """Count the shards that have lost an in-sync replica."""
    counts = (count_copies(state.nodes, shard.in_sync) for shard in summarize_shards(state).impaired)
    return sum(0 < copies < state.settings.replicas for copies in counts)
