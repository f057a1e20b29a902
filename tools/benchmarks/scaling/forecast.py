"""Forecast error 15 minutes ahead on the second half of a trace, beside the naive forecasts and statsforecast.

Every system forecasts from the same origins and sees only earlier samples. statsforecast refits at each origin, which
limits how many origins are affordable. That takes minutes and does not depend on our code, so its forecasts are cached.
"""

from __future__ import annotations

import hashlib
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module

import numpy as np

from coordinator.fleet.scaling.autoscaling.forecast.forecaster import NAIVE, Forecaster, relative_error
from coordinator.fleet.scaling.autoscaling.forecast.series import Floats, Series, fill_gaps
from tools.benchmarks.result import OURS, Result
from tools.dev.environment import InstallError, cache_directory
from tools.dev.models import add_packages

STATSFORECAST = "statsforecast==2.1.1"
HORIZON_S = 900
ORIGIN_STRIDE = 37
"""A prime number of steps, so that the origins do not line up with hourly peaks."""


def measure(values: Sequence[float] | Floats, step_s: float, trace_name: str) -> Iterator[Result]:
    """Yield each system's weighted absolute percentage error, as a share."""
    series = Series(fill_gaps(np.asarray(values, dtype=np.float64)), step_s, 0, math.ceil(HORIZON_S / step_s))
    origins = np.arange(len(values) // 2, len(values) - series.horizon_steps, ORIGIN_STRIDE)
    forecaster = Forecaster(step_s, HORIZON_S)

    def ours(history: Floats) -> float:
        forecast = forecaster.predict(history, len(history) * step_s)
        return forecast.value if forecast else float(history[-1])

    predictions = {
        system: np.array([predict(series.values[: origin + 1]) for origin in origins])
        for system, predict in {OURS: ours, **_statsforecast(series)}.items()
    } | {name: predict(series, origins) for name, predict in NAIVE.items()}
    for system, predicted in predictions.items():
        error = relative_error(predicted, series.values[origins + series.horizon_steps])
        yield Result(
            "scaling", system, "forecast_error", error, "share", {"trace": trace_name, "origins": len(origins)}
        )


def _statsforecast(series: Series) -> dict[str, Callable[[Floats], float]]:
    """Return MSTL, statsforecast's model for long seasons, if it has three days to learn from."""
    if len(series.values) < 6 * series.day_steps:
        return {}
    try:
        add_packages(STATSFORECAST)
    except InstallError as error:
        print(f"skipping statsforecast: {error}", file=sys.stderr)
        return {}
    # By default STL fits a regression at every sample, which takes seconds per origin. R interpolates like this.
    jump = max(1, series.day_steps // 10)
    model = import_module("statsforecast.models").MSTL(
        series.day_steps, stl_kwargs={"trend_jump": jump, "low_pass_jump": jump}
    )
    cache = cache_directory() / "forecasts"
    cache.mkdir(exist_ok=True)
    setup = repr((STATSFORECAST, "MSTL", series.day_steps, jump, series.horizon_steps))

    def predict(history: Floats) -> float:
        path = cache / hashlib.sha256(setup.encode() + history.tobytes()).hexdigest()
        if not path.exists():
            forecast = float(model.forecast(history, series.horizon_steps)["mean"][-1])
            path.write_text(repr(forecast))
        return float(path.read_text())

    return {"statsforecast": predict}
