"""Encrypt the disk tier, whose file a handler's tools can read and write on behalf of any user."""

from __future__ import annotations

import hmac
import os
import secrets
from pathlib import Path

from coordinator.common.runtime.files import read_if_exists, write_durably
from worker_agent.sdk.cache.stores import Store

PREFIX_CHARS = 37
"""Keys that agree in this many characters can be deleted together: those that are private to one user."""
_NONCE_BYTES = 12


def load_key(path: Path) -> str:
    """Return the key in a file that handlers cannot read, creating it if necessary. Blocks, and raises OSError."""
    if not (key := read_if_exists(path)):
        write_durably(path, key := secrets.token_bytes(32))
    return key.hex()


class EncryptedStore:
    """Hides the keys and values of a store. A value that was changed, or moved to another key, is a miss."""

    def __init__(self, store: Store, secret: str) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # Slow to import, and most apps never get here.

        self._store = store
        self._cipher = AESGCM(hmac.digest(secret.encode(), b"values", "sha256"))
        self._names_key = hmac.digest(secret.encode(), b"names", "sha256")

    async def get(self, key: str) -> bytes | None:
        from cryptography.exceptions import InvalidTag

        if (data := await self._store.get(self._name(key))) is None:
            return None
        try:
            return self._cipher.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], key.encode())
        except (InvalidTag, TypeError, ValueError):  # SQLite lets a column hold any type.
            return None

    async def put(self, key: str, value: bytes, ttl_s: float, *, if_absent: bool = False) -> bool:
        nonce = os.urandom(_NONCE_BYTES)
        data = nonce + self._cipher.encrypt(nonce, value, key.encode())
        return await self._store.put(self._name(key), data, ttl_s, if_absent=if_absent)

    async def delete(self, key: str) -> None:
        await self._store.delete(self._name(key))

    async def delete_prefix(self, prefix: str) -> None:
        assert len(prefix) == PREFIX_CHARS
        await self._store.delete_prefix(self._hash(prefix))

    async def close(self) -> None:
        await self._store.close()

    def _name(self, key: str) -> str:
        return self._hash(key[:PREFIX_CHARS]) + self._hash(key)

    def _hash(self, key: str) -> str:
        return hmac.digest(self._names_key, key.encode(), "sha256")[:16].hex()
