"""The end of a stream whose caller is no longer accepted."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from typing import Any
from unittest import mock

import grpc
import pytest
from grpc import aio

from coordinator.common.runtime.grpc.errors import ErrorInterceptor
from coordinator.common.tls import interceptor
from tests.support.waiting import WAIT_S


@pytest.mark.parametrize("write", [0, 3])
async def test_a_stream_that_ends_during_a_write_gets_a_status(write: int) -> None:
    """Without one the caller would not reconnect, and a replica would go silent after a CA rotation."""

    async def flood(request: bytes, context: object) -> AsyncIterator[bytes]:
        for number in itertools.count():
            if number == write:
                credentials.find_problem.return_value = "revoked"
                asyncio.get_running_loop().call_soon(guard.end_refused_streams)
            yield b"x"

    credentials: Any = mock.Mock(**{"find_problem.return_value": "", "policy.is_outsider.return_value": False})
    guard = interceptor.AuthorizationInterceptor(credentials, mock.AsyncMock())
    server = aio.server(interceptors=[ErrorInterceptor(), guard])
    handlers: Any = {"Flood": grpc.unary_stream_rpc_method_handler(flood, bytes)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Test", handlers)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        with mock.patch.multiple(interceptor, peer_of=mock.DEFAULT, check=mock.DEFAULT, check_served=mock.DEFAULT):
            async with aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
                method: Any = channel.unary_stream("/Test/Flood")
                call = method(b"")
                with pytest.raises(aio.AioRpcError, match="no longer accepted"):
                    await asyncio.wait_for(_drain(call), WAIT_S)
    finally:
        await server.stop(None)


async def _drain(call: Any) -> None:
    while isinstance(await call.read(), bytes):
        pass
