"""Reload a daemon's settings on SIGHUP."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime import logs, signals
from coordinator.common.runtime.threads import in_thread

if TYPE_CHECKING:
    from coordinator.common.config.settings import ClusterConfig

_log = logging.getLogger(__name__)


class Reloader:
    """Handles SIGHUP from its creation on, so create it early. A signal during startup takes effect in `run`."""

    def __init__(self, load_config: Callable[[], ClusterConfig]) -> None:
        self._load_config = load_config
        self._requested = asyncio.Event()
        signals.add_handler(signals.SIGHUP, lambda _: self._requested.set())

    async def run(self, apply: Callable[[ClusterConfig], Awaitable[None]]) -> None:
        """Load and apply the configuration after each signal, until cancelled."""
        while True:
            await self._requested.wait()
            self._requested.clear()
            try:
                config = await in_thread(self._load_config)
                await apply(config)
            except (CoordinatorError, OSError) as error:
                _log.error("SIGHUP: reload failed, keeping the current settings: %s", error)
            else:
                logs.set_level(config.logging.level)
                _log.info("SIGHUP: reloaded certificates, tokens and log level (%s)", config.logging.level)
