"""Load forecasts for predictive scaling."""

from coordinator.fleet.scaling.autoscaling.forecast.forecaster import Forecast, Forecaster

__all__ = ["Forecast", "Forecaster"]
