"""A fluid model of a pool under a recorded load.

Each value of the trace holds until the next. Work that finds no room joins a backlog and is served later. An instance
is full when its named slots are busy or, in an elastic pool, when its cores are. It is paid for from its launch and
serves after the start-up delay. During a gap in the trace, the last load continues and the policy gets no metrics.

Not modelled are random queueing within a step, refused turns, what an idle instance uses, and the time to drain one.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingRule
from coordinator.common.metrics.expression import parse
from coordinator.common.metrics.registry import RATE_WINDOW_S
from coordinator.fleet.scaling.autoscaling.deciding.inputs import Fleet, ScalingInputs
from coordinator.fleet.scaling.autoscaling.measuring.windows import MeanWindow
from coordinator.fleet.scaling.autoscaling.simulation.policies import ScalingPolicy
from coordinator.fleet.scaling.autoscaling.simulation.score import PolicyScore, Scorecard
from coordinator.fleet.scaling.autoscaling.simulation.trace import Trace
from coordinator.fleet.tasks.model import CLASSES, DEFAULT_PRIORITY

STEP_S = 5.0
ELASTIC_SLOTS = 500
"""What an instance offers in a pool whose slots the app does not name."""
DEFAULT_TASKS_EACH = 10
_EPOCH_MS = 1_700_000_000_000
"""Virtual Unix time at the start. A trace's own times may start at 0, which cooldowns read as "never"."""


@dataclass(frozen=True, slots=True)
class Workload:
    """The properties of the simulated instances and tasks."""

    slots: int | None = None
    """The slots per instance that the app names. Without them, the pool is elastic."""
    startup_s: float = 30.0
    service_s: float = 2.0
    tasks_by_cpu: float = DEFAULT_TASKS_EACH
    """How many running tasks use up an instance's cores. Invariant: it is not below `slots`."""
    sla_s: float = CLASSES[DEFAULT_PRIORITY].sla_s

    @property
    def slots_each(self) -> int:
        """The slots that an instance offers."""
        return self.slots or ELASTIC_SLOTS

    @property
    def tasks_each(self) -> float:
        """How many tasks fill an instance."""
        return min(self.slots_each, self.tasks_by_cpu)


class _Pool:
    """The simulated instances and their queue."""

    def __init__(self, workload: Workload, size: int) -> None:
        self._workload = workload
        self.size = size
        self.busy_slots = 0.0
        self.backlog = 0.0
        """The number of tasks that wait for room."""
        self._load = 0.0
        self._recent_busy = MeanWindow(RATE_WINDOW_S)
        self._starting_until_s: deque[float] = deque()

    @property
    def ready(self) -> int:
        return self.size - len(self._starting_until_s)

    @property
    def capacity(self) -> float:
        """How many tasks can run at once."""
        return self.ready * self._workload.tasks_each

    @property
    def utilization_percent(self) -> float:
        return 100 * self.busy_slots / self.capacity if self.capacity else 0.0

    def serve(self, load: float, start_s: float, step_s: float) -> None:
        """Work on the load and the backlog for one step."""
        while self._starting_until_s and self._starting_until_s[0] <= start_s:
            self._starting_until_s.popleft()
        self._load = load
        offered_slots = load + self.backlog * self._workload.service_s / step_s
        self.busy_slots = min(offered_slots, self.capacity)
        self.backlog = (offered_slots - self.busy_slots) * step_s / self._workload.service_s

    def resize(self, size: int, now_s: float) -> None:
        """Start or stop instances. Those that are not ready yet are stopped first."""
        if size > self.size:
            self._starting_until_s += [now_s + self._workload.startup_s] * (size - self.size)
        else:
            cancelled = min(len(self._starting_until_s), self.size - size)
            for _ in range(cancelled):
                self._starting_until_s.pop()
        self.size = size

    def report(self, now_s: float) -> dict[str, float]:
        """Return the metrics of the last step. Call it once for each."""
        workload = self._workload
        busy = self.busy_slots
        slots = self.ready * workload.slots_each
        metrics = {
            "slots": slots,
            "busy_slots": busy,
            "queue_depth": self.backlog,
            "demand": busy + self.backlog,
            "request_rate": self._load / workload.service_s,
            "attempt_rate": self._recent_busy.add(now_s, busy) / workload.service_s,
            "service_time": workload.service_s * 1_000,
            "tasks_completed": 60 * busy / workload.service_s,
            "sla_time": workload.sla_s * 1_000,
            "healthy_instances": self.ready,
            "total_instances": self.ready,
        }
        if not self.ready:
            return metrics
        metrics["slot_utilization"] = 100 * busy / slots
        metrics["cpu_percent"] = 100 * busy / (self.ready * workload.tasks_by_cpu)
        metrics["wait_time"] = self.backlog * workload.service_s * 1_000 / self.capacity
        if workload.slots is None:
            metrics["elastic_instances"] = self.ready
            metrics["app_utilization"] = self.utilization_percent
        return metrics


def simulate_policy(
    trace: Trace,
    policy: ScalingPolicy,
    settings: PoolScalingSettings,
    workload: Workload,
    forecasts: Sequence[float | None] = (),
) -> PolicyScore:
    """Run a policy over a trace, starting at the right size for its first value.

    Args:
        forecasts: The forecast that is available during each step of the trace, if any.
    """
    step_s = min(STEP_S, trace.step_s)
    steps = round(trace.duration_s / step_s)
    load = next(value for value in trace.values if not math.isnan(value))
    needed = math.ceil(load / workload.tasks_each / (settings.target_percent / 100))
    first_size = max(1, settings.instances_min, min(settings.instances_max, needed))
    pool = _Pool(workload, first_size)
    scorecard = Scorecard(steps=steps, step_s=step_s, first_size=first_size)

    for step in range(steps):
        start_s = step * step_s
        index = int(start_s / trace.step_s)
        has_data = not math.isnan(trace.values[index])
        if has_data:
            load = trace.values[index]
        pool.serve(load, start_s, step_s)
        scorecard.add_step(
            step,
            size=pool.size,
            utilization_percent=pool.utilization_percent,
            arrivals=load * step_s / workload.service_s,
            backlog=pool.backlog,
        )

        end_s = start_s + step_s  # A policy learns about a step only after it.
        metrics = pool.report(end_s)
        seen = ScalingInputs(
            now_s=end_s,
            wall_ms=_EPOCH_MS + round(end_s * 1_000),
            metrics=metrics if has_data else {},
            fleet=Fleet(pool.ready, slots_each=workload.slots_each, startup_s=workload.startup_s),
            forecast=forecasts[index] if forecasts else None,
        )
        wanted = policy.size(pool.size, seen)
        if wanted != pool.size:
            pool.resize(wanted, end_s)
            scorecard.add_change(wanted)
    return scorecard.score(workload.sla_s)


def missing_metrics(rule: ScalingRule, workload: Workload) -> list[str]:
    """Return the metrics that a rule uses and the simulation does not model."""
    modelled = _Pool(workload, size=1).report(now_s=0)
    return [name for name in parse(rule.when, "pool").metrics if name not in modelled]
