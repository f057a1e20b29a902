"""Encrypt what others can read and write: the disk tier for a handler's tools, and the servers for any instance."""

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


class Cipher:
    """Hides keys and values. A value that was changed, or moved to another key, is a miss."""

    def __init__(self, secret: str) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # Slow to import, and most apps never get here.

        self._cipher = AESGCM(hmac.digest(secret.encode(), b"values", "sha256"))
        self._names_key = hmac.digest(secret.encode(), b"names", "sha256")

    def hash(self, key: str) -> str:
        """Return a name that only holders of the secret can compute."""
        return hmac.digest(self._names_key, key.encode(), "sha256")[:16].hex()

    def encrypt(self, key: str, value: bytes) -> bytes:
        """Return the data to store under a key."""
        nonce = os.urandom(_NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, value, key.encode())

    def decrypt(self, key: str, data: bytes | None) -> bytes | None:
        """Return the value, or None if the data is missing or not authentic."""
        from cryptography.exceptions import InvalidTag

        if data is None:
            return None
        try:
            return self._cipher.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], key.encode())
        except (InvalidTag, TypeError, ValueError):  # SQLite lets a column hold any type.
            return None


class EncryptedStore:
    """Applies a `Cipher` to a whole store."""

    def __init__(self, store: Store, secret: str) -> None:
        self._store = store
        self._cipher = Cipher(secret)

    async def get(self, key: str) -> bytes | None:
        return self._cipher.decrypt(key, await self._store.get(self._name(key)))

    async def put(self, key: str, value: bytes, ttl_s: float, *, if_absent: bool = False) -> bool:
        return await self._store.put(self._name(key), self._cipher.encrypt(key, value), ttl_s, if_absent=if_absent)

    async def delete(self, key: str) -> None:
        await self._store.delete(self._name(key))

    async def delete_prefix(self, prefix: str) -> None:
        assert len(prefix) == PREFIX_CHARS
        await self._store.delete_prefix(self._cipher.hash(prefix))

    async def close(self) -> None:
        await self._store.close()

    def _name(self, key: str) -> str:
        return self._cipher.hash(key[:PREFIX_CHARS]) + self._cipher.hash(key)
