"""The replicated record of the shard workers that the autoscaler starts. Do not modify the protobuf row.

Invariants
1. At most one start is open. It is committed, with its join token, before its command runs.
2. A failed start stays open, because its machine may exist. It ends when the worker has its shards after all, or when
   an operator clears it. Clearing withdraws the token, so a late worker cannot join beside its successor.
"""

from __future__ import annotations

from copy import copy

from coordinator.api.v1.scaling_types_pb2 import SHARD_WORKER_START_OUTCOME_ENDED as ENDED
from coordinator.api.v1.scaling_types_pb2 import SHARD_WORKER_START_OUTCOME_FAILED as FAILED
from coordinator.api.v1.scaling_types_pb2 import SHARD_WORKER_START_OUTCOME_RECOVERED as RECOVERED
from coordinator.api.v1.scaling_types_pb2 import (
    ClearShardWorkerStart,
    ReportShardWorkerStart,
    ShardScale,
    StartShardWorker,
)
from coordinator.common.model import Node, NodeState
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.model.scaling import Cause
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import MachinePart
from coordinator.core.machine.state import RowChanged, State
from coordinator.core.machine.table import Table
from coordinator.features.auth.enrolment.machine import add_token, forget_node
from coordinator.fleet.scaling.autoscaling.model import DECISIONS_KEPT, Decision

_ONLY_KEY = ""


class ShardScaleChanged(RowChanged[ShardScale]):
    """The shard workers' scaling state has changed, as when a worker's start has begun, failed or ended."""


SHARD_SCALE = Table[str, ShardScale]("shard_scale", lambda row: _ONLY_KEY, copy, copy, ShardScaleChanged)


def shard_scale(source: State | Draft) -> ShardScale:
    """Return the shard workers' scaling state, which is empty until the autoscaler first starts a worker."""
    return SHARD_SCALE.of(source).get(_ONLY_KEY) or ShardScale()


def shard_workers(source: State | Draft) -> list[Node]:
    """Return the shard workers that count towards `workers_max`, including those that are down and may come back."""
    members = (node for node in source.nodes.values() if node.state is not NodeState.LEFT)
    return [node for node in members if not node.is_stateless and not node.drain_requested]


def _start(draft: Draft, command: StartShardWorker) -> None:
    scale = copy(shard_scale(draft))
    if scale.HasField("start") or command.expected_revision != scale.revision:
        raise Refused(RefusalReason.STALE, "another worker with shards has been started meanwhile; decide again")
    add_token(draft, command.token)
    scale.start.worker_id = command.token.node_id
    scale.start.deadline_unix_ms = draft.time_ms + round(command.token.ttl_s * 1_000)
    scale.added_workers.append(command.token.node_id)
    _save(draft, scale, Decision.from_proto(command.decision))


def _report(draft: Draft, command: ReportShardWorkerStart) -> None:
    scale = copy(shard_scale(draft))
    if scale.start.worker_id != command.worker_id:
        raise Refused(RefusalReason.STALE, f"the start of {command.worker_id} has ended")
    if command.outcome == ENDED:
        scale.ClearField("start")
    elif command.outcome == RECOVERED:
        scale.start.error = ""
    else:
        scale.start.error = command.reason
    _save(draft, scale, _unchanged(draft, Cause.SHARD_WORKER, command.reason))


def _clear(draft: Draft, command: ClearShardWorkerStart) -> None:
    scale = copy(shard_scale(draft))
    worker_id = scale.start.worker_id
    if not scale.start.error:
        message = "no start of a worker with shards has failed, so nothing is blocked; see `clusterctl scale status`"
        raise Refused(RefusalReason.PRECONDITION, message)
    if worker_id in draft.nodes:
        advice = f"repair it, or stop it and run `clusterctl nodes remove {worker_id}`; either ends the block"
        raise Refused(RefusalReason.PRECONDITION, f"worker {worker_id} has registered, and may still join; {advice}")
    forget_node(draft, worker_id)
    scale.added_workers.remove(worker_id)
    scale.ClearField("start")
    _save(draft, scale, _unchanged(draft, Cause.MANUAL, f"an operator cleared the failed start of {worker_id}"))


def _forget_removed(draft: Draft, worker_id: str) -> None:
    if worker_id not in shard_scale(draft).added_workers:
        return
    scale = copy(shard_scale(draft))
    scale.added_workers.remove(worker_id)
    if scale.start.worker_id == worker_id:
        scale.ClearField("start")
    _save(draft, scale, _unchanged(draft, Cause.MANUAL, f"an operator removed {worker_id}"))


def _fail_restored_start(draft: Draft) -> None:
    """Mark a worker's pending start as failed after a restore. Its machine may belong to the original cluster."""
    worker_id = shard_scale(draft).start.worker_id
    if not worker_id:
        return
    if worker_id not in draft.nodes:
        forget_node(draft, worker_id)
    error = f"the cluster was restored from a backup in which {worker_id} was starting"
    _report(draft, ReportShardWorkerStart(worker_id=worker_id, outcome=FAILED, reason=error))


def _unchanged(draft: Draft, rule: Cause, reason: str) -> Decision:
    count = len(shard_workers(draft))
    return Decision(at_ms=draft.time_ms, before=count, after=count, wanted=count, rule=rule, reason=reason)


def _save(draft: Draft, scale: ShardScale, decision: Decision) -> None:
    scale.revision += 1
    scale.decisions.append(decision.to_proto())
    del scale.decisions[:-DECISIONS_KEPT]
    SHARD_SCALE.put(draft, scale)
    draft.record("scale", "shards", f"workers with shards: {decision.describe()}")


PART = MachinePart(
    handlers={
        1: {
            "start_shard_worker": _start,
            "report_shard_worker_start": _report,
            "clear_shard_worker_start": _clear,
        }
    },
    tables=[SHARD_SCALE],
    on_node_removed=_forget_removed,
    on_restore=_fail_restored_start,
)
