"""The retry policy: which errors to retry, when, and how often. Time and randomness are injected.

Exponential backoff with full jitter (Brooker 2015) keeps clients from retrying in lockstep. A per-client budget keeps
retries from dominating the load during a long outage.
"""

from __future__ import annotations

from coordinator.common.model import errors
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.token_bucket import TokenBucket

WAIT_S_FIRST = 0.05
WAIT_S_MAX = 1.0
BUDGET_TOKENS = 20.0
BUDGET_TOKENS_PER_S = 2.0
"""Refill rate of a client's retry budget. A retry costs one token, and BUDGET_TOKENS is the largest burst."""
RETRY_RESERVE_S = 0.25


def may_retry(error: CoordinatorError) -> bool:
    """Return whether a retry is safe and may succeed.

    Every mutation carries a request ID and is applied at most once, so unknown outcomes are retryable. Refusals are
    not.
    """
    return isinstance(
        error,
        errors.NotLeader
        | errors.NoLeader
        | errors.NotPrimary
        | errors.TooFewReplicas
        | errors.Expired
        | errors.Overloaded
        | errors.Unreachable
        | errors.OutcomeUnknown
        | errors.TimedOut,
    )


def can_wait(wait_s: float, left_s: float, timeout_s: float) -> bool:
    """Return whether a call that has `left_s` of its `timeout_s` can wait and still finish a retry.

    A retry just before the deadline would time out, and so turn a write's definite failure into an unknown outcome.
    """
    return wait_s + min(RETRY_RESERVE_S, timeout_s / 4) < left_s


class RetryBudget:
    """Limits the rate of a client's retries."""

    def __init__(self, tokens_max: float = BUDGET_TOKENS, tokens_per_s: float = BUDGET_TOKENS_PER_S) -> None:
        self._bucket = TokenBucket(tokens_per_s, burst=tokens_max - 1)  # The last one is taken on credit.

    def take(self, now_s: float) -> bool:
        """Spend one token. Return False if none is left."""
        if self._bucket.delay_s(now_s):
            return False
        self._bucket.take(now_s)
        return True
