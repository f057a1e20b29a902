"""Short-lived tokens for one user, which a service creates without contacting the cluster.

A user token is a JWT, signed with an Ed25519 key that is derived from the service token's secret. The cluster stores
only the public key, so a server that verifies user tokens cannot create them. A user token is valid only in the
cluster that has this key, and only while the service token is.

`jwt` is imported on first use, because every client and worker imports this module.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Iterable
from typing import NamedTuple

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from coordinator.common.model.errors import InvalidRequest, Unauthenticated
from coordinator.common.model.options import DAY_S
from coordinator.common.model.scope import Scope
from coordinator.features.auth.tokens.model import SECRET_PREFIX

ALGORITHM = "EdDSA"
DEFAULT_USER_TTL_S = 900
USER_TTL_S_MAX = DAY_S
CLOCK_SKEW_S_MAX = 300
CHARS_MAX = 4_096
"""Proxies accept header lines of 8 KiB."""


class Claims(NamedTuple):
    """The verified contents of a user token."""

    public_key: bytes
    scope: Scope
    issued_s: float
    expires_s: float

    def check_time(self, now_s: float) -> None:
        """Raise Unauthenticated outside the token's lifetime."""
        if now_s >= self.expires_s:
            raise Unauthenticated("the user token has expired; get a new one from the service that issued it")
        if now_s < self.issued_s - CLOCK_SKEW_S_MAX:
            raise Unauthenticated("the user token was issued in the future; check the clock of its issuer")


def public_key(secret: str) -> bytes:
    """Return the key that verifies the user tokens of a service token."""
    return _signing_key(secret).public_key().public_bytes_raw()


def mint_user_token(
    secret: str,
    user: str,
    *,
    tasks: Iterable[str] | None = None,
    priority_max: str = "",
    allow_schedules: bool = False,
    ttl_s: float = DEFAULT_USER_TTL_S,
) -> str:
    """Create a token for one user, offline. It never allows more than the service token does.

    Args:
        secret: A token with the role "service" or "operator", and without a user. The cluster refuses what any
            other token has signed.
        user: The user's id.
        tasks: The tasks and pipelines that it may submit and see. Default: those of the service token.
        priority_max: Its most urgent class, such as "P2". Default: that of the service token.
        allow_schedules: Let it create schedules and delayed tasks, which go on spending after it has expired.
        ttl_s: Its lifetime in seconds, at most one day.

    Raises:
        InvalidRequest: An argument is invalid.
    """
    import jwt

    if not secret.startswith(SECRET_PREFIX):
        raise InvalidRequest("only a token from `clusterctl tokens create` can sign user tokens; pass its secret")
    if not user:
        raise InvalidRequest("a user token needs a user; pass a non-empty one")
    if not 1 <= ttl_s <= USER_TTL_S_MAX:
        raise InvalidRequest(f"invalid user token lifetime {ttl_s:g} s; use 1 to {USER_TTL_S_MAX} seconds")
    scope = Scope.parse(user, tasks, priority_max)
    key = _signing_key(secret)
    now_s = round(time.time(), 3)  # Whole seconds would not tell whether it precedes an erasure.
    claims = {"sub": user, "iat": now_s, "exp": round(now_s + ttl_s)}
    limits = {
        "tasks": scope.tasks and sorted(scope.tasks),
        "priority_max": scope.priority_max,
        "allow_schedules": bool(allow_schedules),
    }
    headers = {"kid": key.public_key().public_bytes_raw().hex()}
    token = jwt.encode(claims | limits, jwt.Key.load(key, ALGORITHM), headers=headers)
    if len(token) > CHARS_MAX:
        raise InvalidRequest(f"the user token would have {len(token)} characters, over {CHARS_MAX}; list fewer tasks")
    return token


def claimed_key(token: str) -> bytes | None:
    """Return the public key that a user token names, without verifying it, or None if it is not a user token."""
    import jwt

    try:
        return bytes.fromhex(jwt.get_unverified_header(token)["kid"]) if len(token) <= CHARS_MAX else None
    except jwt.PyJWTError, KeyError, ValueError, RecursionError:
        return None


def verify(token: str, key: bytes) -> Claims:
    """Check a user token's signature and form, but not the time. Raises Unauthenticated."""
    import jwt

    try:
        claims = jwt.decode(
            token,
            jwt.Key.load(Ed25519PublicKey.from_public_bytes(key), ALGORITHM),
            [ALGORITHM],
            {"require": ["sub", "iat", "exp"], "verify_exp": False, "verify_iat": False},
        )
        scope = Scope.parse(
            claims["sub"],
            claims.get("tasks"),
            claims.get("priority_max", ""),
            allow_schedules=claims.get("allow_schedules") is True,
        )
        if scope.user and 0 < claims["exp"] - claims["iat"] < USER_TTL_S_MAX + 1:
            return Claims(key, scope, float(claims["iat"]), float(claims["exp"]))
    except jwt.PyJWTError, InvalidRequest, TypeError, ValueError, OverflowError, RecursionError:
        pass
    raise Unauthenticated("the user token has an invalid signature or invalid claims; get a new one")


def _signing_key(secret: str) -> Ed25519PrivateKey:
    # It must not follow from the SHA-256 hash of the secret, which every verifier has.
    seed = hashlib.blake2b(secret.encode(errors="replace"), digest_size=32, person=b"user tokens").digest()
    return Ed25519PrivateKey.from_private_bytes(seed)
