"""The settings that SIGHUP applies."""

import asyncio
import logging
import signal
import sys

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from coordinator.common.config.settings import ClusterConfig, ConsulSettings, DiscoverySettings, LoggingSettings
from coordinator.common.discovery import make_discovery
from coordinator.common.runtime.reload import Reloader
from tests.support.waiting import WAIT_S


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGHUP")
async def test_sighup_applies_the_token_and_log_level(caplog: pytest.LogCaptureFixture) -> None:
    """A signal during startup is not lost, and later requests to Consul carry the new token."""
    caplog.set_level(logging.WARNING)
    has_new_token = asyncio.Event()

    async def handle(request: web.BaseRequest) -> web.Response:
        if request.headers.get("X-Consul-Token") == "new":
            has_new_token.set()
        return web.Response(status=403)

    async with RawTestServer(handle) as server:
        old, new = (
            ClusterConfig(
                discovery=DiscoverySettings(
                    backend="consul", consul=ConsulSettings(address=f"127.0.0.1:{server.port}", token=token)
                ),
                logging=settings,
            )
            for token, settings in (("old", LoggingSettings()), ("new", LoggingSettings(level="debug")))
        )
        reloader, discovery = Reloader(lambda: new), make_discovery(old)
        signal.raise_signal(signal.SIGHUP)

        async def apply(config: ClusterConfig) -> None:
            discovery.reload(config)

        await discovery.start()
        discovery.healthy("worker-agent")
        reloading = asyncio.create_task(reloader.run(apply))
        try:
            await asyncio.wait_for(has_new_token.wait(), WAIT_S)
        finally:
            reloading.cancel()
            await discovery.stop()
    assert logging.getLogger().level == logging.DEBUG
