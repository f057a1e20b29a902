"""Plan and commit size changes for the autoscaler, operators and remediations."""

from __future__ import annotations

from statistics import fmean

from coordinator.api.v1.command_pb2 import Command
from coordinator.api.v1.scaling_types_pb2 import ScalePool
from coordinator.core.machine.state import State
from coordinator.core.serving import Master
from coordinator.features.scaling.autoscaling.limits import Bound, Fleet, limit_scale_out
from coordinator.features.scaling.autoscaling.machine import not_autoscaled, require_scale
from coordinator.features.scaling.autoscaling.model import Cause, Decision, Limit
from coordinator.features.scaling.autoscaling.settings import PoolScalingSettings
from coordinator.features.scaling.provisioning.status import PoolStatus, pool_status
from coordinator.features.tasks.catalog import INSTANCES


def require_settings(master: Master, pool: str) -> PoolScalingSettings:
    """Return a pool's settings. Raises Refused if it is not autoscaled."""
    if (settings := master.config.scaling.pool(pool)) is None:
        raise not_autoscaled(pool)
    return settings


def describe_fleet(state: State, status: PoolStatus) -> Fleet:
    """Summarize a pool's instances."""
    ready, registered = (*status.ready, *status.unmanaged), INSTANCES.of(state)
    slots = [row.slots.get(status.pool, 0) for name in ready if (row := registered.get(name))]
    return Fleet(len(ready), len(status.unmanaged), status.is_failing, fmean(slots or [0]))


async def commit_decision(master: Master, pool: str, revision: int, decision: Decision) -> None:
    """Apply a decision. Raises Refused if the pool has left `revision`, or another CoordinatorError."""
    operation = ScalePool(pool=pool, expected_revision=revision, decision=decision.to_proto())
    await master.submit(Command(cause=f"autoscaler/{pool}/{revision}", scale_pool=operation), "", None)


def plan_scale_out(settings: PoolScalingSettings, state: State, now_ms: int, reason: str) -> Decision:
    """Decide whether a remediation may add an instance, under the same limits and cooldown as a threshold rule.

    If `after` equals `before`, `limit` says why. Raises Refused if the pool has no desired size.
    """
    scale, fleet = require_scale(state, settings.name), describe_fleet(state, pool_status(state, settings.name))
    wanted = scale.desired + 1
    size, limit = limit_scale_out(settings, scale, fleet, now_ms, wanted, Bound(fleet.ready + 1, Limit.STARTING))
    inputs = (("ready_instances", fleet.ready),)
    return Decision(now_ms, scale.desired, size, wanted, Cause.REMEDIATION, reason, limit, inputs)
