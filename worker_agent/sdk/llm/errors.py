"""Decide what a provider's HTTP error means for a task."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime

from worker_agent.sdk.errors import PermanentError, RetryAfter, Throttled

DELAY_S_MAX = 300.0
"""Bounds the harm of a wrong Retry-After, which pauses a whole pool."""


class ModelError(Exception):
    """The model endpoint failed or could not be reached. The task is retried with backoff."""


def error_for_status(status: int, detail: str, delay_s: float | None, backoff_s: float) -> Exception | Throttled:
    """Return the exception for an HTTP error, given the provider's message and the delay that it asked for."""
    message = f"the model endpoint returned HTTP {status}: {detail}"
    # OpenAI also uses 429 for two conditions that waiting cannot fix.
    if status in (400, 413, 422) or (status == 429 and "request too large" in detail.lower()):
        return PermanentError(message)
    if status == 429 and "insufficient_quota" not in detail:
        return Throttled(delay_s or backoff_s, message, pool=True)
    if status in (401, 403):  # Providers quote a part of the rejected key, so leave out their message.
        return ModelError(f"the model endpoint returned HTTP {status}; check OPENAI_API_KEY or llm.api_key_file")
    if status == 404:
        return ModelError(f"{message}; check llm.base_url and llm.model")
    return RetryAfter(delay_s, message) if delay_s else ModelError(message)


def requested_delay_s(headers: Mapping[str, str], now_unix_s: float) -> float | None:
    """Return the delay that response headers ask for, or None if it is missing or invalid."""
    delay_s = 0.0
    with suppress(KeyError, ValueError, OverflowError):
        delay_s = parsedate_to_datetime(headers["retry-after"]).timestamp() - now_unix_s
    with suppress(KeyError, ValueError):
        delay_s = float(headers["retry-after"])
    with suppress(KeyError, ValueError):
        delay_s = float(headers["retry-after-ms"]) / 1000
    return min(delay_s, DELAY_S_MAX) if delay_s > 0 else None
