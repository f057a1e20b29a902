"""Limit the rate of each user's requests, and of the work that they cause. No I/O.

Admission control decides only about turns. Reads, refusals and requests that start nothing take time from the same
event loop, so without these limits one user's flood would look like an overload, and other users' turns would be
refused.

Work is estimated from sizes, in seconds of the loop. It is never measured, so a busy machine charges nobody more.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from coordinator.common.runtime.token_bucket import TokenBucket

BURST_REQUESTS = 200
REQUESTS_PER_S = 20
WAIT_S_MAX = 5.0
"""The longest that a request waits. So 100 can queue, as many as a browser sends at once over HTTP/2."""
USERS_MAX = 10_000
"""How many users are remembered. The one who has been silent for longest is forgotten, and gets a new burst."""

LOOP_SHARE = 0.05
"""The share of the loop that one user's work may take. That is 5 MB or 25,000 JSON values a second."""
BURST_WORK_S = 0.25
BYTE_WORK_S = 10e-9
VALUE_WORK_S = 2e-6
"""Parsing or encoding a JSON value, with the object that stands for it."""
CALL_WORK_S = 500e-6
"""Both ends of a call to the user's owner."""
ROW_WORK_S = 15e-6
"""Reading one event, task or thread of a page."""


def _bucket_per_user(per_s: float, *, burst: float) -> Callable[[str], TokenBucket]:
    """Return a function that finds a user's bucket. It goes by the user, so a new access token gives no new burst."""
    return lru_cache(USERS_MAX)(lambda _user: TokenBucket(per_s, burst))


class RequestPacer:
    """Counts each user's requests."""

    def __init__(self) -> None:
        self._bucket_of = _bucket_per_user(REQUESTS_PER_S, burst=BURST_REQUESTS - 1)  # The last one passes on credit.

    def reserve(self, user: str, now_s: float) -> float | None:
        """Count a request, and return how long it must wait. Return None if it is refused, which does not count."""
        bucket = self._bucket_of(user)
        wait_s = bucket.take(now_s)
        if wait_s > WAIT_S_MAX:
            bucket.refund(1)
            return None
        return wait_s


class WorkPacer:
    """Counts each user's work."""

    def __init__(self) -> None:
        self._bucket_of = _bucket_per_user(LOOP_SHARE, burst=BURST_WORK_S)

    def charge(self, user: str, work_s: float, now_s: float) -> float:
        """Count some work, and return how long it must wait for the user's earlier work."""
        return self._bucket_of(user).take(now_s, work_s)
