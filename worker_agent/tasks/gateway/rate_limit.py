"""Limit the rate of each user's requests, and of the work that they cause. No I/O.

Admission control decides only about turns. Reads, refusals and requests that start nothing take time from the same
event loop, so without these limits one user's flood would look like an overload, and other users' turns would be
refused.

Work is estimated from sizes, in seconds of the loop. It is never measured, so a busy machine charges nobody more.
"""

from __future__ import annotations

from collections import OrderedDict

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


class _Buckets:
    """A leaky bucket for each user. It goes by the user, so a new token gives no new burst."""

    def __init__(self) -> None:
        self._drained_at_s: OrderedDict[str, float] = OrderedDict()
        """When each user's bucket will be empty. The user of the latest request is last."""

    def _store(self, user: str, drained_at_s: float) -> None:
        self._drained_at_s[user] = drained_at_s
        if len(self._drained_at_s) > USERS_MAX:
            self._drained_at_s.popitem(last=False)


class RequestPacer(_Buckets):
    """Counts each user's requests."""

    def reserve(self, user: str, now_s: float) -> float | None:
        """Count a request, and return how long it must wait. Return None if it is refused, which does not count."""
        drained_at_s = max(now_s, self._drained_at_s.pop(user, now_s))
        with_request_s = drained_at_s + 1 / REQUESTS_PER_S
        wait_s = max(0.0, with_request_s - now_s - BURST_REQUESTS / REQUESTS_PER_S)
        is_refused = wait_s > WAIT_S_MAX
        self._store(user, drained_at_s if is_refused else with_request_s)
        return None if is_refused else wait_s


class WorkPacer(_Buckets):
    """Counts each user's work."""

    def charge(self, user: str, work_s: float, now_s: float) -> float:
        """Count some work, and return how long it must wait.

        It waits only for earlier work. So work that is larger than a burst can be done too, and delays what follows.
        """
        drained_at_s = max(now_s, self._drained_at_s.pop(user, now_s))
        self._store(user, drained_at_s + work_s / LOOP_SHARE)
        return max(0.0, drained_at_s - now_s - BURST_WORK_S / LOOP_SHARE)
