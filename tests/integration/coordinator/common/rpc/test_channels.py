"""How a channel with our options connects."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress

from grpc import aio

from coordinator.common.rpc.channels import channel_options, is_connected, server_options
from coordinator.common.rpc.relaying import loopback_port
from coordinator.common.runtime.background import BackgroundTasks

DELAY_S = 1.3
"""Longer than the longest pause between two attempts, which gRPC also takes for their timeout unless it is told one."""


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError):
        while data := await reader.read(65_536):
            writer.write(data)


async def test_the_first_attempt_reaches_a_peer_that_is_slow_to_answer() -> None:
    server = aio.server(options=server_options())
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    attempts = BackgroundTasks()

    async def relay_late(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await asyncio.sleep(DELAY_S)
            server_reader, server_writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(copy(reader, server_writer), copy(server_reader, writer))

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        attempts.spawn(relay_late(reader, writer))

    try:
        async with loopback_port(accept) as address, aio.insecure_channel(address, channel_options()) as channel:
            assert await is_connected(channel)
            assert len(attempts) == 1
    finally:
        await attempts.close()
        await server.stop(None)
