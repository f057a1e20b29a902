"""A cache entry and its format in the lower tiers."""

from __future__ import annotations

import struct
import zlib
from typing import NamedTuple

COMPRESS_BYTES_MIN = 256

_HEADER = struct.Struct("!QQ?")  # Version, expiry, and whether the value is compressed.
_CHECKSUM_BYTES = 4


class CachedValue(NamedTuple):
    """A value as JSON, the version of its key when it was computed, and its expiry in Unix time."""

    text: str
    version: int
    expires_ms: int

    def capped(self, now_ms: int, ttl_s: float) -> CachedValue:
        """Return a copy that lives for at most `ttl_s` more. Its life is never extended."""
        return self._replace(expires_ms=min(self.expires_ms, now_ms + round(1000 * ttl_s)))

    def pack(self, compress: bool) -> bytes:
        """Return a checksum, the header and the value."""
        body = self.text.encode()
        compress = compress and len(body) >= COMPRESS_BYTES_MIN
        data = _HEADER.pack(self.version, self.expires_ms, compress) + (zlib.compress(body, 1) if compress else body)
        return zlib.crc32(data).to_bytes(_CHECKSUM_BYTES) + data

    @staticmethod
    def unpack(packed: bytes) -> CachedValue | None:
        """Return the entry, or None if the data is corrupt."""
        checksum = packed[:_CHECKSUM_BYTES]
        data = packed[_CHECKSUM_BYTES:]
        if len(data) < _HEADER.size or zlib.crc32(data) != int.from_bytes(checksum):
            return None
        version, expires_ms, is_compressed = _HEADER.unpack_from(data)
        body = data[_HEADER.size :]
        return CachedValue((zlib.decompress(body) if is_compressed else body).decode(), version, expires_ms)
