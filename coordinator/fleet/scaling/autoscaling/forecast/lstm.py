"""The optional model: an LSTM over the last 60 samples, the previous day's load, the time of day and the weekday."""

from __future__ import annotations

import numpy as np

from coordinator.common.model.extras import requires_extra
from coordinator.fleet.scaling.autoscaling.forecast.series import (
    DAY_S,
    WINDOW_STEPS,
    Floats,
    Indices,
    Predict,
    Series,
)

with requires_extra("lstm", "the LSTM forecast"):
    import torch

HIDDEN_UNITS = 24
BATCHES = 300
BATCH_SIZE = 64
LEARNING_RATE = 0.01


def fit_lstm(series: Series, origins: Indices) -> Predict:
    """Train an LSTM on the examples at the indices `origins`, and return its predictor. Takes seconds on one core."""
    torch.set_num_threads(1)  # Leave the other cores to the master.
    torch.manual_seed(0)
    scale = float(np.abs(series.changes(origins)).mean()) or 1.0
    channels = _inputs(series, origins[:1], scale).shape[-1]
    lstm = torch.nn.LSTM(channels, HIDDEN_UNITS, batch_first=True)
    head = torch.nn.Linear(HIDDEN_UNITS, 1)

    def scaled_changes(series: Series, origins: Indices) -> torch.Tensor:
        outputs, _ = lstm(torch.from_numpy(_inputs(series, origins, scale)).float())
        return head(outputs[:, -1]).squeeze(-1)

    optimizer = torch.optim.Adam([*lstm.parameters(), *head.parameters()], lr=LEARNING_RATE)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, BATCHES)
    for batch in np.random.default_rng(0).choice(origins, (BATCHES, BATCH_SIZE)):
        optimizer.zero_grad()
        actual = torch.from_numpy(series.changes(batch) / scale)
        loss = (scaled_changes(series, batch) - actual).abs().mean()
        loss.backward()
        optimizer.step()
        schedule.step()

    def predict(series: Series, origins: Indices) -> Floats:
        with torch.no_grad():
            changes: Floats = scaled_changes(series, origins).double().numpy()
        return series.values[origins] + changes * scale

    return predict


def _inputs(series: Series, origins: Indices, scale: float) -> Floats:
    """Return the network's input, with shape (origins, WINDOW_STEPS, channels)."""
    lags = np.arange(WINDOW_STEPS)[::-1]
    recent = series.lagged(origins, lags) - series.values[origins, None]
    day_lags = lags + series.day_steps
    change_yesterday = series.lagged(origins, day_lags - series.horizon_steps) - series.lagged(origins, day_lags)
    age_steps = len(series.values) - 1 - origins[:, None] + lags
    time_s = series.end_s - age_steps * series.step_s
    # As points on a circle, 23:59 and 00:00 are neighbours.
    calendar = [wave(2 * np.pi * time_s / period_s) for period_s in (DAY_S, 7 * DAY_S) for wave in (np.sin, np.cos)]
    return np.stack([recent / scale, change_yesterday / scale, *calendar], axis=-1)
