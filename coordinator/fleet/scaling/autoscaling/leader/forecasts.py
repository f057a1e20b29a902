"""Renew each pool's forecast once a minute. Training takes seconds, so decisions never wait for it."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from coordinator.api.v1.scaling_pb2 import DemandForecast
from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.metrics.registry import Subject
from coordinator.core.serving import Master
from coordinator.fleet.monitoring.monitor import Monitor
from coordinator.fleet.scaling.autoscaling import prediction

_log = logging.getLogger(__name__)


class PoolForecasts:
    """The forecasts of all pools."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._monitor = master.shared(Monitor)
        self.latest: dict[str, DemandForecast] = {}
        self._predictors: dict[str, prediction.Predictor] = {}
        self._has_new_predictor = asyncio.Event()

    def clear(self) -> None:
        """Discard the forecasts and models of this master's previous term as leader."""
        self.latest.clear()
        self._predictors.clear()

    def add(self, settings: PoolScalingSettings) -> None:
        """Start forecasting a pool, if its settings ask for that. Idempotent."""
        if settings.forecast != "off" and settings.name not in self._predictors:
            self._predictors[settings.name] = prediction.Predictor(settings)
            self._has_new_predictor.set()

    def drop(self, pool: str) -> None:
        """Stop forecasting a pool."""
        self._predictors.pop(pool, None)
        self.latest.pop(pool, None)
        self._monitor.publish(Subject("pool", pool), demand_forecast=None)

    async def run(self) -> None:
        """Forecast until cancelled."""
        while True:
            self._has_new_predictor.clear()
            for pool, predictor in list(self._predictors.items()):
                await self._renew(pool, predictor)
            with suppress(TimeoutError):
                async with asyncio.timeout(prediction.STEP_S):
                    await self._has_new_predictor.wait()

    async def _renew(self, pool: str, predictor: prediction.Predictor) -> None:
        subject = Subject("pool", pool)
        now_ms = self._master.clock.wall_ms()
        start_ms = now_ms - prediction.HISTORY_S * 1_000
        try:
            history = await self._monitor.history(
                prediction.METRIC, subject, start_ms, now_ms, step_s=prediction.STEP_S
            )
            forecast = await asyncio.to_thread(predictor.predict, history, now_ms)
        except Exception as error:  # A forecast is optional, so a numerical failure must not stop the master.
            _log.warning("pool %s: cannot forecast: %s", pool, error)
            forecast = DemandForecast(absent_reason=str(error))
        if self._predictors.get(pool) is not predictor:
            return  # The pool's settings have changed meanwhile.
        self.latest[pool] = forecast
        self._monitor.publish(subject, demand_forecast=forecast.slots if forecast.HasField("slots") else None)
