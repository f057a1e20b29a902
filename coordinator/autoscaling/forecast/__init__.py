"""Load forecasts for predictive scaling."""

from coordinator.autoscaling.forecast.forecaster import Forecast, Forecaster

__all__ = ["Forecast", "Forecaster"]
