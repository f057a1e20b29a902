"""Listening sockets and a throttled accept loop.

An asyncio server accepts without limit, and neither counts nor identifies the clients that are in a TLS handshake.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import socket
from collections.abc import Awaitable, Callable
from typing import Any

from coordinator.common.config.addresses import join_address

ACCEPT_INTERVAL_S = 0.01
ACCEPT_RETRY_S = 1.0
LATE_S = 0.05
"""A loop that ends a sleep this late is short of CPU time."""

_log = logging.getLogger(__name__)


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


async def accept_forever(
    listener: socket.socket,
    on_accept: Callable[[socket.socket, str], None],
    accepts_per_s: int,
    *,
    is_lossless: bool = False,
    has_exemptions: Callable[[], bool] = lambda: False,
) -> None:
    """Pass each new socket and its remote address to `on_accept`, until cancelled or the listener is shut down.

    The rate bounds the CPU time that a flood can take. It also gives each connection time to authenticate before newer
    ones displace it. Other clients wait in the kernel's backlog. The rate falls while the loop is late, because a
    fixed one would take all the time of a process that gets only a part of a core.

    While the port `has_exemptions`, which `on_accept` must use up, a connection does not count against the rate. Honest
    callers would otherwise wait in the backlog for as long as those with open connections keep the loop late.

    With `is_lossless`, cancellation drops no connection, except on Windows, whose event loop cannot report readiness.
    """
    loop, batch_size_max = asyncio.get_running_loop(), round(accepts_per_s * ACCEPT_INTERVAL_S)
    batch_size = batch_size_max
    accept: Callable[[socket.socket], Awaitable[tuple[socket.socket, Any]]]
    accept = _accept if is_lossless and os.name != "nt" else loop.sock_accept
    while True:
        accepted = limited = 0
        try:
            connection, remote = await accept(listener)
            while True:
                accepted += 1
                if not has_exemptions():
                    limited += 1
                on_accept(connection, join_address(remote[0], remote[1]))
                if limited == batch_size or accepted == batch_size_max:
                    break
                connection, remote = listener.accept()
        except BlockingIOError, ConnectionError:
            pass
        except OSError as error:
            if error.errno == errno.EINVAL:
                return
            _log.warning("cannot accept connections: %s", error.strerror or error)  # Probably out of descriptors.
            await asyncio.sleep(ACCEPT_RETRY_S)
        late_at_s = loop.time() + ACCEPT_INTERVAL_S + LATE_S
        await asyncio.sleep(limited / accepts_per_s if batch_size == batch_size_max else ACCEPT_INTERVAL_S)
        batch_size = max(1, batch_size // 4) if loop.time() > late_at_s else min(batch_size + 1, batch_size_max)


async def _accept(listener: socket.socket) -> tuple[socket.socket, Any]:
    """Accept a connection. Unlike `sock_accept`, this drops none that arrives just before a cancellation."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    with contextlib.suppress(BlockingIOError):
        return listener.accept()
    loop.add_reader(listener, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(listener)
    return listener.accept()


def disconnect(connection: socket.socket) -> None:
    """End a connection that the event loop is still setting up. The loop notices, and closes the socket."""
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
