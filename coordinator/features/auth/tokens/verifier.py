"""Verify bearer tokens against a local copy of the token table.

A new token works immediately, because an unknown one triggers a fetch. A revoked token stops working at the next poll.
While the masters are unreachable, known tokens work until they expire.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from coordinator.api.v1.token_pb2 import SyncTokensResponse
from coordinator.common.model import Clock
from coordinator.common.model.errors import CoordinatorError, Forbidden, Unauthenticated, Unreachable
from coordinator.common.rpc.digests import TOKENS, LeaderDigests
from coordinator.common.rpc.table_cache import TableCache
from coordinator.common.tls.authorization import is_allowed
from coordinator.common.tls.certificates import Role
from coordinator.features.auth.tokens.model import SECRET_PREFIX, TOKEN_ROLES, Token, hash_secret, require_valid

POLL_S = 2.0
FETCH_PAUSE_S = 0.2
"""Limits the load that a flood of invalid tokens can put on the masters."""

_log = logging.getLogger(__name__)


class TokenVerifier(TableCache):
    """Authorizes HTTP requests. Pass `cluster.tokens.sync` as `fetch`, and call `start_polling` and `close`."""

    def __init__(
        self,
        fetch: Callable[[bytes], Awaitable[SyncTokensResponse]],
        clock: Clock,
        digests: LeaderDigests | None = None,
    ) -> None:
        super().__init__(TOKENS, digests or LeaderDigests(), interval_s=POLL_S - FETCH_PAUSE_S, pause_s=FETCH_PAUSE_S)
        self._sync_tokens = fetch
        self._clock = clock
        self._by_hash: dict[bytes, Token] = {}

    async def authorize(self, authorization: str, method: str) -> Token:
        """Return the token in an Authorization header if its role may call the given gRPC method.

        Raises:
            Unauthenticated: The token is missing, unknown, revoked or expired.
            Forbidden: Its role is insufficient.
            Unreachable: It is unknown here, and the masters cannot be asked.
        """
        scheme, _, secret = authorization.partition(" ")
        secret = secret.strip()
        if scheme.lower() != "bearer" or not secret.startswith(SECRET_PREFIX):
            raise Unauthenticated("send `Authorization: Bearer TOKEN` with a token from `clusterctl tokens create`")
        token = require_valid(await self._find(hash_secret(secret)), self._clock.wall_ms())
        allowed = [role for role in TOKEN_ROLES if is_allowed(Role(role), method)]
        if token.role not in allowed:
            raise Forbidden(f"token {token.name!r} has role {token.role}; required role: {' or '.join(allowed)}")
        return token

    async def _find(self, secret_hash: bytes) -> Token | None:
        if secret_hash not in self._by_hash:
            await self.refresh_soon().wait()
            if self._problem is not None and secret_hash not in self._by_hash:
                raise Unreachable("cannot verify the token while the masters are unavailable; try again later")
        return self._by_hash.get(secret_hash)

    async def _update(self) -> None:
        try:
            response = await self._sync_tokens(self._digest)
        except CoordinatorError as error:
            if self._by_hash and self._problem is None:
                _log.warning("cannot refresh tokens; using the cached ones: %s", error)
            raise
        if response.digest != self._digest:
            self._digest = response.digest
            self._by_hash = {token.secret_hash: Token.from_proto(token) for token in response.tokens}
