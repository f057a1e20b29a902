"""Listening sockets for a custom accept loop.

An asyncio TLS server neither counts nor identifies the clients that fail the handshake. The peer port needs both.
"""

from __future__ import annotations

import asyncio
import os
import socket


async def listen(host: str, port: int) -> list[socket.socket]:
    """Return a bound socket, not yet listening, for each address of `host`. Raises OSError if any bind fails."""
    loop = asyncio.get_running_loop()
    addresses = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    sockets: list[socket.socket] = []
    try:
        for family, kind, protocol, _, address in dict.fromkeys(addresses):
            listener = socket.socket(family, kind, protocol)
            sockets.append(listener)
            listener.setblocking(False)
            if os.name == "posix":  # Elsewhere it would let two listeners share the port.
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            listener.bind(address)
    except BaseException:
        for listener in sockets:
            listener.close()
        raise
    return sockets
