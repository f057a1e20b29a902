"""Verify bearer tokens against a local copy of the token table.

A new token works immediately, because an unknown one triggers a fetch. A revoked token stops working at the next poll.
While the masters are unreachable, known tokens work until they expire.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from coordinator.api.v1.token_pb2 import SyncTokensResponse
from coordinator.common.model import Clock
from coordinator.common.model.errors import CoordinatorError, Forbidden, Unauthenticated, Unreachable
from coordinator.common.rpc.digests import TOKENS, LeaderDigests
from coordinator.common.tls.authorization import is_allowed
from coordinator.common.tls.certificates import Role
from coordinator.features.auth.tokens.model import SECRET_PREFIX, TOKEN_ROLES, Token, hash_secret, require_valid

POLL_S = 2.0
FETCH_PAUSE_S = 0.2
"""Limits the load that a flood of invalid tokens can put on the masters."""

_log = logging.getLogger(__name__)


class TokenVerifier:
    """Authorizes HTTP requests. Pass `cluster.tokens.sync` as `fetch`, and keep `run` running."""

    def __init__(
        self,
        fetch: Callable[[bytes], Awaitable[SyncTokensResponse]],
        clock: Clock,
        digests: LeaderDigests | None = None,
    ) -> None:
        self._fetch = fetch
        self._digests = digests or LeaderDigests()
        self._clock = clock
        self._by_hash: dict[bytes, Token] = {}
        self._digest = b""
        self._is_stale = False
        self._fetch_wanted = asyncio.Event()
        self._next_fetch_done = asyncio.Event()

    async def run(self) -> None:
        """Keep the local copy current until cancelled."""
        while True:
            # Later callers wait for the following fetch, because this one may miss their token.
            done, self._next_fetch_done = self._next_fetch_done, asyncio.Event()
            self._fetch_wanted.clear()
            await self._update()
            done.set()
            await asyncio.sleep(FETCH_PAUSE_S)
            await self._digests.wait_for_poll(TOKENS, self._digest, POLL_S - FETCH_PAUSE_S, self._fetch_wanted)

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
            self._fetch_wanted.set()
            await self._next_fetch_done.wait()
            if self._is_stale and secret_hash not in self._by_hash:
                raise Unreachable("cannot verify the token while the masters are unavailable; try again later")
        return self._by_hash.get(secret_hash)

    async def _update(self) -> None:
        try:
            response = await self._fetch(self._digest)
        except CoordinatorError as error:
            if self._by_hash and not self._is_stale:
                _log.warning("cannot refresh tokens; using the cached ones: %s", error)
            self._is_stale = True
            return
        self._is_stale = False
        if response.digest != self._digest:
            self._digest = response.digest
            self._by_hash = {token.secret_hash: Token.from_proto(token) for token in response.tokens}
