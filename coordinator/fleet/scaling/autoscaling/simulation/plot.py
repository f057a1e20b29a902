"""Draw a simulation. Importing this module raises ConfigError if the plot extra is missing."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.extras import requires_extra
from coordinator.common.model.options import DAY_S
from coordinator.fleet.scaling.autoscaling.simulation.score import BAND_PERCENT, PolicyScore
from coordinator.fleet.scaling.autoscaling.simulation.trace import Trace

with requires_extra("plot", "--plot"):
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_UNITS_S = {"days": DAY_S, "hours": 3_600, "minutes": 60}


def draw(path: Path, title: str, trace: Trace, tasks_each: float, outcomes: Mapping[str, PolicyScore]) -> None:
    """Write a chart of each policy's size, utilization and backlog. Raises InvalidRequest if the write fails."""
    unit = _time_unit(trace.duration_s)
    unit_s = _UNITS_S[unit]
    figure = Figure(figsize=(13, 8), layout="constrained")
    sizes, utilization, backlog = figure.subplots(3, sharex=True, height_ratios=[3, 2, 1])
    times = [step * trace.step_s / unit_s for step in range(len(trace.values))]
    full_instances = [value / tasks_each for value in trace.values]
    sizes.fill_between(times, full_instances, step="post", color="0.85", label="load")
    utilization.axhspan(*BAND_PERCENT, color="0.9")
    for position, (name, outcome) in enumerate(outcomes.items()):
        label = (
            f"{name}: {outcome.instance_hours:,.1f} instance-hours, {outcome.in_band_share:.1%} in band, "
            f"{outcome.overloaded_share:.2%} overloaded"
        )
        times = [point.time_s / unit_s for point in outcome.points]
        curves: dict[Axes, list[float]] = {
            sizes: [point.instances for point in outcome.points],
            utilization: [point.utilization_percent for point in outcome.points],
            backlog: [point.backlog for point in outcome.points],
        }
        for axes, values in curves.items():
            axes.step(times, values, where="post", linewidth=0.9, label=label, zorder=10 - position)
    sizes.set(ylabel="instances", ylim=(0, None), xlim=(0, trace.duration_s / unit_s))
    sizes.set_title(title, parse_math=False)
    utilization.set(ylabel="utilization (%)", ylim=(0, 105))
    backlog.set(ylabel="waiting tasks", xlabel=unit, ylim=(0, None))
    figure.legend(*sizes.get_legend_handles_labels(), loc="outside lower center", ncols=2, frameon=False)
    try:
        figure.savefig(path)
    except OSError as error:
        raise InvalidRequest(f"cannot write {path}: {error.strerror}") from None


def _time_unit(duration_s: float) -> str:
    for unit, unit_s in _UNITS_S.items():
        if duration_s > 3 * unit_s:
            return unit
    return "minutes"
