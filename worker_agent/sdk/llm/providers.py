"""The path of every model call, from `ctx.llm`, its proxy or another client: rate limits, the meter, and metrics."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from urllib.parse import urlsplit

from worker_agent.sdk.errors import Throttled
from worker_agent.sdk.llm.errors import error_for_status, requested_delay_s
from worker_agent.sdk.llm.pauses import ModelPauses
from worker_agent.sdk.llm.reading import Reading
from worker_agent.sdk.metering.call import ModelRequest
from worker_agent.sdk.metering.meter import Meter
from worker_agent.sdk.metrics import record

DETAIL_CHARS_MAX = 600


class Providers:
    """What a process knows about model providers. Use it on the event loop."""

    def __init__(self) -> None:
        self._pauses = ModelPauses()

    @asynccontextmanager
    async def call(self, meter: Meter, reading: Reading) -> AsyncIterator[None]:
        """Charge and measure the request that the block sends and reads into `reading`.

        Raises:
            Throttled: The model is paused. See also `Meter.call`.
        """
        request = reading.request
        if left_s := self._pauses.left_s(_pause_key(request), time.monotonic()):
            reason = f"the model endpoint at {host_of(request)} returned HTTP 429 for {request.model} a moment ago"
            raise Throttled(left_s, reason, pool=True)
        async with meter.call(request, reading.response):
            started_s = time.perf_counter()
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
            self._pauses.on_success(_pause_key(request))

    def on_refusal(
        self, request: ModelRequest, status: int, headers: Mapping[str, str], detail: str
    ) -> Exception | Throttled:
        """Return the exception for an HTTP error, and pause the model if that is a rate limit."""
        key, now_s = _pause_key(request), time.monotonic()
        backoff_s = self._pauses.backoff_s(key, now_s) if status == 429 else 0
        failure = error_for_status(host_of(request), status, detail, requested_delay_s(headers, time.time()), backoff_s)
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


def _pause_key(request: ModelRequest) -> str:
    return f"{urlsplit(request.url).netloc} {request.model}"
