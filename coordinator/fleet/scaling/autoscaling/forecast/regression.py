"""The default model: ridge regression on recent, day-old and week-old samples.

The fit minimizes the absolute error by iteratively reweighted least squares, so an outage does not distort it.
"""

from __future__ import annotations

import numpy as np

from coordinator.fleet.scaling.autoscaling.forecast.series import WINDOW_STEPS, Floats, Indices, Predict, Series

SEASONS_DAYS = (1, 2, 7)
SEASON_MARGIN_STEPS = 5
"""How many extra samples the model sees on each side of the forecast interval on an earlier day.

Peaks do not recur to the minute.
"""
PENALTY = 3.0
"""The ridge penalty, as a number of average samples."""
REWEIGHTINGS = 5


def fit_regression(series: Series, origins: Indices) -> Predict:
    """Fit a ridge regression to the examples at the indices `origins`, and return its predictor."""
    lags = np.arange(1, WINDOW_STEPS + 1)
    for days in SEASONS_DAYS:
        season = days * series.day_steps
        covered = origins[origins >= season + SEASON_MARGIN_STEPS]
        # A season costs the examples that cannot look back so far. Use it only if enough are left.
        if len(covered) >= max(series.day_steps, len(origins) // 2):
            nearest = max(1, season - series.horizon_steps - SEASON_MARGIN_STEPS)
            lags = np.union1d(lags, np.arange(nearest, season + SEASON_MARGIN_STEPS + 1))
            origins = covered

    def features(series: Series, origins: Indices) -> Floats:
        # Differences from the current value keep the model valid when the level of the load shifts.
        return series.lagged(origins, lags) - series.values[origins, None]

    coefficients = _least_absolute_error(features(series, origins), series.changes(origins))
    return lambda series, origins: series.values[origins] + features(series, origins) @ coefficients


def _least_absolute_error(features: Floats, targets: Floats) -> Floats:
    """Return coefficients of shape (k,) for features of shape (n, k) and targets of shape (n,)."""
    residuals = targets
    # Examples are weighted by 1 / residual, so without a floor a perfect fit would get an infinite weight.
    residual_min = 0.1 * np.abs(targets).mean() or 1.0
    for _ in range(REWEIGHTINGS):
        weighted = features.T / np.maximum(np.abs(residuals), residual_min)
        gram = weighted @ features
        penalty = PENALTY * gram.diagonal().mean() / len(targets) or 1.0
        coefficients = np.linalg.solve(gram + penalty * np.eye(len(gram)), weighted @ targets).astype(np.float64)
        residuals = targets - features @ coefficients
    return coefficients
