"""Stop a scaling rule from adding instances that do not help, for example because of a shared bottleneck. Pure.

A *trial* compares the pool with a baseline from before a rule's scale-out. Once the pool has grown by the factor
GROWTH_MIN, the rule may add more instances only if one of these is true:

- Throughput has risen by at least half of the pool's relative growth.
- The rule's condition has improved at a rate that will clear it.

Otherwise the rule is *held*: it adds nothing until one of them becomes true. The baseline throughput is not lowered
after a successful trial, so noise cannot keep a pool growing. A change of the workload can look like a failed trial, so
a held pool that is falling behind gets two *probes*: small scale-outs that test whether instances help again.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from coordinator.features.scaling.autoscaling.limits import Bound
from coordinator.features.scaling.autoscaling.model import Limit

GROWTH_MIN = 1.2
"""The effect of a smaller increase is lost in the noise."""
TRACKING_GROWTH_MIN = 1.5
"""The same for target tracking. Holding it makes tasks wait, so that needs more evidence."""
EFFICIENCY_MIN = 0.5
RELEASE_GROWTH = 2.0
"""A failed trial is evaluated every second and could pass by chance, so it must show the gain for this much growth."""
PROBE_AFTER_WINDOWS = (2, 15)
"""How long a rule is held before each probe, in multiples of `window_s`."""
PROBE_GROWTH = 4 / 3
LONG_TASK_MS = 20_000
WORK_METRICS = ("busy_slots", "throttled_slots", "service_time", "tasks_completed")
"""The metrics that a decision records, so that its effect can be evaluated later."""


class PoolSample(NamedTuple):
    """A measurement of a pool's throughput at one size."""

    size: float
    """Ready instances for a threshold rule. Target tracking uses busy slots, which idle headroom does not dilute."""
    busy: float
    service_ms: float
    """0 if no attempt has ended recently."""
    completed_per_min: float
    sides: Sequence[tuple[float, float] | None] = ()
    """See `Expression.sides`."""

    @classmethod
    def from_metrics(
        cls, size: float, metrics: Mapping[str, float], sides: Sequence[tuple[float, float] | None] = ()
    ) -> PoolSample:
        """Read a pool's metrics, or the inputs of a recorded decision."""
        busy = max(0.0, metrics.get("busy_slots", 0) - metrics.get("throttled_slots", 0))
        return cls(size, busy, metrics.get("service_time", 0), metrics.get("tasks_completed", 0), sides)


def work_ratio(before: PoolSample, after: PoolSample) -> float:
    """Return the factor by which throughput has changed.

    Little's law (busy slots / service time) shows a change at once, where a count of completions takes a minute.
    """
    ratio = after.busy / max(1.0, before.busy)
    if before.service_ms and after.service_ms:
        ratio *= before.service_ms / after.service_ms
    if before.service_ms >= LONG_TASK_MS and before.completed_per_min:
        # The short ones among long tasks end first, so their measured service time rises for a while.
        ratio = max(ratio, after.completed_per_min / before.completed_per_min)
    return ratio


def has_helped(before: PoolSample, after: PoolSample, growth: float) -> bool:
    """Return whether growing by the factor `growth` raised the throughput or eased the condition."""
    return work_ratio(before, after) >= _gain_needed(growth) or _has_eased(before, after, growth)


def _gain_needed(growth: float) -> float:
    return 1 + EFFICIENCY_MIN * (growth - 1)


def _has_eased(before: PoolSample, after: PoolSample, growth: float) -> bool:
    for old, new in zip(before.sides, after.sides, strict=True):
        if old and new:
            (high, low), (new_high, new_low) = old, new
            # A value of the form fixed + shared / instances gets below a threshold exactly if this product falls.
            if (new_high - new_low) * growth < high - low:
                return True
            fall, rise = high / new_high if new_high > 0 else 1, new_low / low if low > 0 else 1
            if fall * rise >= _gain_needed(growth):
                return True
    return False


class Trial:
    """Tracks whether one rule's scale-outs help, from the first one until the rule's condition has cleared."""

    def __init__(self, start: PoolSample, window_s: float, *, is_tracking: bool, size_max: float = 0) -> None:
        self._start = start
        self._window_s = window_s
        self._is_tracking = is_tracking
        self._size_max = size_max
        """The largest size reached. It survives a scale-in, which must not start the same trial again."""
        self._held_since_s = math.inf
        self._has_failed = size_max > 0
        self._probes = 0
        self._next: tuple[PoolSample, int] | None = None
        """The baseline and probe count to adopt if the increase that `limit` has just allowed takes place."""
        self.is_proven = False
        """Whether the latest call of `limit` found that more instances raise the throughput."""

    @property
    def is_in_doubt(self) -> bool:
        """Whether the rule is held or probing."""
        return self._probes > 0 or self._held_since_s < math.inf

    def limit(self, now_s: float, now: PoolSample, desired: int, *, is_behind: bool, steady_s: float) -> Bound | None:
        """Return the ceiling for the rule's next increase, if any.

        Args:
            is_behind: Tasks wait, or arrive faster than they end.
            steady_s: The time since an instance last became ready.
        """
        start, self._next, self.is_proven = self._start, None, False
        self._size_max = max(self._size_max, now.size)
        growth = (now.size if self._is_tracking else self._size_max) / start.size
        is_settled = steady_s >= self._window_s + now.service_ms / 1_000
        if self._is_tracking and not self._probes and self._is_new_workload(now, growth, is_behind):
            self._next, self.is_proven = (now, 0), 0 < now.service_ms <= GROWTH_MIN * start.service_ms
        elif growth >= (TRACKING_GROWTH_MIN if self._is_tracking and not self._probes else GROWTH_MIN):
            growth = max(growth, RELEASE_GROWTH) if self._has_failed else growth
            # The measured service time lags, so a step as small as a probe looks too good until it has settled.
            if not has_helped(start, now, growth) or (self._probes and not is_settled):
                return self._hold(now_s, now, desired, is_behind, is_settled)
            best = now if work_ratio(start, now) >= 1 else start._replace(size=now.size, sides=now.sides)
            self._next, self.is_proven = (best, 0), True
        elif self._probes and not is_settled:
            return Bound(desired, Limit.SETTLING)
        self._held_since_s = math.inf
        return None

    def on_increase(self) -> None:
        """Note that the pool grows, after `limit` allowed it."""
        if self._next:
            self._start, self._probes = self._next
            self._size_max, self._held_since_s, self._next = 0, math.inf, None
            self._has_failed = False

    def describe(self, now: PoolSample) -> str:
        """Explain why the rule's last scale-out did not help."""
        start = self._start
        if self._is_tracking:
            times = f"{start.service_ms / 1_000:.3g} s, now {now.service_ms / 1_000:.3g} s"
            return (
                f"running {now.size:.0f} tasks at once instead of {start.size:.0f} only made them slower ({times}), "
                "so look for a shared bottleneck"
            )
        return f"growing from {start.size:.0f} to {self._size_max:.0f} instances did not ease it or add throughput"

    def _is_new_workload(self, now: PoolSample, growth: float, is_behind: bool) -> bool:
        """Return whether the baseline is no longer comparable with the current load.

        That is so if the pool keeps up, has shrunk, or lacks a service time. Unless the rule is held, it is also so if
        tasks have slowed over fourfold and by more than the square of the growth, which contention cannot explain.
        """
        start = self._start
        if not (is_behind and start.service_ms and now.service_ms) or growth < 1:
            return True
        return self._held_since_s == math.inf and now.service_ms > start.service_ms * max(2.0, growth) ** 2

    def _hold(self, now_s: float, now: PoolSample, desired: int, is_behind: bool, is_settled: bool) -> Bound:
        self._held_since_s = min(self._held_since_s, now_s)
        if not is_settled:
            return Bound(desired, Limit.SETTLING)
        self._has_failed = True
        waits = PROBE_AFTER_WINDOWS[self._probes :]
        if is_behind and waits and now_s - self._held_since_s >= waits[0] * self._window_s:
            self._next = now, self._probes + 1
            return Bound(math.ceil(desired * PROBE_GROWTH), Limit.PROBE)
        return Bound(desired, Limit.NO_GAIN)
