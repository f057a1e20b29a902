"""Meter every model call and record its metrics, whether it comes from `ctx.llm`, its proxy or another client."""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from cachetools import LRUCache

from coordinator.common.model.usage import Usage
from worker_agent.base.metrics import record
from worker_agent.common.model_errors import ModelError
from worker_agent.runtime.llm.reading import PartialReply
from worker_agent.runtime.metering.call import ModelRequest
from worker_agent.runtime.metering.meter import Meter, OpenCall

_log = logging.getLogger("task")

KEYS_MAX = 4_096
HEALTHY_TOKENS_PER_S = 30
"""The output speed assumed when estimating the latency of a non-streamed call. It is slow for a hosted model."""


@dataclass(frozen=True)
class KeyOwner:
    """The API keys that a request carries, and whether they belong to the operator."""

    keys: frozenset[str] = field(repr=False)
    is_shared: bool = True
    """Whether the keys are the operator's. A user's own key must not raise the operator's alerts."""


@dataclass(frozen=True)
class RequestShape:
    """The cache key for requests in which a server refuses `include_usage`.

    It has the request's field names, because Azure refuses some options only together with certain other fields.
    """

    url: str
    model: str
    field_names: frozenset[str]


class Providers:
    """Meters and times a process's model calls, and tracks who uses each API key. Use it on the event loop."""

    def __init__(self) -> None:
        self._sole_users: LRUCache[int, str] = LRUCache(KEYS_MAX)
        """Maps the hash of a host and its API keys to their only user, or to "" if the keys are shared."""
        self.refusing_usage: set[RequestShape] = set()
        """The requests in which `include_usage` is refused. Any thread may look one up, or add one."""

    def note_user(self, request: ModelRequest, account: KeyOwner, user: str) -> bool:
        """Record who uses an account, and return whether its failures concern the operator.

        One user's own key must not raise an alert. A key that the app fetches itself, as from a vault, must.
        """
        key = hash((host_of(request), account.keys))
        if account.is_shared or self._sole_users.setdefault(key, user) != user:
            self._sole_users[key] = ""
        return not self._sole_users[key]

    @asynccontextmanager
    async def call(self, meter: Meter, reading: PartialReply, sent_at_s: float = 0) -> AsyncIterator[OpenCall]:
        """Meter and time the request that the block sends. `sent_at_s` is its `perf_counter` time if already sent."""
        request = reading.request
        async with meter.call(request, reading.response, is_sent=bool(sent_at_s)) as call:
            started_s = sent_at_s or time.perf_counter()
            try:
                yield call
            except Exception as error:
                is_limited = isinstance(error, ModelError) and error.is_rate_limit
                record("gpt_throttled_per_min" if is_limited else "gpt_errors_per_min")
                raise
            finally:
                ended_s = time.perf_counter()
                if reading.is_charged:  # Timeouts count. Refusals do not, or a failing provider would look fast.
                    record_usage(reading.usage())
                    record("gpt_response_time", 1000 * (ended_s - started_s))
                    record("gpt_thinking_time", 1000 * ((reading.answered_at_s or ended_s) - started_s))
                    if not reading.has_reasoned_silently:  # Otherwise nobody knows when the model began.
                        record("gpt_latency", 1000 * _latency_s(reading, started_s, ended_s))
                if reading.answered_at_s:
                    record("gpt_first_token_time", 1000 * (reading.answered_at_s - started_s))
            if request.operation == "chat" and request.parameters.get("stream") and not reading.counted:
                _log.warning(
                    "the stream of %s had no usage, so the call is charged an estimate; set `include_usage` in its "
                    "`stream_options` if the request is signed, and otherwise call this server without streaming",
                    request.model,
                )


def _latency_s(reading: PartialReply, started_s: float, ended_s: float) -> float:
    """Return the seconds until the model's first output.

    Without a stream, this is the call's duration less the time to write its output at `HEALTHY_TOKENS_PER_S`.
    """
    if reading.began_at_s:
        return reading.began_at_s - started_s
    written_tokens = reading.usage().output_tokens if reading.is_counted else 0
    return max(0, ended_s - started_s - written_tokens / HEALTHY_TOKENS_PER_S)


def host_of(request: ModelRequest) -> str:
    """Return the name of the provider's host."""
    return urlsplit(request.url).hostname or ""


def record_usage(usage: Usage) -> None:
    """Record the tokens of a call. Its cached share is weighted by its input, so that short calls do not skew it."""
    record("gpt_tokens_per_min", usage.tokens)
    if usage.input_tokens:
        cached_percent = 100 * usage.cached_tokens / usage.input_tokens
        record("gpt_cached_input_percent", cached_percent, weight=round(usage.input_tokens))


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
