"""Limit the rate of each user's requests. Pure.

Admission control decides only about turns. Reads, refusals and requests that start nothing take time from the same
event loop, so without this limit one user's flood would look like an overload, and other users' turns would be refused.
"""

from __future__ import annotations

from collections import OrderedDict

BURST_REQUESTS = 200
REQUESTS_PER_S = 20
WAIT_S_MAX = 5.0
"""The longest that a request waits. That makes room for 100, as many as a browser sends at once over HTTP/2."""
USERS_MAX = 10_000
"""How many users are remembered. The one who has been silent for longest is forgotten, and gets a new burst."""


class RequestPacer:
    """A leaky bucket for each user. It goes by the user, so a new token gives no new burst."""

    def __init__(self) -> None:
        self._drained_at_s: OrderedDict[str, float] = OrderedDict()
        """When each user's bucket will be empty. The user of the latest request is last."""

    def reserve(self, user: str, now_s: float) -> float | None:
        """Count a request, and return how long it must wait. Return None if it is refused, which does not count."""
        drained_at_s = max(now_s, self._drained_at_s.pop(user, now_s))
        with_request_s = drained_at_s + 1 / REQUESTS_PER_S
        wait_s = max(0.0, with_request_s - now_s - BURST_REQUESTS / REQUESTS_PER_S)
        is_refused = wait_s > WAIT_S_MAX
        self._drained_at_s[user] = drained_at_s if is_refused else with_request_s
        if len(self._drained_at_s) > USERS_MAX:
            self._drained_at_s.popitem(last=False)
        return None if is_refused else wait_s
