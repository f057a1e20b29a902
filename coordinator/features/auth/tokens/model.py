"""Token records, secrets and the rule for accepting one."""

from __future__ import annotations

import hashlib
import secrets
from dataclasses import dataclass, field, replace

from coordinator.api.v1 import token_types_pb2
from coordinator.common.model.errors import Forbidden, Unauthenticated
from coordinator.common.model.options import DAY_S
from coordinator.common.model.scope import Scope

TOKEN_ROLES = ("service", "reader", "operator")
"""The certificate roles that a token can have."""
SIGN_IN_ROLE = "sign-in"
"""The role of a sign-in code; see apps/tokens/sign_in.py."""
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
    scope: Scope
    public_key: bytes
    """Verifies its user tokens."""

    def to_proto(self) -> token_types_pb2.Token:
        """Encode the token, including its hash."""
        return token_types_pb2.Token(
            name=self.name,
            role=self.role,
            secret_hash=self.secret_hash,
            created_unix_ms=self.created_ms,
            expires_unix_ms=self.expires_ms,
            scope=encode_scope(self.scope),
            public_key=self.public_key,
        )

    @classmethod
    def from_proto(cls, token: token_types_pb2.Token) -> Token:
        """Decode a token."""
        times = token.created_unix_ms, token.expires_unix_ms
        return cls(
            token.name, token.role, token.secret_hash, *times, decode_scope(token.scope, token.role), token.public_key
        )


def encode_scope(scope: Scope) -> token_types_pb2.TokenScope:
    """Encode a stored token's scope."""
    return token_types_pb2.TokenScope(
        user=scope.user or "",
        tasks=sorted(scope.tasks or ()),
        priority_max=scope.priority_max,
        allow_no_user=not scope.needs_user,
        allow_schedules=scope.allow_schedules,
    )


def decode_scope(scope: token_types_pb2.TokenScope, role: str) -> Scope:
    """Decode the scope of a token with the given role. Raises InvalidRequest."""
    needs_user = role != "operator" and not scope.allow_no_user
    parsed = Scope.parse(
        scope.user or None,
        scope.tasks or None,
        scope.priority_max,
        allow_schedules=scope.allow_schedules,
    )
    return replace(parsed, needs_user=needs_user)


def new_secret() -> str:
    """Generate a secret with 256 random bits."""
    return SECRET_PREFIX + secrets.token_urlsafe(32)


def hash_secret(secret: str) -> bytes:
    """Hash a secret. Random secrets cannot be guessed, so they need neither a salt nor a slow hash."""
    return hashlib.sha256(secret.encode(errors="replace")).digest()


def check_may_sign(token: Token) -> None:
    """Raise Forbidden unless a token may sign user tokens.

    No token of a user may. In such a token, a class or a listed `cross_user` task is a grant as well as a limit, so
    the user could sign one that looks narrower and allows more.
    """
    if token.scope.user is not None:
        raise Forbidden("a user's token cannot create tokens; use a service token, which is created without --user")
    if token.role not in ("service", "operator"):
        raise Forbidden(f"token {token.name!r} has role {token.role}; sign user tokens with a service token")


def require_valid(token: Token | None, now_ms: int) -> Token:
    """Return the result of a lookup by hash. Raises Unauthenticated if it is missing or expired."""
    if token is None:
        raise Unauthenticated("the token is unknown, expired or revoked; create one with `clusterctl tokens create`")
    if now_ms >= token.expires_ms:
        raise Unauthenticated(f"token {token.name!r} has expired; create another with `clusterctl tokens create`")
    return token
