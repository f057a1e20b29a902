"""Encrypt private entries on the cache servers, which any instance can read and write."""

from __future__ import annotations

import hmac
import os

PREFIX_CHARS = 37
"""Keys that agree in this many characters can be deleted together: those that are private to one user."""
_NONCE_BYTES = 12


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
        except InvalidTag, ValueError:
            return None
