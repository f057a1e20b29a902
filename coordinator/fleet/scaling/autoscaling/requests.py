"""Plan and commit size changes for the autoscaler, operators and remediations."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean

from coordinator.api.v1.command_pb2 import Command
from coordinator.api.v1.scaling_types_pb2 import ScalePool
from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.model.scaling import Cause
from coordinator.core.machine.state import State
from coordinator.core.serving import Master
from coordinator.features.policy.machine import effective_config
from coordinator.fleet.scaling.autoscaling.deciding.inputs import Fleet
from coordinator.fleet.scaling.autoscaling.deciding.limits import Bound, limit_scale_out
from coordinator.fleet.scaling.autoscaling.deciding.scale_out_gain import (
    GROWTH_MIN,
    WORK_METRICS,
    PoolSample,
    has_helped,
)
from coordinator.fleet.scaling.autoscaling.machine import not_autoscaled, require_scale
from coordinator.fleet.scaling.autoscaling.model import Decision, Limit, PoolScale
from coordinator.fleet.scaling.provisioning.machine import get_pool
from coordinator.fleet.scaling.provisioning.status import PoolStatus, pool_status
from coordinator.fleet.tasks.catalog import INSTANCES


def require_settings(master: Master, state: State, pool: str) -> PoolScalingSettings:
    """Return a pool's settings. Raises Refused if it is not autoscaled."""
    settings = effective_config(master.config, state).scaling.pool(pool)
    if settings is None:
        raise not_autoscaled(pool)
    return settings


def describe_fleet(state: State, status: PoolStatus) -> Fleet:
    """Summarize a pool's instances."""
    ready = (*status.ready, *status.unmanaged)
    registered = INSTANCES.of(state)
    slots = [registered[name].slots.get(status.pool, 0) for name in ready if name in registered]
    return Fleet(
        ready=len(ready),
        unmanaged=len(status.unmanaged),
        is_failing=status.is_failing,
        slots_each=fmean(slots) if slots else 0.0,
        startup_s=get_pool(state, status.pool).startup_ms / 1_000,
    )


async def commit_decision(master: Master, pool: str, revision: int, decision: Decision) -> None:
    """Apply a decision. Raises Refused if the pool has left `revision`, or another CoordinatorError."""
    operation = ScalePool(pool=pool, expected_revision=revision, decision=decision.to_proto())
    await master.submit(Command(cause=f"autoscaler/{pool}/{revision}", scale_pool=operation), "", None)


def plan_scale_out(
    settings: PoolScalingSettings, state: State, now_ms: int, *, reason: str, metrics: Mapping[str, float], symptom: str
) -> Decision:
    """Decide whether a remediation may add an instance, under the same limits and cooldown as a threshold rule.

    `metrics` are the pool's, and `symptom` names the one that the instance should lower.
    If `after` equals `before`, `limit` says why. Raises Refused if the pool has no desired size.
    """
    scale = require_scale(state, settings.name)
    fleet = describe_fleet(state, pool_status(state, settings.name))
    wanted = scale.desired + 1
    inputs = {name: metrics.get(name, 0) for name in (*WORK_METRICS, symptom)}
    inputs["ready_instances"] = fleet.ready
    ceilings = [Bound(fleet.ready + 1, Limit.STARTING)]
    if _has_not_helped(scale, inputs, symptom):
        ceilings.append(Bound(scale.desired, Limit.NO_GAIN))
    allowed = limit_scale_out(settings, scale, fleet, now_ms=now_ms, wanted=wanted, ceilings=ceilings)
    return Decision(
        at_ms=now_ms,
        before=scale.desired,
        after=allowed.size,
        wanted=wanted,
        rule=Cause.REMEDIATION,
        reason=reason,
        limit=allowed.limit,
        inputs=tuple(sorted(inputs.items())),
    )


def _has_not_helped(scale: PoolScale, inputs: Mapping[str, float], symptom: str) -> bool:
    """Return whether earlier scale-outs for this symptom failed to help, since the last scale-in or manual resize."""

    def read(values: Mapping[str, float]) -> PoolSample:
        # The symptom is treated like a rule with the condition "symptom > 0".
        return PoolSample.from_metrics(max(1, values["ready_instances"]), values, [(values[symptom], 0)])

    now = read(inputs)
    for each in reversed(scale.decisions):
        if each.rule == Cause.MANUAL or each.after < each.before:
            break
        earlier = dict(each.inputs)
        if each.rule == Cause.REMEDIATION and symptom in earlier:
            start = read(earlier)
            growth = now.size / start.size
            if growth >= GROWTH_MIN:
                return not has_helped(start, now, growth)
    return False
