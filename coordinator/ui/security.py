"""Browser sessions, and the checks that every request must pass.

The dashboard reads with its own certificate, so it must enforce each user's role itself. Every route names the gRPC
method that it stands for, and the session's token is checked against that method on every request. For actions, see
also authority.py.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection
from dataclasses import dataclass, field

from aiohttp import web
from cachetools import TTLCache

from coordinator.apps.tokens.sign_in import redeem
from coordinator.apps.tokens.verifier import TokenVerifier
from coordinator.common.model.errors import Forbidden, Unauthenticated
from coordinator.common.runtime.http.listener import admit_caller
from coordinator.common.tls.authorization import is_allowed
from coordinator.common.tls.certificates import Role
from coordinator.features.auth.tokens.client import AsyncTokensClient
from coordinator.features.auth.tokens.model import SIGN_IN_ROLE, Token

API = "/coordinator.v1."
STATUS = "ClusterService/GetStatus"
LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
SESSION_HEADER = "X-Session"
SESSION_TTL_S = 12 * 3_600
SESSIONS_MAX = 10_000
HEADERS = {
    # Plotly needs inline styles. They cannot load anything from another origin.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; "
    "img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "Cache-Control": "no-store",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "X-DNS-Prefetch-Control": "off",  # A model's text has links.
}


@dataclass(frozen=True, slots=True)
class User:
    """A signed-in dashboard user: the API token behind a browser session, and that token's secret."""

    token: Token
    secret: str = field(repr=False)

    def may(self, method: str) -> bool:
        """Return whether the user's role may call "Service/Method"."""
        return is_allowed(Role(self.token.role), API + method)


def check_source(request: web.Request, hosts: Collection[str]) -> None:
    """Raise HTTPForbidden for an unknown host name (DNS rebinding) or a POST from another origin."""
    try:
        is_known = request.url.host in hosts
    except ValueError:
        is_known = False
    if not is_known:
        raise web.HTTPForbidden(text="unknown host name; allow it with `clusterctl ui --allow-host NAME`")
    if request.method == "POST" and request.headers.get("Origin", "").partition("://")[2] != request.host:
        raise web.HTTPForbidden(text="the Origin and Host headers differ; a proxy must pass both unchanged")


class Sessions:
    """The signed-in browser sessions, which are kept only in memory.

    Browsers send a cookie to every port of a host, so there is none. The script keeps the session's id in
    localStorage, which belongs to one origin, and sends it in a header, which no other origin's page can forge.
    """

    def __init__(self, verifier: TokenVerifier, tokens: AsyncTokensClient) -> None:
        self._verifier = verifier
        self._tokens = tokens
        self._users: TTLCache[str, User] = TTLCache(SESSIONS_MAX, SESSION_TTL_S)

    async def sign_in(self, request: web.Request, secret: str) -> str:
        """Start a session with a token or a sign-in code, and return its id. Raises Unauthenticated or Forbidden."""
        secret, session_id = secret.strip(), secrets.token_urlsafe(32)
        try:
            if (token := await self._verifier.identify(secret)).role == SIGN_IN_ROLE:
                secret = await redeem(self._tokens, token, SESSION_TTL_S)
            token = await self._verifier.authorize(secret, API + STATUS)
        except Unauthenticated:
            raise Unauthenticated(
                "the token or link is unknown, expired, revoked or already used; "
                "get a token with `clusterctl tokens create NAME --role operator`"
            ) from None
        if token.scope.is_limited:
            raise Forbidden("the dashboard shows every user's tasks; sign in with a token that has no limits")
        self.sign_out(request)
        self._users[session_id] = User(token, secret)
        return session_id

    def sign_out(self, request: web.Request) -> None:
        """End the request's session, if it has one."""
        self._users.pop(request.headers.get(SESSION_HEADER, ""), None)

    async def find(self, request: web.Request) -> User | None:
        """Return the user of the request's session, or None if it has no valid one."""
        try:
            return await self.authorize(request, STATUS)
        except Unauthenticated:
            return None

    async def authorize(self, request: web.Request, method: str) -> User:
        """Return the user if they may call "Service/Method". Raises Unauthenticated or Forbidden."""
        user = self._users.get(request.headers.get(SESSION_HEADER, ""))
        if user is None:
            raise Unauthenticated("the session has ended; sign in again")
        await self._verifier.authorize(user.secret, API + method)
        admit_caller(request, user.token.name)
        return user
