"""Compute the forecasts that a leader would have had during a trace."""

from __future__ import annotations

import numpy as np

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.fleet.scaling.autoscaling.deciding.inputs import FORECAST_HORIZON_S
from coordinator.fleet.scaling.autoscaling.forecast import Forecaster
from coordinator.fleet.scaling.autoscaling.prediction import HISTORY_S, STEP_S
from coordinator.fleet.scaling.autoscaling.simulation.trace import Trace


def simulate_forecasts(trace: Trace, settings: PoolScalingSettings) -> list[float | None]:
    """Return a forecast for each step of the trace, made from earlier steps only. Shadow forecasts are None."""
    if settings.forecast == "off":
        return []
    # A leader learns from one mean per minute, so the steps of a finer trace are averaged in groups.
    group_size = max(1, round(STEP_S / trace.step_s))
    group_s = group_size * trace.step_s
    groups = len(trace.values) // group_size
    means = np.array(trace.values[: groups * group_size]).reshape(-1, group_size).mean(axis=1)

    forecaster = Forecaster(group_s, FORECAST_HORIZON_S, lstm=settings.forecast == "lstm")
    forecasts: list[float | None] = [None] * group_size  # A group's mean is known only after it.
    for last in range(groups):
        first = max(0, last - int(HISTORY_S / group_s))
        forecast = forecaster.predict(means[first : last + 1], trace.start_s + last * group_s)
        trusted = forecast.value if forecast and not forecast.shadow else None
        forecasts += [trusted] * group_size
    return forecasts[: len(trace.values)]
