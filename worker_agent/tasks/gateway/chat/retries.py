"""Decide which chat requests are one turn. Pure.

The official clients repeat a request after a lost connection, with a count of their retries but no idempotency key.
Nothing ties such a retry to its original, which may be lost, running or still on its way, and a user can say "yes"
twice. Any guess would sometimes repeat a turn or drop a message, so the retry is refused.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from coordinator.fleet.tasks.edge.model import PROXY_KEY_PREFIX
from worker_agent.tasks.gateway.chat.request import InvalidParameter


def has_own_key(headers: Mapping[str, str]) -> bool:
    """Return whether the client sent an Idempotency-Key. One that a proxy has added changes with every retry."""
    key = headers.get("Idempotency-Key", "")
    return bool(key) and not key.startswith(PROXY_KEY_PREFIX)


def check_retry(headers: Mapping[str, str]) -> None:
    """Raise InvalidParameter for a retry without a key."""
    if headers.get("X-Stainless-Retry-Count", "0") != "0" and not has_own_key(headers):
        raise InvalidParameter(
            "this is an automatic retry, and the first request may have started a turn; look for it with GET /v1/tasks "
            "before you send the message again, or give each message an Idempotency-Key header to make retries safe",
            code="ambiguous_retry",
        )


def turn_key(headers: Mapping[str, str], digest: str) -> str:
    """Return the idempotency key of a request's task, or ""."""
    key = headers.get("Idempotency-Key", "")
    return key and f"chat/{digest}/{hashlib.sha256(key.encode(errors='replace')).hexdigest()}"
