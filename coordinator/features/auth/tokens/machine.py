"""The replicated token table and its commands."""

from __future__ import annotations

from coordinator.api.v1 import token_types_pb2
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from coordinator.common.model.options import DAY_S, check_id
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import MachinePart
from coordinator.core.machine.state import RowChanged
from coordinator.core.machine.table import Table
from coordinator.features.auth.tokens.model import SIGN_IN_ROLE, TOKEN_ROLES, Token, decode_scope

TOKENS_MAX = 1_000
"""Every gateway holds the whole table."""
TTL_S_MAX = 3_650 * DAY_S
HASH_BYTES = 32
PUBLIC_KEY_BYTES = 32


class TokenChanged(RowChanged[Token]):
    """A token was created or deleted."""


TOKENS: Table[str, Token] = Table("tokens", lambda token: token.name, Token.to_proto, Token.from_proto, TokenChanged)


def create_token(draft: Draft, command: token_types_pb2.CreateToken) -> None:
    """Add a token, after deleting the expired ones."""
    if problem := _find_problem(command):
        raise Refused(RefusalReason.INVALID, problem)
    for name in sorted(token.name for token in TOKENS.of(draft).values() if token.expires_ms <= draft.time_ms):
        TOKENS.delete(draft, name)
    tokens = TOKENS.of(draft)
    if command.name in tokens:
        raise Refused(RefusalReason.ALREADY_EXISTS, f"token {command.name!r} exists; revoke it or use another name")
    if any(token.secret_hash == command.secret_hash for token in tokens.values()):
        raise Refused(RefusalReason.ALREADY_EXISTS, "another token has the same secret; generate a new one")
    if len(tokens) >= TOKENS_MAX:
        raise Refused(RefusalReason.PRECONDITION, f"the limit of {TOKENS_MAX} tokens is reached; revoke unused ones")
    expires_ms = draft.time_ms + round(command.ttl_s * 1_000)
    scope = decode_scope(command.scope, command.role)
    token = Token(command.name, command.role, command.secret_hash, draft.time_ms, expires_ms, scope, command.public_key)
    TOKENS.put(draft, token)
    draft.record("token", command.name, f"token {command.name} created with role {command.role}")


def revoke_token(draft: Draft, command: token_types_pb2.RevokeToken) -> None:
    """Delete a token."""
    if command.name not in TOKENS.of(draft):
        raise Refused(RefusalReason.NOT_FOUND, f"there is no token {command.name[:64]!r}; see `clusterctl tokens list`")
    TOKENS.delete(draft, command.name)
    draft.record("token", command.name, f"token {command.name} revoked")


def _find_problem(command: token_types_pb2.CreateToken) -> str:
    if advice := check_id(command.name):
        return f"invalid token name {command.name[:64]!r}; {advice}"
    if command.role not in (*TOKEN_ROLES, SIGN_IN_ROLE):
        return f"invalid token role {command.role[:64]!r}; use one of {', '.join(TOKEN_ROLES)}"
    if not 1 <= command.ttl_s <= TTL_S_MAX:
        return f"invalid token lifetime {command.ttl_s:g} s; use 1 second to {TTL_S_MAX // DAY_S} days"
    if len(command.secret_hash) != HASH_BYTES:
        return f"secret_hash has {len(command.secret_hash)} bytes; send the secret's SHA-256 digest"
    if len(command.public_key) not in (0, PUBLIC_KEY_BYTES):
        return f"public_key has {len(command.public_key)} bytes; send a raw Ed25519 key, or none"
    try:
        scope = decode_scope(command.scope, command.role)
    except InvalidRequest as error:
        return str(error)
    if scope.is_limited and command.role not in ("service", "reader"):
        return f"a token with role {command.role} cannot be limited to a user, tasks or a class; use role service"
    if scope.user and command.scope.allow_no_user:
        return f"a token for user {scope.user[:64]!r} cannot also submit without a user; choose one"
    return ""


PART = MachinePart(handlers={1: {"create_token": create_token, "revoke_token": revoke_token}}, tables=[TOKENS])
