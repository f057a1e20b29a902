"""Choose a model by rolling backtest, and forecast with it.

Invariant: a model is scored only on samples that came after everything it was trained on. It stays in shadow mode
until it beats both naive forecasts on those samples. See Hyndman and Athanasopoulos, "Forecasting: Principles and
Practice", section 5.10.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from coordinator.fleet.scaling.autoscaling.forecast.regression import fit_regression
from coordinator.fleet.scaling.autoscaling.forecast.series import (
    WINDOW_STEPS,
    Fit,
    Floats,
    Indices,
    Predict,
    Series,
    fill_gaps,
)

ORIGINS_MIN = 240
"""The minimum number of examples to train a model. With fewer, a backtest cannot tell skill from luck."""
FOLDS = 3
REFIT_INTERVAL_S = 4 * 3600
IMPROVEMENT_MIN = 0.05
"""The share by which a model's error must be below that of the naive forecasts."""


def last_value(series: Series, origins: Indices) -> Floats:
    """Predict that the load stays as it is."""
    return series.values[origins]


def yesterday(series: Series, origins: Indices) -> Floats:
    """Predict the load of the same time yesterday."""
    return series.lagged(origins, np.array([series.day_steps - series.horizon_steps]))[:, 0]


NAIVE: Mapping[str, Predict] = {"last_value": last_value, "yesterday": yesterday}


@dataclass(frozen=True)
class Forecast:
    """The expected load one horizon ahead."""

    value: float
    """The predicted load, in the unit of the history. Never negative."""
    model: str
    shadow: bool
    """Whether the model has yet to beat the naive forecasts. If so, the value is reported but not acted on."""
    errors: Mapping[str, float]
    """The backtest's `relative_error` for each model and each naive forecast."""


def relative_error(predicted: Floats, actual: Floats) -> float:
    """Return the weighted absolute percentage error as a share: 0.05 is 5 %."""
    errors = np.abs(np.maximum(predicted, 0) - actual)
    total_load = np.abs(actual).sum() or 1.0
    return float(errors.sum() / total_load)


def backtest(models: Mapping[str, Fit], series: Series, origins: Indices) -> dict[str, float]:
    """Return the error of each model and naive forecast on the last third of the origins."""
    tested = origins[len(origins) * 2 // 3 :]
    predictions = {name: predict(series, tested) for name, predict in NAIVE.items()}
    for name, fit in models.items():
        by_fold = []
        for fold in np.array_split(tested, FOLDS):
            # Train only on the examples whose outcome was known when the fold began.
            training = origins[origins + series.horizon_steps <= fold[0]]
            predict = fit(series, training)
            by_fold.append(predict(series, fold))
        predictions[name] = np.concatenate(by_fold)
    actual = series.values[tested + series.horizon_steps]
    return {name: relative_error(predicted, actual) for name, predicted in predictions.items()}


class Forecaster:
    """Forecasts one series. Everything it learns comes from the history, so a new leader needs only that."""

    def __init__(self, step_s: float = 60, horizon_s: float = 900, lstm: bool = False) -> None:
        """Round the horizon up to whole steps. Raises ConfigError if `lstm` is set and PyTorch is missing."""
        self._step_s = step_s
        self._horizon_steps = math.ceil(horizon_s / step_s)
        self._models: dict[str, Fit] = {"regression": fit_regression}
        if lstm:
            from coordinator.fleet.scaling.autoscaling.forecast.lstm import fit_lstm

            self._models["lstm"] = fit_lstm
        self._fitted_s = -math.inf
        self._errors: Mapping[str, float] = {}
        self._best = ""
        self._predict: Predict = last_value

    def predict(self, history: Sequence[float] | Floats, now_s: float) -> Forecast | None:
        """Forecast the load. Blocks while retraining, which happens every four hours.

        Args:
            history: One sample per step, oldest first, with NaN for a missing sample.
            now_s: The Unix time of the last sample.

        Returns:
            None if the last two samples are missing or the history is too short (about five hours of minutes).
        """
        values = np.asarray(history, dtype=np.float64)
        known = np.isfinite(values)
        if not known[-2:].any():
            return None
        first_known = known.argmax()
        values = values[first_known:]
        known = known[first_known:]
        series = Series(fill_gaps(values), step_s=self._step_s, end_s=now_s, horizon_steps=self._horizon_steps)

        if abs(now_s - self._fitted_s) >= REFIT_INTERVAL_S:
            # An example needs real samples at its origin and one horizon later, and a full window before it.
            has_both_ends = known[: -self._horizon_steps] & known[self._horizon_steps :]
            origins = np.flatnonzero(has_both_ends)[WINDOW_STEPS:]
            if len(origins) < ORIGINS_MIN + 2 * self._horizon_steps:
                return None
            self._fit_best_model(series, origins)

        latest_origin = np.array([len(values) - 1])
        value = float(self._predict(series, latest_origin)[0])
        naive_error = min(self._errors[name] for name in NAIVE)
        beats_naive = self._errors[self._best] < (1 - IMPROVEMENT_MIN) * naive_error
        return Forecast(max(0.0, value), self._best, shadow=not beats_naive, errors=self._errors)

    def _fit_best_model(self, series: Series, origins: Indices) -> None:
        self._errors = backtest(self._models, series, origins)
        self._best = min(self._models, key=lambda name: self._errors[name])
        fit = self._models[self._best]
        self._predict = fit(series, origins)
        self._fitted_s = series.end_s
