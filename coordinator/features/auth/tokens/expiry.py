"""Find the tokens that are in use and about to expire, for the alert `token_expiring`. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import NamedTuple

from coordinator.common.model.options import DAY_S
from coordinator.features.auth.tokens.model import Token

DAY_MS = DAY_S * 1_000
IN_USE_MS = 7 * DAY_MS
"""How long a use counts. The token of a weekly job is in use."""
NOTICE_MS_MAX = 7 * DAY_MS
NOTICE_SHARE_MAX = 0.25
"""Of a token's lifetime. A token for one week must not raise the alert on its first day."""
SHORT_LIFETIME_MS = DAY_MS
"""A token that lasts no longer, such as a dashboard's session, is meant to expire."""


class TokenUse(NamedTuple):
    """A token, and when a caller last presented it or a user token that it has signed."""

    token: Token
    used_ms: int | None
    """None if that has not happened since the worker started."""


def find_expiring(uses: Iterable[TokenUse], *, started_ms: int, now_ms: int) -> list[Token]:
    """Return the tokens that need replacing, the most urgent first.

    Expired ones are included, so that the alert does not resolve at the moment when their callers begin to fail.
    """
    expiring = []
    for token, used_ms in uses:
        lifetime_ms = token.expires_ms - token.created_ms
        notice_ms = min(NOTICE_MS_MAX, NOTICE_SHARE_MAX * lifetime_ms)
        if used_ms is None:
            # It may have been used just before the start. Once it has expired, a caller would show itself by trying it.
            is_in_use = token.created_ms < started_ms and now_ms < min(started_ms + IN_USE_MS, token.expires_ms)
        else:
            is_in_use = now_ms - used_ms < IN_USE_MS
        if is_in_use and lifetime_ms > SHORT_LIFETIME_MS and token.expires_ms - now_ms <= notice_ms:
            expiring.append(token)
    return sorted(expiring, key=lambda token: (token.expires_ms, token.name))


def describe_expiry(token: Token, now_ms: int) -> str:
    """Name a token and the time of its expiry."""
    verb = "expires" if now_ms < token.expires_ms else "expired"
    time = datetime.fromtimestamp(token.expires_ms / 1_000, UTC)
    return f"token {token.name} {verb} on {time:%Y-%m-%d at %H:%M} UTC"
