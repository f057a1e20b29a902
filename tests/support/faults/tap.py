"""Sit between a proxy and its gateways, to see which requests arrive, and to lose their responses."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

_HEAD = re.compile(rb"(?:GET|POST) /\S* HTTP/1\.1\r\n.*?x-test-name: (\S+)", re.DOTALL | re.IGNORECASE)


@dataclass
class _Connection:
    is_muted: bool = False


class Tap:
    """Forwards TCP connections. It knows a request by its header X-Test-Name."""

    def __init__(self) -> None:
        self._gateways: dict[str, list[str]] = {}
        self._to_mute: set[str] = set()
        self._carriers: dict[str, _Connection] = {}

    def gateways_of(self, name: str) -> list[str]:
        """Return the gateway of each request with this name so far."""
        return self._gateways.get(name, [])

    def mute(self, name: str) -> None:
        """Let a request's first attempt arrive, but pass on nothing more from its gateway, as after a power cut."""
        if name in self._carriers:
            self._carriers[name].is_muted = True
        else:
            self._to_mute.add(name)

    @asynccontextmanager
    async def before(self, gateway: str, address: str) -> AsyncIterator[str]:
        """Yield an address that leads to a gateway's."""
        async with await asyncio.start_server(partial(self._forward, gateway, address), "127.0.0.1", 0) as server:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def _forward(
        self, gateway: str, address: str, from_proxy: asyncio.StreamReader, to_proxy: asyncio.StreamWriter
    ) -> None:
        connection = _Connection()
        host, _, port = address.rpartition(":")
        from_gateway, to_gateway = await asyncio.open_connection(host, int(port))

        async def pass_responses() -> None:
            with suppress(ConnectionError):
                while data := await from_gateway.read(1 << 16):
                    if not connection.is_muted:
                        to_proxy.write(data)
            to_proxy.close()

        responses = asyncio.create_task(pass_responses())
        try:
            with suppress(ConnectionError):
                while data := await from_proxy.read(1 << 16):
                    head = _HEAD.match(data)
                    if head:
                        self._note(head[1].decode(), gateway, connection)
                    to_gateway.write(data)
        finally:
            responses.cancel()
            to_gateway.close()
            to_proxy.close()

    def _note(self, name: str, gateway: str, connection: _Connection) -> None:
        self._gateways.setdefault(name, []).append(gateway)
        if name not in self._carriers:
            self._carriers[name] = connection
            connection.is_muted = name in self._to_mute
