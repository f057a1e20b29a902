"""Verify the push requests of Google Pub/Sub, which also carry Gmail's notifications."""

from __future__ import annotations

import asyncio
import base64
import json
import math
import time
from typing import Any

from coordinator.common.model.errors import Forbidden, InvalidRequest, Unreachable
from coordinator.common.model.extras import requires_extra
from coordinator.common.runtime.shielding import shield
from worker_agent.webhooks.model import Verifier, WebhookRequest

CERTIFICATES_URL = "https://www.googleapis.com/oauth2/v1/certs"
ISSUERS = ("https://accounts.google.com", "accounts.google.com")
REFRESH_S = 3_600.0
KEEP_S = 86_400.0
"""How long the keys are used while they cannot be refreshed."""
FETCH_PAUSE_S = 30.0
"""Anyone can send a token with an unknown key, so this limits the fetches."""
FETCH_TIMEOUT_S = 4.0
CLOCK_SKEW_S = 60


class GooglePubSub(Verifier):
    """Accepts the pushes of subscriptions that authenticate as one service account, without payload unwrapping."""

    def __init__(self, *, audience: str, service_account: str, certificates_url: str = CERTIFICATES_URL) -> None:
        """Create a verifier.

        Args:
            audience: The subscription's audience. Unless you have set one, it is the URL of the push endpoint.
            service_account: The email address of the subscription's service account.
            certificates_url: Where Google's keys are, for a test or a mirror.

        Raises:
            ValueError: An argument is empty.
            ConfigError: The webhooks extra is not installed.
        """
        with requires_extra("webhooks", "GooglePubSub"):
            from google.auth import jwt
        if not audience or not service_account:
            raise ValueError("GooglePubSub needs an audience and a service_account; copy them from the subscription")
        self._jwt: Any = jwt
        self._audience = audience
        self._service_account = service_account
        self._certificates_url = certificates_url
        self._certificates: dict[str, str] = {}
        self._fetched_at_s = self._tried_at_s = -math.inf
        self._fetch: asyncio.Task[None] | None = None

    def credential(self) -> object:
        """Return the audience and the service account."""
        return self._audience, self._service_account

    async def verify(self, request: WebhookRequest) -> str:
        """Return the subscription and message id.

        Args:
            request: The request as it arrived.

        Raises:
            Forbidden: The request is not genuine.
            InvalidRequest: The body is not a Pub/Sub message.
            Unreachable: Google's keys cannot be fetched.
        """
        refusal = Forbidden("the token is missing, expired or not for this audience and service account")
        token = request.headers.get("authorization", "").partition(" ")[2]
        try:
            key_id = str(self._jwt.decode_header(token)["kid"])
        except Exception:  # The library raises many kinds for malformed input.
            raise refusal from None
        certificate = await self._find_certificate(key_id)
        try:
            claims = self._jwt.decode(
                token, {key_id: certificate}, audience=self._audience, clock_skew_in_seconds=CLOCK_SKEW_S
            )
        except Exception:
            raise refusal from None
        # Anyone can get a token from Google for any audience, so only the account identifies the sender.
        is_sender = claims.get("email") == self._service_account and claims.get("email_verified") is True
        if not is_sender or claims.get("iss") not in ISSUERS:
            raise refusal
        try:
            push = request.json()
            return f"{push['subscription']}/{push['message']['messageId']}"
        except KeyError, TypeError:
            raise InvalidRequest("the body is not a Pub/Sub message; turn off payload unwrapping") from None

    @staticmethod
    def data(request: WebhookRequest) -> bytes:
        """Return the data of a verified request's message. Gmail's is JSON with `emailAddress` and `historyId`.

        Args:
            request: The verified request.
        """
        encoded = request.json()["message"].get("data", "")
        # Google's JSON allows both alphabets, with or without padding.
        return base64.b64decode(encoded.replace("-", "+").replace("_", "/") + "==")

    async def _find_certificate(self, key_id: str) -> str:
        now_s = time.monotonic()
        if now_s - self._fetched_at_s > KEEP_S:
            self._certificates = {}
        is_known = key_id in self._certificates
        is_due = not is_known or now_s - self._fetched_at_s > REFRESH_S
        starts_fetch = is_due and now_s - self._tried_at_s > FETCH_PAUSE_S
        if starts_fetch:
            self._tried_at_s, self._fetch = now_s, asyncio.create_task(self._refresh())
        # Other requests with unknown keys do not wait, because they would hold up the genuine ones.
        if self._fetch and not is_known and (starts_fetch or not self._certificates):
            await shield(self._fetch)
        if not self._certificates:
            raise Unreachable(f"cannot fetch Google's keys from {self._certificates_url}; check the network")
        if key_id not in self._certificates:
            raise Forbidden("the token is not signed with one of Google's keys")
        return self._certificates[key_id]

    async def _refresh(self) -> None:
        import urllib.request
        from http.client import HTTPException

        def download() -> dict[str, str]:
            with urllib.request.urlopen(self._certificates_url, timeout=FETCH_TIMEOUT_S) as response:
                return dict(json.load(response))

        try:
            self._certificates = await asyncio.to_thread(download)
        except OSError, HTTPException, ValueError, TypeError:
            return  # The old keys stay in use. Without any, requests report the failure.
        self._fetched_at_s = time.monotonic()
