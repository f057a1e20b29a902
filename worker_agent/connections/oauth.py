"""The OAuth 2 protocol: the authorization request with PKCE, the token requests, and the grant that they give."""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Mapping
from typing import Annotated
from urllib.parse import urlencode

import jwt
import msgspec

from coordinator.api.v1.connection_pb2 import ConnectionLink, OAuthClient, OAuthGrant, OAuthRequest
from coordinator.common.model.extras import requires_extra
from worker_agent.common import oauth_http as http
from worker_agent.errors import Outage

TOKEN_TIMEOUT_S = 30.0
"""Generous, because giving up on a refresh that the service has carried out loses a rotating grant."""
REFRESH_MARGIN_S = 300
"""A token is refreshed this long before it expires, or after half of a shorter life, so that a step can use it."""
GOOGLE_AUTHORIZE_URL = "https://accounts.google.com/o/oauth2/v2/auth"
GOOGLE_PARAMETERS = {"access_type": "offline", "prompt": "consent"}
"""Google issues a refresh token only for offline access, and only when it has shown its consent screen."""
_TEMPORARY_ERRORS = ("server_error", "temporarily_unavailable", "slow_down")


class TokenRefused(Exception):
    """A token endpoint has answered with an OAuth error, such as "invalid_grant"."""

    def __init__(self, code: str) -> None:
        super().__init__(code)
        self.code = code


class Tokens(msgspec.Struct):
    """A token endpoint's successful reply."""

    access_token: Annotated[str, msgspec.Meta(pattern=r"^[ -~]+\Z")]
    """Another character would make HTTP clients raise an error that quotes the token."""
    refresh_token: str | None = None
    expires_in: float | None = None
    scope: str | list[str] | None = None
    id_token: str | None = None


def check_installed() -> None:
    """Import the OAuth library, so that no user's turn waits for that. Raises ConfigError if it is missing."""
    with requires_extra("connections", "a connection"):
        import authlib.oauth2.rfc7636  # noqa: F401


def authorization_url(link: ConnectionLink, redirect_uri: str, parameters: Mapping[str, str]) -> str:
    """Return the URL that a user opens."""
    from authlib.oauth2.rfc6749.parameters import prepare_grant_uri
    from authlib.oauth2.rfc7636 import create_s256_code_challenge

    client = link.client
    if client.authorize_url == GOOGLE_AUTHORIZE_URL:  # An MCP server may name it, and no metadata tells of this need.
        parameters = {**GOOGLE_PARAMETERS, **parameters}
    url: str = prepare_grant_uri(
        client.authorize_url,
        client.id,
        response_type="code",
        redirect_uri=redirect_uri,
        scope=list(client.scopes),
        state=link.state,
        code_challenge=create_s256_code_challenge(link.code_verifier),
        code_challenge_method="S256",
        resource=client.resource or None,
        **parameters,
    )
    return url


async def exchange_code(link: ConnectionLink, redirect_uri: str) -> Tokens:
    """Redeem a link's authorization code. Raises TokenRefused or Outage."""
    form = {
        "grant_type": "authorization_code",
        "code": link.response.code,
        "redirect_uri": redirect_uri,
        "code_verifier": link.code_verifier,
    }
    return await _fetch_tokens(link.client, form)


async def refresh(grant: OAuthGrant) -> Tokens:
    """Redeem a grant's refresh token. Raises TokenRefused or Outage."""
    return await _fetch_tokens(grant.client, {"grant_type": "refresh_token", "refresh_token": grant.refresh_token})


def apply_tokens(grant: OAuthGrant, tokens: Tokens, now_ms: int) -> None:
    """Put new tokens into a grant that has its `client`. What the reply leaves out stays as it was."""
    grant.access_token = tokens.access_token
    grant.refresh_token = tokens.refresh_token or grant.refresh_token  # Google sends one only the first time.
    grant.token_id = secrets.token_hex(8)
    grant.info.refreshed_unix_ms = now_ms
    if tokens.scope:
        listed = tokens.scope if isinstance(tokens.scope, str) else " ".join(tokens.scope)
        grant.info.scopes[:] = re.findall(r"[^\s,]+", listed)  # GitHub separates them with commas.
    if tokens.id_token and not grant.info.account:
        grant.info.account = _account_in(tokens.id_token)

    grant.expires_unix_ms = 0
    grant.refresh_unix_ms = 0
    if tokens.expires_in and tokens.expires_in > 0:
        margin_s = min(REFRESH_MARGIN_S, tokens.expires_in / 2) if grant.refresh_token else 0
        grant.expires_unix_ms = now_ms + round(1000 * tokens.expires_in)
        grant.refresh_unix_ms = grant.expires_unix_ms - round(1000 * margin_s)

    if grant.client.revoke_url:
        form = {
            "token": grant.refresh_token or grant.access_token,
            "token_type_hint": "refresh_token" if grant.refresh_token else "access_token",
        }
        grant.revocation.CopyFrom(_prepare(grant.client, grant.client.revoke_url, form))


def error_code(text: object) -> str:
    """Return a service's error code in a form that is safe to show and to log."""
    return text if isinstance(text, str) and re.fullmatch(r"[a-z_]{1,40}", text) else "unknown_error"


async def _fetch_tokens(client: OAuthClient, form: dict[str, str]) -> Tokens:
    if client.resource:
        form["resource"] = client.resource
    reply = await http.post(_prepare(client, client.token_url, form), TOKEN_TIMEOUT_S)
    unavailable = Outage(f"{client.token_url} answered with status {reply.status}, and without a token")
    if reply.status == 429 or reply.status >= 500:
        raise unavailable
    try:
        body = json.loads(reply.body)
        if isinstance(body, dict) and body.get("error"):  # GitHub and Slack send errors with status 200.
            code = error_code(body["error"])
            raise unavailable if code in _TEMPORARY_ERRORS else TokenRefused(code)
        return msgspec.convert(body, Tokens, strict=False)  # Some send `expires_in` as a string.
    except ValueError, msgspec.ValidationError:  # Such as the error page of a proxy.
        raise unavailable from None


def _prepare(client: OAuthClient, url: str, form: Mapping[str, str]) -> OAuthRequest:
    from authlib.oauth2.auth import ClientAuth

    authentication = ClientAuth(client.id, client.secret, client.auth_method)
    # Authlib returns the whole request, with the client's credentials wherever its method puts them.
    request_url, headers, body = authentication.prepare(method="POST", uri=url, headers={}, body=urlencode(form))
    return OAuthRequest(url=request_url, headers=headers, body=body)


def _account_in(id_token: str) -> str:
    """Return the address in an ID token. It came straight from the token endpoint, so its signature needs no check."""
    try:
        claims = jwt.decode(id_token, options={"verify_signature": False})
    except jwt.InvalidTokenError:
        return ""
    return str(claims.get("email") or claims.get("preferred_username") or "")[:320]
