"""Commands for the worker lifecycle.

The command that marks a worker as failed also fails over its replicas (`lose_replicas`), so no intermediate state is
visible. The worker stays in each shard's `absent` set so that it can rejoin.
"""

from __future__ import annotations

import math
from dataclasses import replace

from coordinator.api.v1 import command_pb2
from coordinator.common.model import UNSET_MS, LostPrimary, Node, NodeState
from coordinator.common.model.codec import node_from_proto
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.failover import Loss, lose_replicas, skip_reserved_epochs
from coordinator.core.machine.feature import machine_parts
from coordinator.core.machine.moves import without_name
from coordinator.core.machine.quarantine import retract_loss
from coordinator.core.machine.shard_index import shards_naming

NAME_LENGTH_MAX = 63
SLOW_REMEMBERED_MS = 3_600_000
"""Milliseconds after a worker is marked as slow in which a new mark increments `slow_count` without a reset."""


def check_name(what: str, name: str) -> None:
    """Refuse a name that is empty, too long, or has characters other than letters, digits, `-`, `_` and `.`."""
    allowed = name.replace("-", "").replace("_", "").replace(".", "")
    if not (1 <= len(name) <= NAME_LENGTH_MAX and name.isascii() and allowed.isalnum()):
        raise Refused(
            RefusalReason.INVALID,
            f"{what} {name!r} is not a valid name; use 1 to {NAME_LENGTH_MAX} letters, digits, '-', '_' and '.'",
        )


def check_weight(weight: float) -> None:
    """Refuse a weight outside the range 0.001 to 1,000."""
    if not (math.isfinite(weight) and 0.001 <= weight <= 1_000):
        raise Refused(RefusalReason.INVALID, f"weight {weight} is out of range; use 0.001 to 1000")


def _require_incarnation(draft: Draft, node_id: str, incarnation: str) -> Node:
    node = draft.node(node_id)
    if incarnation and node.incarnation != incarnation:
        raise Refused(
            RefusalReason.STALE,
            f"worker {node_id} has incarnation {node.incarnation}, but the command expected {incarnation}",
        )
    return node


def register_node(draft: Draft, command: command_pb2.RegisterNode) -> None:
    """Create or update the record of a worker that opened a session."""
    reported = replace(
        node_from_proto(command.node), slow_reason="", slow_since_ms=UNSET_MS, slow_count=0, is_stopping=False
    )
    check_name("worker id", reported.id)
    check_weight(reported.weight)
    if not reported.incarnation:
        raise Refused(RefusalReason.INVALID, f"worker {reported.id} sent no incarnation")
    before = draft.nodes.get(reported.id)
    if before is not None:
        reported = replace(reported, first_worker=before.first_worker)
    if before is None or before.state is NodeState.LEFT:
        node = replace(
            reported,
            state=NodeState.JOINING,
            drain_requested=False,
            suspect_since_ms=UNSET_MS,
            registered_ms=draft.time_ms,
            is_new=True,
            stopped_ms=UNSET_MS,
            configured_weight=reported.weight,
        )
        draft.put_node(node)
        zone = f" in zone {reported.zone}" if reported.zone else ""
        draft.record("node", reported.id, f"registered{zone}, weight {reported.weight:g}, at {reported.grpc_address}")
        return
    restarted = before.incarnation != reported.incarnation
    if restarted and before.state is not NodeState.DOWN:
        # This includes JOINING workers, which may have served shards that never failed over.
        loss = Loss(before.id, "restarted", command.loss, is_process_gone=True, is_counted=before.is_suspect)
        lose_replicas(draft, loss)
    elif restarted:
        skip_reserved_epochs(draft, before.id)
    keeps_state = not restarted and before.state is not NodeState.DOWN
    # A worker stays marked as slow when it reconnects, because a slow network may be why it lost its session.
    # A restart clears the mark, because the new process may have a new disk.
    is_another_slow = any(other.is_slow for other in draft.nodes.values() if other.machine != before.machine)
    stays_slow = not restarted and not is_another_slow
    draft.put_node(
        replace(
            reported,
            stopped_ms=before.stopped_ms if before.state is NodeState.DOWN or not restarted else UNSET_MS,
            weight=before.weight if reported.weight == before.configured_weight else reported.weight,
            configured_weight=reported.weight,
            state=before.state if keeps_state else NodeState.JOINING,
            state_since_ms=before.state_since_ms,
            drain_requested=before.drain_requested,
            suspect_since_ms=before.suspect_since_ms if keeps_state else UNSET_MS,
            registered_ms=before.registered_ms,
            is_new=before.is_new,
            slow_reason=before.slow_reason if stays_slow else "",
            slow_since_ms=before.slow_since_ms,
            slow_count=before.slow_count,
        )
    )
    if reported.min_in_sync < before.min_in_sync:
        for shard in shards_naming(draft, reported.id):
            draft.put_shard(shard)  # Clears `Shard.eligible` if the shard is writable now.
    if not keeps_state:
        draft.record("node", reported.id, "registered again" + (" after a restart" if restarted else ""))


def activate_node(draft: Draft, command: command_pb2.ActivateNode) -> None:
    """Admit a registered worker, or clear its suspect flag."""
    node = _require_incarnation(draft, command.node_id, command.incarnation)
    if node.state in (NodeState.DOWN, NodeState.LEFT):
        raise Refused(
            RefusalReason.PRECONDITION, f"worker {node.id} is {node.state.name.lower()}; it must register first"
        )
    state = NodeState.DRAINING if node.drain_requested else NodeState.ACTIVE
    if node.state is NodeState.JOINING:
        draft.record("node", node.id, f"is {state.name.lower()}")
    elif node.is_suspect:
        draft.record("node", node.id, "is responsive again")
        retract_loss(draft, LostPrimary(node.id, node.suspect_since_ms))
    draft.put_node(replace(node, state=state, suspect_since_ms=UNSET_MS, is_new=False))


def suspect_node(draft: Draft, command: command_pb2.SuspectNode) -> None:
    """Mark a worker as suspect and fail over its replicas where possible."""
    node = _require_incarnation(draft, command.node_id, command.incarnation)
    if node.state not in (NodeState.ACTIVE, NodeState.DRAINING):
        raise Refused(
            RefusalReason.PRECONDITION, f"worker {node.id} is {node.state.name.lower()}, it cannot be suspected"
        )
    if node.is_suspect:
        return
    draft.put_node(replace(node, suspect_since_ms=draft.time_ms))
    draft.record("node", node.id, f"is suspect: {command.reason or 'no heartbeat'}")
    lose_replicas(draft, Loss(node.id, "suspect", command.loss))


def expire_node(draft: Draft, command: command_pb2.ExpireNode) -> None:
    """Mark a worker as down and fail over its replicas where possible."""
    node = _require_incarnation(draft, command.node_id, command.incarnation)
    if node.state in (NodeState.DOWN, NodeState.LEFT):
        return
    stopped_ms = draft.time_ms if command.is_clean else UNSET_MS
    down = replace(node, state=NodeState.DOWN, suspect_since_ms=UNSET_MS, stopped_ms=stopped_ms, is_stopping=False)
    draft.put_node(down)
    draft.record("node", node.id, f"is down: {command.reason or 'session lease expired'}")
    lose_replicas(draft, Loss(node.id, "down", command.loss, is_process_gone=True, is_counted=node.is_suspect))


def drain_node(draft: Draft, command: command_pb2.DrainNode) -> None:
    """Request a drain of a worker."""
    node = draft.node(command.node_id)
    if node.state is NodeState.LEFT:
        raise Refused(RefusalReason.PRECONDITION, f"worker {node.id} has left; there is nothing to drain")
    if node.drain_requested:
        return
    state = NodeState.DRAINING if node.state is NodeState.ACTIVE else node.state
    draft.put_node(replace(node, drain_requested=True, state=state))
    draft.record("node", node.id, "drain requested")


def undrain_node(draft: Draft, command: command_pb2.UndrainNode) -> None:
    """Cancel a drain."""
    node = draft.node(command.node_id)
    if not node.drain_requested:
        return
    state = NodeState.ACTIVE if node.state is NodeState.DRAINING else node.state
    draft.put_node(replace(node, drain_requested=False, state=state))
    draft.record("node", node.id, "drain cancelled")


def set_node_weight(draft: Draft, command: command_pb2.SetNodeWeight) -> None:
    """Change a worker's share of the load."""
    check_weight(command.weight)
    node = draft.node(command.node_id)
    if node.weight != command.weight:
        draft.put_node(replace(node, weight=command.weight))
        draft.record("node", node.id, f"has weight {command.weight:g}, was {node.weight:g}")


def set_node_slow(draft: Draft, command: command_pb2.SetNodeSlow) -> None:
    """Mark a worker as slow, or clear the mark. The leader then drops its replicas, or the planner restores them.

    The change also applies to the other workers of its machine, which have the same disk and network.
    """
    node = _require_incarnation(draft, command.node_id, command.incarnation)
    if node.is_slow == command.is_slow:
        return
    workers = [each for _, each in sorted(draft.nodes.items()) if each.machine == node.machine]
    if not command.is_slow:
        for worker in workers:
            draft.put_node(replace(worker, slow_reason=""))
        draft.record("node", node.id, f"is no longer treated as slow: {command.reason}")
        return
    if not node.is_serving:
        raise Refused(RefusalReason.PRECONDITION, f"worker {node.id} is not serving, so it cannot be marked as slow")
    for other in draft.nodes.values():
        if other.is_slow and other.machine != node.machine:
            raise Refused(RefusalReason.PRECONDITION, f"worker {other.id} is already marked as slow; only one may be")
    is_repeated = draft.time_ms - node.slow_since_ms < SLOW_REMEMBERED_MS
    count = node.slow_count + 1 if is_repeated else 1
    reason = command.reason or "it is slower than its peers"
    for worker in workers:
        if worker.is_serving:
            draft.put_node(replace(worker, slow_reason=reason, slow_since_ms=draft.time_ms, slow_count=count))
    draft.record("node", node.id, f"is slow: {reason}")


def set_node_stopping(draft: Draft, command: command_pb2.SetNodeStopping) -> None:
    """Record that a worker has begun a planned stop. The mark ends when the worker is down or registers again."""
    node = _require_incarnation(draft, command.node_id, command.incarnation)
    if node.state in (NodeState.DOWN, NodeState.LEFT) or node.is_stopping:
        return
    draft.put_node(replace(node, is_stopping=True))
    draft.record("node", node.id, "is stopping")


def leave_node(draft: Draft, command: command_pb2.LeaveNode) -> None:
    """Mark a worker that holds no shards as permanently gone."""
    node = _require_incarnation(draft, command.node_id, command.incarnation)
    if node.state is NodeState.LEFT:
        return
    held = [shard.id for shard in shards_naming(draft, node.id) if node.id in shard.replicas]
    if held:
        raise Refused(
            RefusalReason.PRECONDITION,
            f"worker {node.id} still holds {len(held)} shards (including shard {held[0]}); drain it first",
        )
    _clear_shard_references(draft, node.id)
    left = replace(
        node, state=NodeState.LEFT, suspect_since_ms=UNSET_MS, drain_requested=False, slow_reason="", is_stopping=False
    )
    draft.put_node(left)
    draft.record("node", node.id, "has left")


def remove_node(draft: Draft, command: command_pb2.RemoveNode) -> None:
    """Delete a worker that is down or has left."""
    node = draft.node(command.node_id)
    if node.state not in (NodeState.DOWN, NodeState.LEFT):
        raise Refused(
            RefusalReason.PRECONDITION,
            f"worker {node.id} is {node.state.name.lower()}; only one that is down or has left can be removed: "
            "first use `clusterctl nodes leave`, or if it has just died, try again in a few seconds",
        )
    held = [shard.id for shard in shards_naming(draft, node.id) if node.id in shard.replicas]
    if quarantined := [shard_id for shard_id in held if draft.shard(shard_id).quarantine]:
        raise Refused(
            RefusalReason.PRECONDITION,
            f"worker {node.id} holds {len(quarantined)} shards in quarantine (including shard {quarantined[0]}); run "
            f"`clusterctl shards release {quarantined[0]}` first",
        )
    if held:
        raise Refused(
            RefusalReason.PRECONDITION,
            f"worker {node.id} has the last copy of {len(held)} shards (including shard {held[0]}); "
            f"start it again, or if its disk is lost run `clusterctl shards recover {held[0]}` first",
        )
    _clear_shard_references(draft, node.id)
    draft.drop_node(node)
    for part in machine_parts():
        part.on_node_removed(draft, node.id)
    draft.record("node", node.id, "is removed")


def _clear_shard_references(draft: Draft, node_id: str) -> None:
    for shard in shards_naming(draft, node_id):
        # The worker stays eligible: if it rejoins with its disk, it may have the only complete copy.
        draft.put_shard(replace(shard, absent=without_name(shard.absent, node_id)))
