"""Show that a mail was written to us, although its signature does not cover To. Pure.

Microsoft signs neither To nor Cc, so whoever has got a mail from a user could send it on to us. Such a mail counts only
if its signed subject has the link's *token*, which users know as their key. Our replies put it in their subject.

1. `check` cannot read the link. It removes everything that looks like a token from the mail, and notes a `claim`.
2. `receive` compares the claim with the link's token, and then attaches the token to the details for the replies.

The token is derived from the link's secret. So every link has one, and it ends with the link.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from dataclasses import replace

from worker_agent.channels.model import Incoming

_PREFIX = "mailkey_"
_DIGITS = 20
"""Hexadecimal, so 80 bits like a link code."""
_TOKEN = re.compile(rf" ?\[?({_PREFIX}[0-9a-f]{{{_DIGITS}}})\]?", re.IGNORECASE | re.ASCII)
"""It has no hyphen, at which a mail program might break a quoted subject."""
_CLAIM_KEY = "link_token_digests"
_TOKEN_KEY = "link_token"


def is_in(text: str) -> bool:
    """Return whether a text has anything that looks like a token."""
    return bool(_TOKEN.search(text))


def remove(text: str) -> str:
    """Return a text without anything that looks like a token."""
    return _TOKEN.sub("", text).strip()


def claim(subject: str) -> dict[str, str]:
    """Return the details of a mail that needs a token. They have digests, because a task's arguments are shown."""
    digests = [_digest(each.lower()) for each in _TOKEN.findall(subject)]
    return {_CLAIM_KEY: " ".join(digests)}


def is_needed(incoming: Incoming) -> bool:
    """Return whether only a token can show that a message was written to us."""
    return _CLAIM_KEY in incoming.details


def is_proven(incoming: Incoming, secret: str) -> bool:
    """Return whether a message that needs a token has that of the link with this secret."""
    expected = _digest(_derive(secret))
    return any(hmac.compare_digest(each, expected) for each in incoming.details[_CLAIM_KEY].split())


def reply_details(secret: str) -> dict[str, str]:
    """Return the details that put a link's token into a mail."""
    return {_TOKEN_KEY: _derive(secret)}


def attach(incoming: Incoming, secret: str) -> Incoming:
    """Return a message whose replies will carry the link's token, if it has needed one."""
    if not is_needed(incoming):
        return incoming
    return replace(incoming, details=incoming.details | reply_details(secret))


def attached(details: dict[str, str]) -> str:
    """Return the token that a reply must carry, or ""."""
    return details.get(_TOKEN_KEY, "")


def _derive(secret: str) -> str:
    return _PREFIX + hmac.digest(secret.encode(), b"link token", "sha256").hex()[:_DIGITS]


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()
