"""A regularly sampled load history, and the interface of the models that learn from it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
Indices = NDArray[np.intp]

DAY_S = 86_400
WINDOW_STEPS = 60
"""How many recent samples a model sees."""


@dataclass(frozen=True)
class Series:
    """A load history without gaps. An *origin* is the index from which a forecast is made."""

    values: Floats
    """The load at each step, oldest first, with shape (samples,)."""
    step_s: float
    end_s: float
    """The Unix time of the last sample."""
    horizon_steps: int

    @property
    def day_steps(self) -> int:
        """The number of samples in a day."""
        return round(DAY_S / self.step_s)

    def lagged(self, origins: Indices, lags: Indices) -> Floats:
        """Return the values `lags` steps before each origin, with shape (origins, lags). Lags must not be negative."""
        indices: Indices = np.maximum(origins[:, None] - lags, 0)
        return self.values[indices]

    def changes(self, origins: Indices) -> Floats:
        """Return the change in load over the horizon after each origin. This is what the models learn."""
        return self.values[origins + self.horizon_steps] - self.values[origins]


Predict = Callable[[Series, Indices], Floats]
"""A trained model. It predicts the load `horizon_steps` after each given index, using no sample after that index."""

Fit = Callable[[Series, Indices], Predict]
"""A function that trains a model on the examples at the given indices of a series, which are in ascending order."""


def fill_gaps(values: Floats) -> Floats:
    """Replace each missing sample with the one before it. Interpolating would leak the future into a backtest."""
    known = np.isfinite(values)
    if known.all():
        return values
    # A gap gets the first known index, which the running maximum then raises to the latest known one.
    indices = np.where(known, np.arange(len(values)), known.argmax())
    return values[np.maximum.accumulate(indices)]
