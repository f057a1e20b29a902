"""Decide what a provider's HTTP error means for a task."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime

from coordinator.features.tasks.waits import WAIT_S_MAX
from worker_agent.sdk.errors import PermanentError, RetryAfter, Throttled

_FAULT = re.compile(
    r"the (?:request to the )?model endpoint at [\w.:-]{0,253} "
    r"(?:returned HTTP \d{3}|reports that the account has no credit left|sent an invalid response"
    r"|failed(?:: Request timed out)?)"
    r"|the model's stream ended early"
)
_NO_CREDIT_400 = re.compile("'code': 'billing_hard_limit_reached'|'message': 'Your credit balance is too low")
"""With the field's name, because a 400 may quote the request."""


class ModelError(Exception):
    """The model endpoint failed or could not be reached. The task is retried with backoff."""


def describe_fault(message: str) -> str:
    """Return the part of an error that names the provider and its fault, or "". The rest may quote a prompt."""
    return found[0] if (found := _FAULT.search(message[:400])) else ""


def error_for_status(
    host: str, status: int, detail: str, delay_s: float | None, backoff_s: float, is_shared: bool
) -> Exception | Throttled:
    """Return the exception for an HTTP error, given the provider's message and the delay that it asked for.

    A rate limit throttles the whole pool only if the key `is_shared` by all users.
    """
    message = f"the model endpoint at {host} returned HTTP {status}: {detail}"
    # OpenAI also uses 429 for two conditions that waiting cannot fix.
    if has_no_credit := _has_no_credit(status, detail):
        message = f"the model endpoint at {host} reports that the account has no credit left (HTTP {status}): {detail}"
    elif status in (400, 413, 422) or (status == 429 and "request too large" in detail.lower()):
        return PermanentError(message)
    if status in (401, 403):  # Providers quote a part of the rejected key, so leave out their message.
        message = f"the model endpoint at {host} returned HTTP {status}; check OPENAI_API_KEY or llm.api_key_file"
    elif status == 404:
        message += "; check llm.base_url and llm.model"
    if delay_s and delay_s > WAIT_S_MAX:
        return PermanentError(f"{message}; it asks for a delay of {delay_s:g} s, but a task waits at most 366 days")
    if status == 429 and not has_no_credit:
        return Throttled(delay_s or backoff_s, message, pool=is_shared)
    return RetryAfter(delay_s, message) if delay_s else ModelError(message)


def _has_no_credit(status: int, detail: str) -> bool:
    if status == 400:
        return bool(_NO_CREDIT_400.search(detail))
    return status == 402 or (status == 429 and "insufficient_quota" in detail)


def requested_delay_s(headers: Mapping[str, str], now_unix_s: float) -> float | None:
    """Return the delay that response headers ask for, or None if it is missing or invalid."""
    delay_s = 0.0
    with suppress(KeyError, ValueError, OverflowError):
        delay_s = parsedate_to_datetime(headers["retry-after"]).timestamp() - now_unix_s
    with suppress(KeyError, ValueError):
        delay_s = float(headers["retry-after"])
    with suppress(KeyError, ValueError):
        delay_s = float(headers["retry-after-ms"]) / 1000
    return delay_s if delay_s > 0 else None
