"""Feed a pool's history to the forecaster. numpy is imported only once there is history to learn from."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cached_property
from typing import TYPE_CHECKING

from coordinator.api.v1.scaling_pb2 import DemandForecast
from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.model.extras import requires_extra
from coordinator.common.model.options import DAY_S
from coordinator.fleet.scaling.autoscaling.deciding.inputs import FORECAST_HORIZON_S

if TYPE_CHECKING:
    from coordinator.fleet.scaling.autoscaling.forecast import Forecaster

METRIC = "busy_slots"
"""The pool metric that is forecast. In `demand`, a single large backlog would dwarf the daily pattern."""
STEP_S = 60
HISTORY_S = 14 * DAY_S
SAMPLES_MIN = 240


class Predictor:
    """Forecasts one pool's busy slots from the history of that metric."""

    def __init__(self, settings: PoolScalingSettings) -> None:
        self._uses_lstm = settings.forecast == "lstm"

    @cached_property
    def _forecaster(self) -> Forecaster:
        # A master may have joined a cluster whose applied policy asks for forecasts.
        with requires_extra("server", "a forecast"):
            from coordinator.fleet.scaling.autoscaling.forecast import Forecaster

        return Forecaster(STEP_S, FORECAST_HORIZON_S, self._uses_lstm)

    def predict(self, history: Sequence[tuple[int, float]], now_ms: int) -> DemandForecast:
        """Forecast from (start of a minute in Unix ms, mean) pairs, ignoring the unfinished minute.

        Blocks while training. Raises ConfigError if an extra is missing.
        """
        forecast = None
        if len(history) >= SAMPLES_MIN:
            by_step = {at_ms // 1_000 // STEP_S: value for at_ms, value in history}
            end = now_ms // 1_000 // STEP_S
            series = [by_step.get(step, math.nan) for step in range(min(by_step), end)]
            forecast = self._forecaster.predict(series, (end - 1) * STEP_S)
        if forecast is None:
            return DemandForecast(absent_reason="needs six hours of history and current metrics")
        return DemandForecast(
            slots=forecast.value, model=forecast.model, shadow=forecast.shadow, errors=forecast.errors
        )


def trusted_slots(forecast: DemandForecast | None) -> float | None:
    """Return the forecast value if the autoscaler may act on it."""
    return forecast.slots if forecast and forecast.HasField("slots") and not forecast.shadow else None
