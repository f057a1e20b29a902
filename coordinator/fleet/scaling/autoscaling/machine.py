"""The replicated table of desired pool sizes, and its commands.

An automatic decision names the revision that it was computed from, and is refused if the row has changed since. A
retry, a deposed leader or a concurrent remediation therefore cannot act twice on the same evidence.
"""

from __future__ import annotations

from dataclasses import replace

from coordinator.api.v1 import scaling_types_pb2
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import MachinePart
from coordinator.core.machine.state import RowChanged, State
from coordinator.core.machine.table import Table
from coordinator.fleet.scaling.autoscaling.model import Decision, PoolScale


class PoolScaleChanged(RowChanged[PoolScale]):
    """A pool's scaling state was created, updated or deleted."""


POOL_SCALES = Table[str, PoolScale](
    "pool_scales", lambda row: row.pool, PoolScale.to_proto, PoolScale.from_proto, PoolScaleChanged
)


def not_autoscaled(pool: str) -> Refused:
    """Return the error for a pool that the autoscaler does not manage."""
    advice = "see `clusterctl scale status`, or add a [scaling.pools.NAME] table with `clusterctl config apply`"
    return Refused(RefusalReason.NOT_FOUND, f"pool {pool[:64]!r} is not autoscaled; {advice}")


def require_scale(source: State | Draft, pool: str) -> PoolScale:
    """Return a pool's row. Raises Refused if it has none."""
    scale = POOL_SCALES.of(source).get(pool)
    if scale is None:
        raise not_autoscaled(pool)
    return scale


def scale_pool(draft: Draft, command: scaling_types_pb2.ScalePool) -> None:
    """Apply a decision. Raises Refused if the pool has left the expected revision."""
    # A new row starts at its first size, so that creating it starts no cooldown.
    scale = POOL_SCALES.of(draft).get(command.pool) or PoolScale(command.pool, command.decision.after)
    if command.HasField("expected_revision") and command.expected_revision != scale.revision:
        message = f"pool {scale.pool} is at revision {scale.revision}, not {command.expected_revision}; decide again"
        raise Refused(RefusalReason.STALE, message)
    decision = replace(Decision.from_proto(command.decision), at_ms=draft.time_ms, before=scale.desired)
    POOL_SCALES.put(draft, scale.apply(decision))
    draft.record("scale", scale.pool, f"pool {scale.pool}: {decision.describe()}")


def _set_paused(draft: Draft, command: scaling_types_pb2.SetScalingPaused) -> None:
    scale = require_scale(draft, command.pool)
    if scale.paused != command.paused:
        POOL_SCALES.put(draft, replace(scale, paused=command.paused, revision=scale.revision + 1))
        draft.record("scale", scale.pool, f"pool {scale.pool}: autoscaling {'paused' if command.paused else 'resumed'}")


def _delete(draft: Draft, command: scaling_types_pb2.DeletePoolScale) -> None:
    POOL_SCALES.delete(draft, require_scale(draft, command.pool).pool)
    draft.record("scale", command.pool, f"pool {command.pool} is no longer autoscaled")


PART = MachinePart(
    handlers={1: {"scale_pool": scale_pool, "set_scaling_paused": _set_paused, "delete_pool_scale": _delete}},
    tables=[POOL_SCALES],
)
