"""Add up what a simulated pool cost, and how well it served its tasks."""

from __future__ import annotations

import math
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

BAND_PERCENT = (60, 80)
POINTS_MAX = 4_000


class Point(NamedTuple):
    """One point of the chart."""

    time_s: float
    instances: int
    utilization_percent: float
    backlog: float
    """The most tasks that waited since the previous point."""


@dataclass(frozen=True, slots=True)
class PolicyScore:
    """How one policy performed."""

    instance_hours: float
    in_band_share: float
    """Share of the time with utilization within BAND_PERCENT."""
    overloaded_share: float
    """Share of the time with a backlog."""
    sla_share: float
    """Share of the tasks that start within the SLA, in order of arrival."""
    backlog_max: float
    instances_max: int
    changes: int
    points: Sequence[Point]


class Scorecard:
    """Accumulates the cost, utilization and backlog of each time step of a simulation into a `PolicyScore`."""

    def __init__(self, *, steps: int, step_s: float, first_size: int) -> None:
        self._steps = steps
        self._step_s = step_s
        self._instance_steps = 0
        self._in_band_steps = 0
        self._overloaded_steps = 0
        self._size_max = first_size
        self._changes = 0
        self._points: list[Point] = []
        self._steps_per_point = math.ceil(steps / POINTS_MAX)
        self._backlog_peak = 0.0
        # The tasks until the start of each step. These are arrays, because a year has six million steps.
        self._arrived = array("d", [0])
        self._started = array("d", [0])

    def add_step(self, step: int, *, size: int, utilization_percent: float, arrivals: float, backlog: float) -> None:
        """Count a step in which `arrivals` tasks arrived, and after which `backlog` tasks wait."""
        self._arrived.append(self._arrived[-1] + arrivals)
        self._started.append(self._arrived[-1] - backlog)
        self._instance_steps += size
        band_min, band_max = BAND_PERCENT
        if band_min <= utilization_percent <= band_max:
            self._in_band_steps += 1
        if backlog > 0:
            self._overloaded_steps += 1
        self._backlog_peak = max(self._backlog_peak, backlog)
        if step % self._steps_per_point == 0 or step == self._steps - 1:
            self._points.append(Point(step * self._step_s, size, utilization_percent, backlog=self._backlog_peak))
            self._backlog_peak = 0.0

    def add_change(self, size: int) -> None:
        """Count a change to a new size."""
        self._size_max = max(self._size_max, size)
        self._changes += 1

    def score(self, sla_s: float) -> PolicyScore:
        """Return the result, after the last step."""
        return PolicyScore(
            instance_hours=self._instance_steps * self._step_s / 3_600,
            in_band_share=self._in_band_steps / self._steps,
            overloaded_share=self._overloaded_steps / self._steps,
            sla_share=_sla_share(self._arrived, self._started, sla_s / self._step_s),
            backlog_max=max(point.backlog for point in self._points),
            instances_max=self._size_max,
            changes=self._changes,
            points=self._points,
        )


def _sla_share(arrived: Sequence[float], started: Sequence[float], sla_steps: float) -> float:
    """Return the share of tasks that start in time, from cumulative counts. Those that never start are late."""
    whole_steps = int(sla_steps)
    fraction = sla_steps % 1
    last = len(arrived) - 1

    def overdue(step: int) -> float:
        """Return how many of the tasks that arrived until a step still wait one SLA later."""
        started_before = started[min(last, step + whole_steps)]
        started_after = started[min(last, step + whole_steps + 1)]
        return arrived[step] - started_before - fraction * (started_after - started_before)

    late = 0.0
    for step in range(last):
        has_backlog = arrived[step] > started[step] or arrived[step + 1] > started[step + 1]
        if not has_backlog:
            continue
        fewest, most = sorted((overdue(step), overdue(step + 1)))
        if most > 0:
            # Interpolate over the step. Tasks are late if they arrive in the part that is above zero.
            late_share = 1 if fewest >= 0 else most / (most - fewest)
            late += (arrived[step + 1] - arrived[step]) * late_share
    return 1 - late / arrived[last] if arrived[last] else 1.0
