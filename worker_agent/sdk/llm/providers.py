"""The path of every model call, from `ctx.llm`, its proxy or another client: rate limits, the meter, and metrics."""

from __future__ import annotations

import hashlib
import logging
import os
import re
import time
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

from cachetools import LRUCache

from worker_agent.sdk.errors import Throttled
from worker_agent.sdk.llm.errors import ModelError, error_for_status, requested_delay_s
from worker_agent.sdk.llm.pauses import ModelPauses
from worker_agent.sdk.llm.reading import Reading
from worker_agent.sdk.metering.call import ModelRequest
from worker_agent.sdk.metering.meter import Meter
from worker_agent.sdk.metrics import record

_log = logging.getLogger("task")

DETAIL_CHARS_MAX = 600
KEYS_MAX = 4_096
_KEY_HEADERS = ("authorization", "x-api-key", "api-key", "x-goog-api-key")
_AWS_KEY = re.compile(r"Credential=(\w+)/")


@dataclass(frozen=True)
class Account:
    """Whose rate limit a request counts against."""

    keys: frozenset[str] = field(repr=False)
    is_shared: bool = True
    """Whether the keys are the operator's. A user's own key must not hold back other users."""


def keys_of(request: Any) -> frozenset[str]:
    """Return the credentials of an HTTP request. Of an AWS signature, that is the id of its access key."""
    values = [request.url.params.get("key"), *map(request.headers.get, _KEY_HEADERS)]
    return frozenset(aws[1] if (aws := _AWS_KEY.search(each)) else each.split(" ")[-1] for each in values if each)


def environment_keys() -> set[str]:
    """Return the credentials that the operator has put in the environment."""
    return {os.environ.get(name, "") for name in os.environ if name.endswith(("_KEY", "_KEY_ID", "_TOKEN", "_BEDROCK"))}


class Providers:
    """What a process knows about model providers. Use it on the event loop."""

    def __init__(self) -> None:
        self._pauses = ModelPauses()
        self._sole_users: LRUCache[int, str] = LRUCache(KEYS_MAX)
        """The only user of each host and key, by their hash, or "" if there are several."""

    def note_user(self, request: ModelRequest, account: Account, user: str) -> bool:
        """Record who uses an account, and return whether its failures concern the operator.

        One user's own key must not raise an alert. A key that the app fetches itself, as from a vault, must.
        """
        key = hash((host_of(request), account.keys))
        if account.is_shared or self._sole_users.setdefault(key, user) != user:
            self._sole_users[key] = ""
        return not self._sole_users[key]

    @asynccontextmanager
    async def call(self, meter: Meter, reading: Reading, account: Account, sent_at_s: float = 0) -> AsyncIterator[None]:
        """Charge and measure the request that the block sends, or that was sent at a `perf_counter`, into `reading`.

        Raises:
            Throttled: The model is paused. See also `Meter.call`.
        """
        request, key = reading.request, _pause_key(reading.request, account)
        if not sent_at_s and (left_s := self._pauses.left_s(key, time.monotonic())):
            reason = f"the model endpoint at {host_of(request)} returned HTTP 429 for {request.model} a moment ago"
            raise Throttled(left_s, reason, pool=account.is_shared)
        async with meter.call(request, reading.response, is_sent=bool(sent_at_s)):
            started_s = sent_at_s or time.perf_counter()
            try:
                yield
            except (Exception, Throttled) as error:
                record("gpt_throttled_per_min" if isinstance(error, Throttled) else "gpt_errors_per_min")
                raise
            finally:
                ended_s = time.perf_counter()
                if reading.is_billable:  # Timeouts count. Refusals do not, or a failing provider would look fast.
                    record("gpt_tokens_per_min", reading.usage().tokens)
                    record("gpt_response_time", 1000 * (ended_s - started_s))
                    record("gpt_thinking_time", 1000 * ((reading.answered_at_s or ended_s) - started_s))
                if reading.answered_at_s:
                    record("gpt_first_token_time", 1000 * (reading.answered_at_s - started_s))
            self._pauses.on_success(key)
            if request.operation == "chat" and request.parameters.get("stream") and not reading.counted:
                _log.warning(
                    "the stream of %s had no usage, so the call is charged an estimate; set `include_usage` in its "
                    "`stream_options`, or `stream_usage=True` in LangChain",
                    request.model,
                )

    def on_refusal(
        self, request: ModelRequest, account: Account, status: int, headers: Mapping[str, str], detail: str
    ) -> Exception | Throttled:
        """Return the exception for an HTTP error, and pause the model for the account if that is a rate limit."""
        key, now_s = _pause_key(request, account), time.monotonic()
        backoff_s = self._pauses.backoff_s(key, now_s) if status == 429 else 0
        delay_s = requested_delay_s(headers, time.time())
        failure = error_for_status(host_of(request), status, detail, delay_s, backoff_s, account.is_shared)
        if isinstance(failure, Throttled):
            self._pauses.extend(key, now_s, failure.delay_s)
        return failure


def host_of(request: ModelRequest) -> str:
    """Return the name of the provider's host."""
    return urlsplit(request.url).hostname or ""


def safe_detail(message: str, keys: Iterable[str]) -> str:
    """Return a provider's message as one short line without API keys."""
    for key in filter(None, keys):
        message = message.replace(key, "[key]")
    return " ".join(message.split())[:DETAIL_CHARS_MAX]


def request_failure(request: ModelRequest, account: Account, message: str) -> ModelError:
    """Return the exception for a request that failed without an HTTP error."""
    detail = safe_detail(message, account.keys)
    return ModelError(f"the request to the model endpoint at {host_of(request)} failed: {detail}")


def record_rate_limit(headers: Mapping[str, str]) -> None:
    """Record the most used of the rate limits that the headers of a response report."""
    shares = []
    for pattern in ("x-ratelimit-{part}-{kind}", "anthropic-ratelimit-{kind}-{part}"):
        for kind in ("requests", "tokens"):
            with suppress(KeyError, ValueError, ZeroDivisionError):
                remaining = float(headers[pattern.format(part="remaining", kind=kind)])
                shares.append(1 - remaining / float(headers[pattern.format(part="limit", kind=kind)]))
    if shares:
        record("gpt_rate_limit_percent", 100 * max(shares))


def _pause_key(request: ModelRequest, account: Account) -> str:
    digest = hashlib.sha256(repr(sorted(account.keys)).encode()).hexdigest()
    return f"{urlsplit(request.url).netloc} {request.model} {digest}"
