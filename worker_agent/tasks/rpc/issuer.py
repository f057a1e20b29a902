"""Verify the JWTs of the application's own sign-in service, against a local copy of its public keys.

Gateways and shard workers each do this, because an owner does not take a gateway's word for a user. They fetch the keys
in the background, and keep them for as long as the issuer is down. A token that no key verifies triggers a fetch, so a
new key works at once. Anyone can send such a token, so those fetches are spaced out, and only valid tokens are cached.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
from dataclasses import replace
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import jwt
from cachetools import LRUCache

from coordinator.apps.tokens.verifier import VERIFIED_MAX
from coordinator.common.config.sections.sign_in import SECURE_URL, SignInSettings
from coordinator.common.model import Clock
from coordinator.common.model.errors import InvalidRequest, Unauthenticated, Unreachable
from coordinator.common.model.scope import Scope
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.features.auth.tokens.model import Token, hash_secret

NAME = "(sign-in)"
"""The token name under which callers with a sign-in JWT appear in the audit log. No stored token can have it."""
ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA")
REFRESH_S = 300.0
"""Seconds between fetches of the issuer's public keys. A withdrawn key works until the next successful fetch."""
FETCH_PAUSE_S = 5.0
FETCH_TIMEOUT_S = 3.0
DOCUMENT_BYTES_MAX = 256 << 10
CLOCK_SKEW_S_MAX = 30
_CHOSEN_BY_USERS = ("email", "phone_number")
"""The JWT claims that OpenID Connect lets users set to any value. Only NAME_verified shows that a value is theirs."""

_log = logging.getLogger(__name__)


class Issuer:
    """Verifies the JWTs of the app's sign-in service against a cached copy of its public keys.

    Pass it to `TokenVerifier`, and call `start_polling` and `close`.
    """

    def __init__(self, settings: SignInSettings, clock: Clock) -> None:
        self._settings = settings
        self._clock = clock
        self._document: object = None
        self._keys: list[jwt.PyJWK] = []
        self._verified: LRUCache[bytes, Token] = LRUCache(VERIFIED_MAX)
        self._tasks = BackgroundTasks()
        self._fetch: asyncio.Task[None] | None = None
        self._triggered_s = -math.inf
        self._has_failed = False

    def start_polling(self) -> None:
        """Start fetching the issuer's public keys periodically in the background."""
        self._tasks.spawn(self._poll())

    async def close(self) -> None:
        """Stop fetching."""
        await self._tasks.close()

    async def identify(self, secret: str) -> Token | None:
        """Return the user token that a JWT stands for, or None if it names no issuer.

        Raises:
            Unauthenticated: It is invalid or expired.
            Unreachable: Its key is unknown here, and the issuer cannot be asked.
        """
        if (token := self._verified.get(secret_hash := hash_secret(secret))) is None:
            try:
                unverified = jwt.decode_complete(secret, options={"verify_signature": False})
            except jwt.PyJWTError, ValueError, RecursionError:
                return None
            if "iss" not in unverified["payload"]:
                return None
            if unverified["payload"]["iss"] != self._settings.issuer:
                raise Unauthenticated(f"the token is from another issuer; get one from {self._settings.issuer}")
            token = self._verified[secret_hash] = await self._verify(secret, unverified["header"].get("kid"))
        if self._clock.wall_ms() >= token.expires_ms:
            raise Unauthenticated("the token has expired; sign in again")
        return token

    async def _verify(self, secret: str, key_id: str | None) -> Token:
        if token := self._decode(secret, key_id):
            return token
        if (now_s := self._clock.monotonic()) >= self._triggered_s + FETCH_PAUSE_S:
            self._triggered_s = now_s
            self._start_fetch()
        if self._fetch and not self._fetch.done():
            await asyncio.wait([self._fetch])  # A caller that hangs up does not cancel it.
            if token := self._decode(secret, key_id):
                return token
        if self._has_failed and not any(key_id and key.key_id == key_id for key in self._keys):
            raise Unreachable(f"cannot fetch the keys of {self._settings.issuer} to verify the token; try again later")
        raise Unauthenticated(f"the token is not signed with a key of {self._settings.issuer}; sign in again")

    def _decode(self, secret: str, key_id: str | None) -> Token | None:
        """Return a token, or None if no known key has signed it. Raises Unauthenticated for invalid claims."""
        settings = self._settings
        for key in (each for each in self._keys if key_id in (None, each.key_id)):
            try:
                claims = jwt.decode(
                    secret,
                    key,
                    [key.algorithm_name],
                    {"require": ["exp", "iat", settings.user_claim, settings.audience_claim], "verify_aud": False},
                    issuer=settings.issuer,
                    leeway=CLOCK_SKEW_S_MAX,
                )
                scope = Scope.parse(
                    claims[settings.user_claim],
                    settings.tasks,
                    settings.priority_max,
                    allow_schedules=settings.allow_schedules,
                )
                issued_ms, expires_ms = (int(1000 * float(claims[name])) for name in ("iat", "exp"))
            except jwt.InvalidSignatureError, jwt.InvalidAlgorithmError:
                continue
            except (jwt.PyJWTError, InvalidRequest, TypeError, ValueError, OverflowError) as error:
                raise Unauthenticated(f"the token is invalid ({str(error)[:200]}); sign in again") from None
            _check_audience(claims, settings)
            _check_verified(claims, settings.user_claim)
            return Token(NAME, "service", b"", issued_ms, expires_ms, replace(scope, is_sign_in=True), b"")
        return None

    async def _poll(self) -> None:
        while True:
            await self._start_fetch()
            await asyncio.sleep(FETCH_PAUSE_S if self._has_failed else REFRESH_S)

    def _start_fetch(self) -> asyncio.Task[None]:
        if self._fetch is None or self._fetch.done():
            self._fetch = self._tasks.spawn(self._update())
        return self._fetch

    async def _update(self) -> None:
        try:
            async with asyncio.timeout(FETCH_TIMEOUT_S), aiohttp.ClientSession(trust_env=True) as session:
                document = await _get(session, self._settings.jwks_url or await self._discover(session))
            if document != self._document:
                keys = jwt.PyJWKSet.from_dict(document).keys
                self._keys = [key for key in keys if key.algorithm_name in ALGORITHMS and key.public_key_use != "enc"]
                self._document = document
                self._verified.clear()
            self._has_failed = False
        except Exception as error:  # Whatever the issuer sends, the polling must go on.
            if not self._has_failed:
                _log.warning("cannot fetch the keys of %s; using any cached ones: %r", self._settings.issuer, error)
            self._has_failed = True

    async def _discover(self, session: aiohttp.ClientSession) -> str:
        """Return the URL of the keys, from OpenID Connect's metadata or else from that of RFC 8414."""
        url = urlsplit(base := self._settings.issuer.rstrip("/"))
        try:
            found = await _get(session, f"{base}/.well-known/openid-configuration")
        except ValueError:
            found = await _get(session, f"{url.scheme}://{url.netloc}/.well-known/oauth-authorization-server{url.path}")
        if found["issuer"] != self._settings.issuer:
            raise ValueError(f"it calls itself {found['issuer']!r}; set sign_in.issuer to exactly that")
        if problem := SECURE_URL.function(keys_url := str(found["jwks_uri"])):
            raise ValueError(f"its jwks_uri {keys_url!r} {problem}")
        return keys_url


def _check_audience(claims: dict[str, Any], settings: SignInSettings) -> None:
    """Raise Unauthenticated unless a token is for this app. Like `aud`, the claim may be a string or a list."""
    value = claims[settings.audience_claim]
    audiences = value if isinstance(value, list) else [value]
    if not any(each in settings.audiences for each in audiences):
        raise Unauthenticated(f"the token's `{settings.audience_claim}` claim names another app; sign in to this one")


def _check_verified(claims: dict[str, Any], user_claim: str) -> None:
    """Raise Unauthenticated if the claim that identifies the user, such as `email`, needs verification and lacks it."""
    verified = claims.get(f"{user_claim}_verified")
    if verified is None and user_claim not in _CHOSEN_BY_USERS:
        return
    if verified is not True and verified != "true":  # Some issuers send a string.
        raise Unauthenticated(f"the token's `{user_claim}_verified` claim is not true; confirm it with the issuer")


async def _get(session: aiohttp.ClientSession, url: str) -> Any:
    async with session.get(url, allow_redirects=False) as response:  # A redirect could lead to plain HTTP.
        if response.status != 200:
            raise ValueError(f"{url} answered with status {response.status}")
        body = b""
        async for chunk in response.content.iter_any():
            if len(body := body + chunk) > DOCUMENT_BYTES_MAX:
                raise ValueError(f"{url} has over {DOCUMENT_BYTES_MAX} bytes")
        return json.loads(body)
