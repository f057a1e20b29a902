"""Stop a scaling rule from adding instances that do not help, for example because of a shared bottleneck. No I/O.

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

from coordinator.fleet.scaling.autoscaling.deciding.limits import Bound
from coordinator.fleet.scaling.autoscaling.model import Limit

GROWTH_MIN = 1.2
"""The factor by which a pool must grow before a scale-out is evaluated. A smaller effect is lost in the noise."""
TRACKING_GROWTH_MIN = 1.5
"""The factor by which a pool must grow before a scale-out by target tracking is evaluated.

It exceeds GROWTH_MIN, because blocking target tracking makes tasks wait and so needs more evidence.
"""
EFFICIENCY_MIN = 0.5
"""The share of a pool's relative growth by which its throughput must rise."""
RELEASE_GROWTH = 2.0
"""The minimum growth factor whose throughput gain a rule must show once its scale-out has been found useless.

The requirement is stricter, because the comparison is repeated every second and could pass by chance.
"""
PROBE_AFTER_WINDOWS = (2, 15)
"""How long a blocked rule waits before its first and second test scale-out (probe), in multiples of `window_s`."""
PROBE_GROWTH = 4 / 3
LONG_TASK_MS = 20_000
WORK_METRICS = ("busy_slots", "throttled_slots", "service_time", "tasks_completed", "attempt_rate", "elastic_instances")
"""The metrics that a decision records, so that its effect can be evaluated later."""


Sides = Sequence[tuple[float, float] | None]
"""The larger and the smaller operand of each true comparison in a rule's condition. See `Expression.sides`."""


class PoolSample(NamedTuple):
    """A measurement of a pool's throughput at one size."""

    size: float
    """The pool's size: ready instances, or busy slots for the target tracking of a pool that is not elastic.

    Busy slots leave out the idle headroom, which would dilute the measured gain. But an elastic pool also runs more
    tasks at once whenever its instances are full, without having grown.
    """
    busy: float
    service_ms: float
    """The pool's service time: how long an attempt runs. 0 if no attempt has ended recently."""
    completed_per_min: float
    attempts_per_s: float
    is_elastic: bool
    sides: Sides = ()

    @classmethod
    def from_metrics(cls, size: float, metrics: Mapping[str, float], sides: Sides = ()) -> PoolSample:
        """Build a sample from a pool's metrics, or from the inputs of a recorded decision."""
        busy = max(0.0, metrics.get("busy_slots", 0) - metrics.get("throttled_slots", 0))
        return cls(
            size=size,
            busy=busy,
            service_ms=metrics.get("service_time", 0),
            completed_per_min=metrics.get("tasks_completed", 0),
            attempts_per_s=metrics.get("attempt_rate", 0),
            is_elastic=bool(metrics.get("elastic_instances")),
            sides=sides,
        )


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
    elif before.is_elastic and before.attempts_per_s:
        # Tasks that compute slow down as soon as the instances are full, but their service time takes a minute to show
        # that. So Little's law overstates the throughput at the start of a rise. A pool with named slots
        # grows too early in a rise for this rate to be a baseline.
        ratio = max(ratio, after.attempts_per_s / before.attempts_per_s)
    return ratio


def has_helped(before: PoolSample, after: PoolSample, growth: float) -> bool:
    """Return whether growing by the factor `growth` raised the throughput or eased the condition."""
    return work_ratio(before, after) >= _gain_needed(growth) or _has_eased(before, after, growth)


def _gain_needed(growth: float) -> float:
    return 1 + EFFICIENCY_MIN * (growth - 1)


def _has_eased(before: PoolSample, after: PoolSample, growth: float) -> bool:
    for old, new in zip(before.sides, after.sides, strict=True):
        if old is None or new is None:
            continue
        old_high, old_low = old
        new_high, new_low = new
        # A value of the form fixed + shared / instances gets below a threshold exactly if this product falls.
        if (new_high - new_low) * growth < old_high - old_low:
            return True
        # Either side can close the gap, as in "active_users > 40 * healthy_instances".
        fall = old_high / new_high if new_high > 0 else 1
        rise = new_low / old_low if old_low > 0 else 1
        if fall * rise >= _gain_needed(growth):
            return True
    return False


class _NextBaseline(NamedTuple):
    start: PoolSample
    probes: int = 0


class Trial:
    """Tracks whether one rule's scale-outs help, from the first one until the rule's condition has cleared."""

    def __init__(self, start: PoolSample, window_s: float, *, is_tracking: bool, size_max: float = 0) -> None:
        self._start = start
        self._window_s = window_s
        self._is_tracking = is_tracking
        self._size_max = size_max
        """The largest size reached. It survives a scale-in, which must not start the same trial again."""
        self._held_since_s: float | None = None
        self._has_failed = size_max > 0
        self._probes = 0
        self._next: _NextBaseline | None = None
        """The baseline and probe count to adopt if the increase that `limit` has just allowed takes place."""
        self.is_proven = False
        """Whether the latest call of `limit` found that more instances raise the throughput."""

    @property
    def is_in_doubt(self) -> bool:
        """Whether the rule's scale-outs are blocked for lack of gain, or it is testing whether they help again."""
        return self._probes > 0 or self._held_since_s is not None

    def limit(self, now_s: float, now: PoolSample, desired: int, *, is_behind: bool, steady_s: float) -> Bound | None:
        """Return the ceiling for the rule's next increase, if any.

        Args:
            is_behind: Tasks wait, or arrive faster than they end.
            steady_s: The time since an instance last became ready.
        """
        self._next = None
        self.is_proven = False
        self._size_max = max(self._size_max, now.size)
        size = now.size if self._is_tracking else self._size_max
        growth = size / self._start.size
        is_settled = steady_s >= self._window_s + now.service_ms / 1_000
        # The measured service time lags, so a step as small as a probe looks too good until it has settled.
        is_probe_settling = self._probes > 0 and not is_settled
        is_tracking_freely = self._is_tracking and self._probes == 0
        growth_min = TRACKING_GROWTH_MIN if is_tracking_freely else GROWTH_MIN

        if is_tracking_freely and self._is_new_workload(now, growth, is_behind):
            self._next = _NextBaseline(now)
            # Tasks that have hardly slowed down do not compete for anything.
            self.is_proven = 0 < now.service_ms <= GROWTH_MIN * self._start.service_ms
        elif growth >= growth_min:
            if self._has_failed:
                growth = max(growth, RELEASE_GROWTH)
            if not has_helped(self._start, now, growth) or is_probe_settling:
                return self._hold(now_s, now, desired, is_behind=is_behind, is_settled=is_settled)
            self._next = _NextBaseline(self._with_best_throughput(now))
            self.is_proven = True
        elif is_probe_settling:
            return Bound(desired, Limit.SETTLING)
        self._held_since_s = None
        return None

    def on_increase(self) -> None:
        """Record that the increase which `limit` allowed takes place, and adopt the new baseline if there is one."""
        if self._next is None:
            return  # The pool has not grown enough to be evaluated, so the baseline stays.
        self._start = self._next.start
        self._probes = self._next.probes
        self._next = None
        self._size_max = 0
        self._held_since_s = None
        self._has_failed = False

    def describe(self, now: PoolSample) -> str:
        """Explain why the rule's last scale-out did not help."""
        start = self._start
        if self._is_tracking and not start.is_elastic:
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
        if self._held_since_s is not None:
            return False
        contention_slowdown_max = max(2.0, growth) ** 2
        return now.service_ms > start.service_ms * contention_slowdown_max

    def _with_best_throughput(self, now: PoolSample) -> PoolSample:
        """Return the sample, but with the baseline's throughput if that was higher."""
        if work_ratio(self._start, now) >= 1:
            return now
        return self._start._replace(size=now.size, sides=now.sides)

    def _hold(self, now_s: float, now: PoolSample, desired: int, *, is_behind: bool, is_settled: bool) -> Bound:
        if self._held_since_s is None:
            self._held_since_s = now_s
        if not is_settled:
            return Bound(desired, Limit.SETTLING)
        self._has_failed = True
        if is_behind and self._probes < len(PROBE_AFTER_WINDOWS):
            probe_after_s = PROBE_AFTER_WINDOWS[self._probes] * self._window_s
            if now_s - self._held_since_s >= probe_after_s:
                self._next = _NextBaseline(now, probes=self._probes + 1)
                return Bound(math.ceil(desired * PROBE_GROWTH), Limit.PROBE)
        return Bound(desired, Limit.NO_GAIN)
