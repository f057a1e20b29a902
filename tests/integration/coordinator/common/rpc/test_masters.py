"""A client's connections to the masters."""

import asyncio
from contextlib import suppress

import pytest
from grpc import aio

from coordinator.common.model.errors import Unreachable
from coordinator.common.rpc import channel_pool, masters
from coordinator.common.rpc.channels import server_options
from tests.support.dials import refusing_server
from tests.support.waiting import WAIT_S


async def test_a_dead_master_is_not_redialled_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel_pool, "FAILED_IDLE_S", 0.05)
    async with refusing_server() as (address, wait_until_dials_stop):
        connections = masters.Masters([address], timeout_s=5)
        try:
            with pytest.raises(Unreachable):
                await connections.connect(address, 5)
            await wait_until_dials_stop()
        finally:
            await connections.close()


async def test_a_master_is_found_at_its_new_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each channel here resolves the name only once, and the failing one is in constant use."""
    monkeypatch.setattr(channel_pool, "FAILED_IDLE_S", 0.5)
    records = {}
    monkeypatch.setattr(
        channel_pool, "open_channel", lambda name, options, _: aio.insecure_channel(records[name], options)
    )
    server = aio.server(options=server_options())
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    connections = masters.Masters(["m1:7101"], timeout_s=5)
    async with refusing_server() as (old_address, wait_until_dials_stop):
        try:
            records["m1:7101"] = old_address
            with pytest.raises(Unreachable):
                await connections.connect("m1:7101", 5)
            records["m1:7101"] = f"127.0.0.1:{port}"
            async with asyncio.timeout(WAIT_S):
                while not connections.is_connected:
                    with suppress(Unreachable):
                        await connections.connect("m1:7101", 5)
                    await asyncio.sleep(0.01)
            await wait_until_dials_stop()
        finally:
            await connections.close()
            await server.stop(None)
