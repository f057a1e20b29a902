"""The loopback ports of detours."""

import asyncio
import gc
import socket

import pytest

from coordinator.common.config.addresses import split_address
from coordinator.common.rpc.relaying import loopback_port


@pytest.mark.parametrize("iterations", range(5))
async def test_a_port_that_closes_while_it_accepts_leaks_no_connection(iterations: int) -> None:
    """A leak is a ResourceWarning, which fails the test."""
    with socket.socket() as caller:
        async with loopback_port(lambda _, writer: writer.close()) as address:
            caller.connect(split_address(address))
            for _ in range(iterations):
                await asyncio.sleep(0)
        await asyncio.sleep(0.01)
    gc.collect()
