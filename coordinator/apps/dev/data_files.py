"""Detect changes to the prompts and other files that an app reads while it starts.

A handler process connects before it opens such a file, sends the token and the line `[path, is_write]`, and waits until
the connection closes. So no edit falls between a read and its watch, and no write of the app is taken for an edit.
"""

from __future__ import annotations

import json
import os
import secrets
import socket
import stat
import threading
import zlib
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

COMPARED_BYTES_MAX = 1 << 20
"""Up to this size, the content counts. A program that the import runs may write the same file again at each reload."""


class DataFiles:
    """Create it before the workers start, and give their handler processes `endpoint`."""

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._token = secrets.token_hex(16)
        self.endpoint = f"{self._listener.getsockname()[1]}:{self._token}"
        self._fingerprints: dict[str, int | None] = {}
        self._written: set[str] = set()
        threading.Thread(target=self._accept, daemon=True).start()

    def poll(self) -> bool:
        """Return whether a file has been edited, created or removed since the last call."""
        changed = set()
        for path, known in self._fingerprints.copy().items():
            if (found := _fingerprint(path)) != known:
                self._fingerprints[path] = found
                changed.add(path)
        return bool(changed - self._written)

    def close(self) -> None:
        """Stop listening."""
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._read, args=self._listener.accept()[:1], daemon=True).start()

    def _read(self, process: socket.socket) -> None:
        with suppress(OSError, ValueError), process, process.makefile("rb") as lines:
            if secrets.compare_digest(lines.readline(100).strip(), self._token.encode()):
                path, is_write = json.loads(lines.readline())
                if is_write:
                    self._written.add(path)
                else:
                    self._fingerprints.setdefault(path, _fingerprint(path))


def _fingerprint(path: str) -> int | None:
    with suppress(OSError):
        if stat.S_ISREG((status := os.stat(path)).st_mode):
            if status.st_size > COMPARED_BYTES_MAX:
                return status.st_mtime_ns
            return _checksum(path, (status.st_ino, status.st_size, status.st_mtime_ns))
    return None


@lru_cache(maxsize=10_000)
def _checksum(path: str, _revision: object) -> int:
    return zlib.crc32(Path(path).read_bytes())
