"""Token records, secrets and the rule for accepting one."""

from __future__ import annotations

import hashlib
import secrets
from dataclasses import dataclass, field

from coordinator.api.v1 import token_types_pb2
from coordinator.common.model.errors import Unauthenticated
from coordinator.common.model.options import DAY_S

TOKEN_ROLES = ("service", "reader", "operator")
"""The certificate roles that a token can have."""
DEFAULT_TTL_S = 30 * DAY_S
SECRET_PREFIX = "fleet_"
"""Lets secret scanners recognize a token."""


@dataclass(frozen=True, slots=True)
class Token:
    """A stored token."""

    name: str
    role: str
    secret_hash: bytes = field(repr=False)
    created_ms: int
    expires_ms: int

    def to_proto(self) -> token_types_pb2.Token:
        """Encode the token, including its hash."""
        return token_types_pb2.Token(
            name=self.name,
            role=self.role,
            secret_hash=self.secret_hash,
            created_unix_ms=self.created_ms,
            expires_unix_ms=self.expires_ms,
        )

    @classmethod
    def from_proto(cls, token: token_types_pb2.Token) -> Token:
        """Decode a token."""
        return cls(token.name, token.role, token.secret_hash, token.created_unix_ms, token.expires_unix_ms)


def new_secret() -> str:
    """Generate a secret with 256 random bits."""
    return SECRET_PREFIX + secrets.token_urlsafe(32)


def hash_secret(secret: str) -> bytes:
    """Hash a secret. Random secrets cannot be guessed, so they need neither a salt nor a slow hash."""
    return hashlib.sha256(secret.encode(errors="replace")).digest()


def require_valid(token: Token | None, now_ms: int) -> Token:
    """Return the result of a lookup by hash. Raises Unauthenticated if it is missing or expired."""
    if token is None:
        raise Unauthenticated("the token is unknown, expired or revoked; create one with `clusterctl tokens create`")
    if now_ms >= token.expires_ms:
        raise Unauthenticated(f"token {token.name!r} has expired; create another with `clusterctl tokens create`")
    return token
