"""The limits on every automatic size change. Pure, and based only on replicated state, so they survive a failover."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.model.scaling import Cause
from coordinator.fleet.scaling.autoscaling.deciding.inputs import Fleet
from coordinator.fleet.scaling.autoscaling.model import Limit, PoolScale

ADDED_PER_MINUTE_MAX = 10
"""The most instances added per minute. Under target tracking, a pool with more ready instances may double instead."""
PROVEN_GROWTH = 3
"""Under target tracking, a pool whose last increase raised its throughput may add this multiple of its size."""
REPLACE_BACKOFF_S = 60
REPLACE_MEMORY_S = 3_600
"""How long an emergency replacement of all instances is remembered. Each one doubles the wait before the next."""


class Bound(NamedTuple):
    """A ceiling or floor for a pool's size, with the name of the limit that imposes it, or "" for none."""

    size: int
    limit: str = ""


def minimum_size(settings: PoolScalingSettings, fleet: Fleet) -> int:
    """Return the configured minimum, raised to the number of instances that the autoscaler cannot stop."""
    return min(settings.instances_max, max(settings.instances_min, fleet.unmanaged))


def scale_out_at_ms(settings: PoolScalingSettings, scale: PoolScale) -> int:
    """Return when the scale-out cooldown ends, or 0 if none was started."""
    if not scale.scaled_out_ms:
        return 0
    return scale.scaled_out_ms + round(settings.scale_out_cooldown_s * 1_000)


def scale_in_at_ms(settings: PoolScalingSettings, scale: PoolScale) -> int:
    """Return when the scale-in cooldown ends, or 0 if none was started."""
    changed_ms = max(scale.scaled_out_ms, scale.scaled_in_ms)
    if not changed_ms:
        return 0
    return changed_ms + round(settings.scale_in_cooldown_s * 1_000)


def limit_scale_out(
    settings: PoolScalingSettings,
    scale: PoolScale,
    fleet: Fleet,
    *,
    now_ms: int,
    wanted: int,
    ceilings: Iterable[Bound],
    is_proven: bool = False,
) -> Bound:
    """Return the largest allowed size from `scale.desired` up to `wanted`."""
    size = scale.desired
    bounds = [Bound(wanted), Bound(settings.instances_max, Limit.MAXIMUM)]
    if scale.paused:
        bounds.append(Bound(size, Limit.PAUSED))
    if fleet.is_failing:
        bounds.append(Bound(size, Limit.FAILED_STARTS))
    if now_ms < scale_out_at_ms(settings, scale):
        bounds.append(Bound(size, Limit.SCALE_OUT_COOLDOWN))

    added_max = ADDED_PER_MINUTE_MAX
    if settings.is_tracking:
        factor = PROVEN_GROWTH if is_proven else 1
        added_max = max(added_max, factor * fleet.ready)
    last_minute = scale.decisions_since(now_ms - 60_000)
    added = sum(max(0, each.after - each.before) for each in last_minute if each.rule != Cause.LIMITS)
    bounds.append(Bound(size - added + added_max, Limit.RATE))
    bounds.append(Bound(fleet.ready + added_max, Limit.STARTING))
    bounds += ceilings

    # A ceiling never shrinks the pool. Of equal ones, the first is reported.
    bounds = [Bound(max(size, bound.size), bound.limit) for bound in bounds]
    return min(bounds, key=lambda bound: bound.size)


def limit_scale_in(
    settings: PoolScalingSettings, scale: PoolScale, fleet: Fleet, *, now_ms: int, wanted: int, floors: Iterable[Bound]
) -> Bound:
    """Return the smallest allowed size from `scale.desired` down to `wanted`."""
    size = scale.desired
    bounds = [Bound(wanted), Bound(minimum_size(settings, fleet), Limit.MINIMUM)]
    if scale.paused:
        bounds.append(Bound(size, Limit.PAUSED))
    bounds += floors
    if now_ms < scale_in_at_ms(settings, scale):
        bounds.append(Bound(size, Limit.SCALE_IN_COOLDOWN))

    # A floor never grows the pool. Of equal ones, the first is reported.
    bounds = [Bound(min(size, bound.size), bound.limit) for bound in bounds]
    return max(bounds, key=lambda bound: bound.size)


def limit_replacement(scale: PoolScale, now_ms: int) -> str:
    """Return what prevents an emergency replacement, if anything. The first one never waits."""
    if scale.paused:
        return Limit.PAUSED
    recent = scale.decisions_since(now_ms - REPLACE_MEMORY_S * 1_000)
    replacements = [each for each in recent if each.replaces_all]
    if replacements:
        backoff_ms = REPLACE_BACKOFF_S * 1_000 * 2 ** (len(replacements) - 1)
        if now_ms < replacements[-1].at_ms + backoff_ms:
            return Limit.BACKOFF
    return ""
