"""A loopback port on which `clusterctl dev` hears from the processes that it has started."""

from __future__ import annotations

import secrets
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress


class TokenListener:
    """Calls `read`, in a new thread, with the lines of each connection whose first line is the token."""

    def __init__(self, read: Callable[[Iterator[bytes]], None]) -> None:
        self._read = read
        self._socket = socket.create_server(("127.0.0.1", 0))
        self._token = secrets.token_hex(16)
        self.endpoint = f"{self._socket.getsockname()[1]}:{self._token}"
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        """Stop listening."""
        self._socket.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                connection, _ = self._socket.accept()
                threading.Thread(target=self._serve, args=[connection], daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with suppress(OSError, ValueError), connection, connection.makefile("rb") as lines:
            if secrets.compare_digest(lines.readline(100).strip(), self._token.encode()):
                self._read(lines)
