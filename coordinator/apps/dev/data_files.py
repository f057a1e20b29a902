"""Detect changes to the prompts and other files that an app reads while it starts.

A handler process connects before it opens such a file, sends the token and the line `[path, is_write]`, and waits until
the connection closes. So no edit falls between a read and its watch, and no write of the app is taken for an edit.
"""

from __future__ import annotations

import json
import os
import stat
import zlib
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from coordinator.apps.dev.token_listener import TokenListener

COMPARED_BYTES_MAX = 1 << 20
"""Up to this size, the content counts. A program that the import runs may write the same file again at each reload."""


class DataFiles:
    """Create it before the workers start, and give their handler processes `endpoint`."""

    def __init__(self) -> None:
        self._fingerprints: dict[str, int | None] = {}
        self._written: set[str] = set()
        self._listener = TokenListener(self._read)
        self.endpoint = self._listener.endpoint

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

    def _read(self, lines: Iterator[bytes]) -> None:
        path, is_write = json.loads(next(lines, b""))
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
