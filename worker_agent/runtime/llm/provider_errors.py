"""Read the errors that providers report, and decide what each means for a task. It does no I/O.

An error that arrives after the status 200 gets the status that its code stands for. `_classify` then decides for both.

Pydantic AI has such rules too, but publishes only its exceptions. The meter reads a response before any client does,
also in apps without that library, so it needs the rules for the APIs that it understands. library/failures.py adds what
the library knows about other providers.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Collection, Mapping
from contextlib import suppress

from worker_agent.common.model_errors import (
    BAD_REQUEST_STATUSES,
    DETAIL_CHARS_MAX,
    ModelError,
    ModelOutage,
    ModelRefusal,
    requested_delay_s,
)

NO_CREDIT = "; the account has no credit or quota left"
"""The end of the fault, if the provider waits for a payment, or for a new day or month."""

_UNAVAILABLE_MODEL_STATUSES = (403, 404, 410)
_SPENT_QUOTA_CODES = (
    "insufficient_quota|credit_balance_exhausted|billing_hard_limit_reached"
    "|(?:spend|usage)_limit_(?:reached|exceeded)"  # OpenAI and Anthropic put a scope in front.
)
_NO_CREDIT_429 = re.compile(f"{_SPENT_QUOTA_CODES}|quotaId\\W+\\w*PerDay")
_NO_CREDIT_400 = re.compile(
    "'code': 'billing_hard_limit_reached'"
    "|'message': '(?:Your credit balance is too low|You have reached your specified (?:workspace )?API usage limits)"
)
"""With the field's name, because a 400 may quote the request."""
_STATUS_BY_CODE = {
    re.compile(f"rate_limit|too_many_requests|{_SPENT_QUOTA_CODES}"): 429,
    re.compile("server_error|overloaded|unavailable|timeout"): 500,
    re.compile("invalid_api_key|authentication_error"): 401,
    re.compile("billing_error"): 402,
    re.compile("permission_error"): 403,
    re.compile("request_too_large"): 413,
    re.compile("^invalid_|^context_length|^content_|image|policy|data_residency"): 400,
    re.compile("not_found"): 404,
}
"""The status that an error's `code` or `type` has outside a stream. The first match counts."""

_DURATION = re.compile(r"(\d+(?:\.\d+)?) ?(ms|milli|h|m|s)(?:ec|econd|second|in|inute|our)?s?(?![a-z])")
_DELAY = re.compile(rf"(?:retryDelay\W+|(?:try again|retry) (?:in|after) )((?:{_DURATION.pattern})+)", re.IGNORECASE)
"""Such as "try again in 1m2.5s", "retry after 6 seconds", or Gemini's field."""
_UNIT_S = {"ms": 0.001, "milli": 0.001, "s": 1, "m": 60, "h": 3_600}

_WORD = re.compile(r"[\w*+/=…-]+(?:\.{2,}[\w*+/=-]+)*")
_MASK = re.compile(r"\*\*|\w(?:\.\.+|…)\w")
_KEY_PART_CHARS = 6
_TOKEN_CHARS_MIN = 40
"""A word of this length is taken for a credential that we do not know, such as the session token that AWS quotes."""


def status_error(host: str, status: int, headers: Mapping[str, str], body: str, keys: Collection[str]) -> ModelError:
    """Return the exception for an HTTP error."""
    with suppress(ValueError):
        body = str(json.loads(body))
    error = _classify(f"the model endpoint at {host} returned HTTP {status}", status=status, text=body, keys=keys)
    if isinstance(error, ModelOutage):
        error.delay_s = requested_delay_s(headers, time.time()) or error.delay_s
        error.is_unanswered = True
    return error


def event_error(host: str, event: object, keys: Collection[str], *, status: int | None = None) -> ModelError:
    """Return the exception for an error that the provider has reported after the status 200.

    Args:
        host: The provider's host.
        event: The parsed event or body, or the error object in it.
        keys: The credentials to leave out of the message.
        status: The status that the error stands for, if the caller knows it.
    """
    status = status or _status_of(event)
    if status:
        fault = f"the model endpoint at {host} returned HTTP {status} inside its reply"
    else:
        fault = f"the model endpoint at {host} sent an error in its reply"
    return _classify(fault, status=status or 500, text=str(event), keys=keys)


def _classify(fault: str, *, status: int, text: str, keys: Collection[str]) -> ModelError:
    """Return the exception for a status and the provider's explanation. Only the message quotes that, not the fault."""
    rest = f": {_safe_detail(text, keys, status)}"
    if _has_no_credit(status, text):
        return _outage(fault + NO_CREDIT, rest, text)
    if status == 401:  # Providers quote a part of the rejected key, and have no more to say.
        return _outage(f"{fault}; check the API key for this provider", "", text)
    # OpenAI also uses 429 for a request that no wait lets in.
    is_rate_limit = status == 429 and "request too large" not in text.lower()
    if is_rate_limit or status == 408 or status >= 500:
        outage = _outage(fault, rest, text)
        outage.is_rate_limit = is_rate_limit
        return outage
    if status < 400:
        return ModelError.of_provider(fault, rest)
    if status == 404:
        rest += "; check the base URL and the model's name"
    refusal = ModelRefusal.of_provider(fault, rest)
    refusal.is_bad_request = status in BAD_REQUEST_STATUSES
    refusal.is_model_unavailable = status in _UNAVAILABLE_MODEL_STATUSES
    return refusal


def _outage(fault: str, rest: str, text: str) -> ModelOutage:
    outage = ModelOutage.of_provider(fault, rest)
    delays_s = [_seconds(found[1]) for found in _DELAY.finditer(text)]
    outage.delay_s = max(delays_s, default=0)
    return outage


def _seconds(duration: str) -> float:
    return sum(float(number) * _UNIT_S[unit] for number, unit in _DURATION.findall(duration.lower()))


def _status_of(event: object) -> int | None:
    """Return the HTTP status that an error's code stands for, if that is known."""
    if not isinstance(event, dict):
        return None
    if isinstance(event.get("error"), dict):
        return _status_of(event["error"])
    # The code is more exact. Some rate limits have the type "invalid_request_error".
    for field in ("code", "type"):
        code = str(event.get(field))
        if re.fullmatch("[45][0-9][0-9]", code):  # Gemini and gateways send the status itself.
            return int(code)
        for pattern, status in _STATUS_BY_CODE.items():
            if pattern.search(code):
                return status
    return None


def _has_no_credit(status: int, text: str) -> bool:
    if status == 400:
        return bool(_NO_CREDIT_400.search(text))
    if status == 429:
        return bool(_NO_CREDIT_429.search(text))
    return status == 402


def _safe_detail(text: str, keys: Collection[str], status: int) -> str:
    """Return the start of a provider's explanation, without credentials."""
    for key in filter(None, keys):
        text = text.replace(key, "[key]")
    text = re.sub(r"\bsk-[\w*-]+", "[key]", text)  # The openai package removes the key from its errors' requests.
    if status == 403:
        text = _WORD.sub(lambda word: "[key]" if _may_show_key(word[0], keys) else word[0], text)
    return " ".join(text.split())[:DETAIL_CHARS_MAX]


def _may_show_key(word: str, keys: Collection[str]) -> bool:
    """Return whether a word is masked like "ab***yz", is as long as a token, or shares a part with a key."""
    if len(word) >= _TOKEN_CHARS_MIN or _MASK.search(word):
        return True
    starts = range(len(word) - _KEY_PART_CHARS + 1)
    return any(word[start : start + _KEY_PART_CHARS] in key for start in starts for key in keys)
