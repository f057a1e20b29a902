"""Encrypt and sign the values that pass through Twilio or through a task's arguments."""

from __future__ import annotations

import base64
import hmac

import msgspec
from cryptography.fernet import Fernet, InvalidToken

from coordinator.common.model.errors import Forbidden


class Seal:
    """Encrypts and signs values with Fernet, under a separate key for each `purpose`.

    The key derives from Twilio's auth token, which every gateway has. Nothing sealed is needed after its call.
    """

    def __init__(self, auth_token: str, purpose: str) -> None:
        key = hmac.digest(auth_token.encode(), f"phone channel: {purpose}".encode(), "sha256")
        self._fernet = Fernet(base64.urlsafe_b64encode(key))
        self._purpose = purpose

    def close(self, value: object, *, issued_ms: int | None = None) -> str:
        """Encrypt and sign a value as a URL-safe string. Its age counts from `issued_ms`, or else from now."""
        data = msgspec.json.encode(value)
        if issued_ms is None:
            token = self._fernet.encrypt(data)
        else:
            token = self._fernet.encrypt_at_time(data, issued_ms // 1000)
        return token.decode().rstrip("=")

    def open[T](self, sealed: str, kind: type[T], *, age_s_max: int | None = None) -> T:
        """Decrypt a string from `close`. Raises Forbidden if it is invalid, or older than `age_s_max`."""
        padding = "=" * (-len(sealed) % 4)
        try:
            return msgspec.json.decode(self._fernet.decrypt(sealed + padding, age_s_max), type=kind)
        except InvalidToken, ValueError, msgspec.DecodeError:
            raise Forbidden(f"the call's {self._purpose} is invalid or has expired") from None
