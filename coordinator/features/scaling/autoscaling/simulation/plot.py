"""Draw a simulation. Importing this module raises ConfigError if the plot extra is missing."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.extras import requires_extra
from coordinator.common.model.options import DAY_S
from coordinator.features.scaling.autoscaling.simulation.model import BAND_PERCENT, PolicyScore
from coordinator.features.scaling.autoscaling.simulation.trace import Trace

with requires_extra("plot", "--plot"):
    from matplotlib.figure import Figure


def draw(path: Path, title: str, trace: Trace, slots: int, outcomes: Mapping[str, PolicyScore]) -> None:
    """Write a chart of each policy's size, utilization and backlog. Raises InvalidRequest if the write fails."""
    units = (("days", DAY_S), ("hours", 3_600))
    unit, unit_s = next((each for each in units if trace.duration_s > 3 * each[1]), ("minutes", 60))
    figure = Figure(figsize=(13, 8), layout="constrained")
    sizes, utilization, backlog = figure.subplots(3, sharex=True, height_ratios=[3, 2, 1])
    times = [step * trace.step_s / unit_s for step in range(len(trace.values))]
    sizes.fill_between(times, [value / slots for value in trace.values], step="post", color="0.85", label="load")
    utilization.axhspan(*BAND_PERCENT, color="0.9")
    for position, (name, outcome) in enumerate(outcomes.items()):
        label = (
            f"{name}: {outcome.instance_hours:,.1f} instance-hours, {outcome.in_band_share:.1%} in band, "
            f"{outcome.overloaded_share:.2%} overloaded"
        )
        times_s, *columns = zip(*outcome.points, strict=True)
        times = [time_s / unit_s for time_s in times_s]
        for axes, column in zip((sizes, utilization, backlog), columns, strict=True):
            axes.step(times, column, where="post", linewidth=0.9, label=label, zorder=10 - position)
    sizes.set(ylabel="instances", ylim=(0, None), xlim=(0, trace.duration_s / unit_s))
    sizes.set_title(title, parse_math=False)
    utilization.set(ylabel="utilization (%)", ylim=(0, 105))
    backlog.set(ylabel="waiting tasks", xlabel=unit, ylim=(0, None))
    figure.legend(*sizes.get_legend_handles_labels(), loc="outside lower center", ncols=2, frameon=False)
    try:
        figure.savefig(path)
    except OSError as error:
        raise InvalidRequest(f"cannot write {path}: {error.strerror}") from None
