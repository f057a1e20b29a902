"""Split a streamed reply into its events. No I/O."""

from __future__ import annotations

import base64
import json
import struct
from collections.abc import Iterator

_PRELUDE = struct.Struct(">II4x")
"""The lengths of an AWS message and of its headers, and a checksum, which the caller's client verifies."""
_CHECKSUM_BYTES = 4


class Framing:
    """Reads server-sent events, or if `is_binary`, the AWS event stream in which Bedrock wraps the same events."""

    def __init__(self) -> None:
        self.is_binary = False
        self._rest = b""

    def feed(self, data: bytes) -> list[bytes]:
        """Return the data of the events that these bytes complete."""
        self._rest += data
        if self.is_binary:
            return list(self._messages())
        *lines, self._rest = self._rest.replace(b"\r", b"\n").split(b"\n")
        return [line.removeprefix(b"data:").strip() for line in lines if line.startswith(b"data:")]

    def _messages(self) -> Iterator[bytes]:
        while len(self._rest) >= _PRELUDE.size:
            total, headers = _PRELUDE.unpack_from(self._rest)
            if not 0 < total <= len(self._rest):
                return
            payload = self._rest[_PRELUDE.size + headers : total - _CHECKSUM_BYTES]
            self._rest = self._rest[total:]
            try:
                yield base64.b64decode(json.loads(payload)["bytes"])
            except LookupError, TypeError, ValueError:  # Bedrock's own exceptions are not wrapped.
                yield json.dumps({"error": payload.decode(errors="replace")}).encode()
