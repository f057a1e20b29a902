"""Decide whether the error that ends an attempt is an outage."""

from __future__ import annotations

from worker_agent.sdk.errors import Outage
from worker_agent.sdk.replay.failures import is_replayed


def find_outage(error: BaseException) -> Outage | None:
    """Return the outage that an error stands for, if any."""
    return error if isinstance(error, Outage) and not is_replayed(error) else None
