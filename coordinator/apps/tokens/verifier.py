"""Verify bearer tokens against a local copy of the token table.

A new token works immediately, because an unknown one triggers a fetch. A revoked token stops working at the next poll.
While the masters are unreachable, known tokens work until they expire.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import cache

from cachetools import LRUCache

from coordinator.api.v1.token_pb2 import SyncTokensResponse
from coordinator.common.model import Clock
from coordinator.common.model.errors import CoordinatorError, Forbidden, Unauthenticated, Unreachable
from coordinator.common.rpc.digests import TOKENS, LeaderDigests
from coordinator.common.rpc.table_cache import TableCache
from coordinator.common.tls.authorization import is_allowed
from coordinator.common.tls.certificates import Role
from coordinator.features.auth.tokens import user_tokens
from coordinator.features.auth.tokens.expiry import TokenUse, find_expiring
from coordinator.features.auth.tokens.model import (
    SECRET_PREFIX,
    TOKEN_ROLES,
    Token,
    check_may_sign,
    hash_secret,
    require_valid,
)

POLL_S = 2.0
FETCH_PAUSE_S = 0.2
"""Limits the load that a flood of invalid tokens can put on the masters."""
VERIFIED_MAX = 20_000
"""User tokens whose signature is remembered. Checking one takes about 0.2 ms."""

_log = logging.getLogger(__name__)


class TokenVerifier(TableCache):
    """Verifies tokens. Pass `cluster.internal.sync_tokens` as `fetch`, and call `start_polling` and `close`.

    `identify_issued` is `Issuer.identify`, if the application's own sign-in is accepted.
    """

    def __init__(
        self,
        fetch: Callable[[bytes], Awaitable[SyncTokensResponse]],
        clock: Clock,
        digests: LeaderDigests | None = None,
        identify_issued: Callable[[str], Awaitable[Token | None]] | None = None,
    ) -> None:
        super().__init__(TOKENS, digests or LeaderDigests(), interval_s=POLL_S - FETCH_PAUSE_S, pause_s=FETCH_PAUSE_S)
        self._sync_tokens = fetch
        self._clock = clock
        self._started_ms = clock.wall_ms()
        self._identify_issued = identify_issued
        self.table = SyncTokensResponse()
        """The tokens as they were last fetched."""
        self._by_hash: dict[bytes, Token] = {}
        self._by_key: dict[bytes, Token] = {}
        self._verified: LRUCache[bytes, user_tokens.Claims] = LRUCache(VERIFIED_MAX)
        self._used_ms: dict[bytes, int] = {}
        """When each token was last presented, by its hash. Invariant: every key is in `_by_hash`."""

    def expiring(self) -> list[Token]:
        """Return the tokens that may be in use here and that are about to expire, the most urgent first."""
        uses = [TokenUse(token, self._used_ms.get(secret_hash)) for secret_hash, token in self._by_hash.items()]
        return find_expiring(uses, started_ms=self._started_ms, now_ms=self._clock.wall_ms())

    def take_uses(self) -> dict[bytes, int]:
        """Return and forget when each token was last presented, for `note_uses` in another process."""
        uses_ms = self._used_ms
        self._used_ms = {}
        return uses_ms

    def note_uses(self, uses_ms: Mapping[bytes, int]) -> None:
        """Count tokens as presented here, at the times that `take_uses` has returned."""
        self._used_ms.update({key: used_ms for key, used_ms in uses_ms.items() if key in self._by_hash})

    async def authorize(self, secret: str, method: str) -> Token:
        """Return a token if its role may call the given gRPC method. Raises like `identify`, or Forbidden."""
        token = await self.identify(secret)
        if token.role not in (allowed := _allowed_roles(method)):
            raise Forbidden(f"token {token.name!r} has role {token.role}; required role: {' or '.join(allowed)}")
        return token

    async def identify(self, secret: str) -> Token:
        """Look up a bearer token. For a user token, return the service token that signed it, narrowed to both scopes.

        If the result is limited to a user, its `created_ms` is the time of issue. Erasing the user invalidates the
        tokens that were issued earlier.

        Raises:
            Unauthenticated: The token is missing, unknown, revoked or expired.
            Forbidden: It is a user token that its signer may not issue.
            Unreachable: It is unknown here, and the masters cannot be asked.
        """
        secret_hash = hash_secret(secret)
        if secret.startswith(SECRET_PREFIX):
            return await self._find(lambda: self._by_hash.get(secret_hash))
        claims = self._verified.get(secret_hash)
        if claims is None and self._identify_issued and (issued := await self._identify_issued(secret)):
            return issued
        if not (key := claims.public_key if claims else user_tokens.claimed_key(secret)):
            advice = "send `Authorization: Bearer TOKEN` with a token from `clusterctl tokens create`"
            raise Unauthenticated(f"the token is {'malformed' if secret else 'missing'}; {advice}")
        signer = await self._find(lambda: self._by_key.get(key))
        if claims is None:
            claims = self._verified[secret_hash] = user_tokens.verify(secret, key)
        claims.check_time(self._clock.wall_ms() / 1000)
        check_may_sign(signer)
        issued_ms = round(1000 * claims.issued_s)
        return replace(signer, role="service", scope=signer.scope.narrow(claims.scope), created_ms=issued_ms)

    async def _find(self, look_up: Callable[[], Token | None]) -> Token:
        if (token := look_up()) is None:
            await self.refresh_soon().wait()
            if (token := look_up()) is None and self._problem is not None:
                raise Unreachable("cannot verify the token while the masters are unavailable; try again later")
        now_ms = self._clock.wall_ms()
        if token is not None:
            self._used_ms[token.secret_hash] = now_ms
        return require_valid(token, now_ms)

    async def _update(self) -> None:
        try:
            response = await self._sync_tokens(self._digest)
        except CoordinatorError as error:
            if self._by_hash and self._problem is None:
                _log.warning("cannot refresh tokens; using the cached ones: %s", error)
            raise
        if response.digest != self._digest:
            self.load(response)

    def load(self, table: SyncTokensResponse) -> None:
        """Replace the tokens."""
        self.table = table
        self._digest = table.digest
        self._by_hash = {token.secret_hash: Token.from_proto(token) for token in table.tokens}
        self._by_key = {token.public_key: token for token in self._by_hash.values()}
        self._used_ms = {key: used_ms for key, used_ms in self._used_ms.items() if key in self._by_hash}


@cache
def _allowed_roles(method: str) -> tuple[str, ...]:
    return tuple(role for role in TOKEN_ROLES if is_allowed(Role(role), method))
