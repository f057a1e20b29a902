"""Compute the forecasts that a leader would have had during a trace."""

from __future__ import annotations

import numpy as np

from coordinator.features.scaling.autoscaling.autoscaler import FORECAST_HORIZON_S
from coordinator.features.scaling.autoscaling.forecast import Forecaster
from coordinator.features.scaling.autoscaling.prediction import HISTORY_S, STEP_S
from coordinator.features.scaling.autoscaling.settings import PoolScalingSettings
from coordinator.features.scaling.autoscaling.simulation.trace import Trace


def simulate_forecasts(trace: Trace, settings: PoolScalingSettings) -> list[float | None]:
    """Return a forecast for each step of the trace, made from earlier steps only. Shadow forecasts are None."""
    if settings.forecast == "off":
        return []
    group = max(1, round(STEP_S / trace.step_s))
    step_s = group * trace.step_s
    values = np.array(trace.values[: len(trace.values) // group * group]).reshape(-1, group).mean(axis=1)
    forecaster = Forecaster(step_s, FORECAST_HORIZON_S, lstm=settings.forecast == "lstm")
    forecasts: list[float | None] = [None] * group
    for last in range(len(values)):
        history = values[max(0, last - int(HISTORY_S / step_s)) : last + 1]
        forecast = forecaster.predict(history, trace.start_s + last * step_s)
        forecasts += [forecast.value if forecast and not forecast.shadow else None] * group
    return forecasts[: len(trace.values)]
