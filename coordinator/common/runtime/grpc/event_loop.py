"""An event loop on which gRPC keeps working while the loop is busy.

gRPC's polling thread writes one byte to a socket for each completed operation. Its callback on the loop handles all
completed operations, but reads only one byte. While the loop has other work, the bytes therefore pile up. At about 280
on Linux the thread blocks, and it resumes only when some 200 have been read. Every call and stream of the process
stands still for that many iterations, which on a busy daemon is several seconds.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from functools import partial
from typing import Any

import uvloop

PEEK_BYTES = 1 << 10


class GrpcEventLoop(uvloop.Loop):
    """Calls gRPC's callback once for each byte that waits, instead of once in each iteration."""

    def add_reader(self, fd: Any, callback: Callable[..., Any], *args: Any) -> None:  # type: ignore[override]
        """Watch a file, like `asyncio.AbstractEventLoop.add_reader`."""
        if isinstance(fd, socket.socket) and _is_grpc_callback(callback):
            super().add_reader(fd, call_for_each_byte, fd, callback)
        else:
            super().add_reader(fd, callback, *args)


def call_for_each_byte(source: socket.socket, read_byte: Callable[[], None]) -> None:
    """Call `read_byte` as many times as bytes wait in a non-blocking socket."""
    try:
        for _ in source.recv(PEEK_BYTES, socket.MSG_PEEK):
            read_byte()
    except BlockingIOError:
        return  # All loops of a process share the socket, and another was faster.


def _is_grpc_callback(callback: Callable[..., Any]) -> bool:
    if not isinstance(callback, partial):
        return False
    # The class is private, so it is not imported. If a release renames it, its callback runs as on any other loop.
    owner = getattr(callback.func, "__self__", None)
    return type(owner).__name__ == "PollerCompletionQueue"
