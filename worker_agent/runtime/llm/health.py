"""Measure whether the model provider works, for the alerts that name it. The state belongs to the process."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from worker_agent.base.metrics import current_pool, note, record
from worker_agent.common.model_errors import ModelError, ModelRefusal

WAITING_S = 5.0
UNANSWERED_S = 30.0


@dataclass(slots=True, eq=False)
class OpenRequest:
    """A request whose reply is incomplete."""

    pool: str
    heard_at_s: float
    sent_at_s: float = field(default_factory=lambda: time.monotonic())

    def on_reply(self) -> None:
        """Record a piece of a streamed reply that has content."""
        self.heard_at_s = time.monotonic()
        if self.heard_at_s - self.sent_at_s > UNANSWERED_S:  # A stream that is about to stall has first pieces too.
            record("gpt_replies_per_min")


_open: set[OpenRequest] = set()


@contextmanager
def watch_request(host: str) -> Iterator[OpenRequest]:
    """Record provider health metrics for the request that the block sends. The dispatcher measures rate limits."""
    request = OpenRequest(current_pool.get(), time.monotonic())
    _open.add(request)
    for rate in ("gpt_replies_per_min", "gpt_errors_per_min", "gpt_throttled_per_min", "gpt_unattributed_per_min"):
        record(rate, 0)  # Otherwise a rule would see no data instead of zero.
    note("gpt_calls_unanswered", f"the model endpoint at {host} does not answer")
    try:
        yield request
    except ModelRefusal:  # The request is at fault, not the provider.
        raise
    except ModelError as error:
        if error.fault and not error.is_rate_limit:
            record("gpt_failure_percent", 100)
            note("gpt_failure_percent", error.fault)
        raise
    else:
        record("gpt_replies_per_min")
        record("gpt_failure_percent", 0)
    finally:
        _open.remove(request)


def gauges() -> list[tuple[str, str, int]]:
    """Return (pool, metric, value) for each pool with requests that wait for content."""
    now_s = time.monotonic()
    requests = list(_open)
    rows = []
    for metric, silence_s in (("gpt_calls_waiting", WAITING_S), ("gpt_calls_unanswered", UNANSWERED_S)):
        counts = Counter(request.pool for request in requests if request.heard_at_s < now_s - silence_s)
        rows += [(pool, metric, count) for pool, count in counts.items()]
    return rows
