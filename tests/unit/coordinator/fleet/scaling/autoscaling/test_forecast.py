"""Forecasts earn trust in a backtest, and cope with short, flat and incomplete histories."""

from __future__ import annotations

import sys

import numpy as np
import pytest

from coordinator.common.model.errors import ConfigError
from coordinator.fleet.scaling.autoscaling.forecast import Forecast, Forecaster
from coordinator.fleet.scaling.autoscaling.forecast.series import Floats

DAY = 1440
PEAK_START = 540


def office_load(minutes: int) -> Floats:
    """Return a load that triples at 09:00 for eight hours, on a level that differs from day to day."""
    time = np.arange(minutes)
    noise = np.random.default_rng(1).normal(0, 0.05, minutes)
    return np.asarray(10 + 2 * np.sin(time / 600) + 20 * ((time - PEAK_START) % DAY < 480) + noise)


def predict(history: Floats, lstm: bool = False) -> Forecast:
    forecast = Forecaster(lstm=lstm).predict(history, 60 * len(history))
    assert forecast is not None
    return forecast


@pytest.mark.parametrize("with_gaps", [False, True])
def test_a_daily_peak_is_predicted_before_it_starts(with_gaps: bool) -> None:
    history = office_load(5 * DAY + PEAK_START - 10)
    if with_gaps:
        history[:50] = history[3000:3200] = history[-1] = np.nan
    forecast = predict(history)
    assert not forecast.shadow
    assert forecast.value == pytest.approx(history[-2] + 20, rel=0.1)


@pytest.mark.parametrize("seed", range(3))
def test_an_unpredictable_load_stays_in_shadow_mode(seed: int) -> None:
    assert predict(1000 + np.random.default_rng(seed).normal(size=3 * DAY).cumsum()).shadow


@pytest.mark.parametrize("level", [0.0, 7.0])
def test_a_flat_load_is_predicted_to_stay(level: float) -> None:
    assert predict(np.full(DAY, level)).value == level


@pytest.mark.parametrize("history", [[], [1.0], [1.0] * 100, [np.nan] * DAY, [1.0] * DAY + [np.nan] * 2])
def test_a_short_or_outdated_history_gives_no_forecast(history: list[float]) -> None:
    assert Forecaster().predict(history, 0) is None


def test_a_model_that_stops_winning_returns_to_shadow_mode() -> None:
    forecaster, history = Forecaster(), office_load(5 * DAY)
    before = forecaster.predict(history, 0)
    after = forecaster.predict(np.append(history, np.full(3 * DAY, 10.0)), 3 * DAY * 60)
    assert [forecast and forecast.shadow for forecast in (before, after)] == [False, True]


def test_the_lstm_names_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    monkeypatch.delitem(sys.modules, "coordinator.fleet.scaling.autoscaling.forecast.lstm", raising=False)
    with pytest.raises(ConfigError, match=r"fleet-coordinator\[lstm\]"):
        Forecaster(lstm=True)


@pytest.mark.full
def test_the_lstm_learns_and_the_backtest_picks_the_better_model() -> None:
    pytest.importorskip("torch", reason="needs the lstm extra")
    forecast = predict(office_load(5 * DAY), lstm=True)
    assert forecast.errors["lstm"] < forecast.errors["last_value"]
    assert forecast.errors[forecast.model] == min(forecast.errors.values())
