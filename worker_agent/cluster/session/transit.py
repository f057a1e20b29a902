"""Estimate how long the leader's messages were delayed in transit.

Monotonic clocks on different machines share only their rate, so delay is measured relative to the fastest recent
message. With two lease grants per second, that message's delay is close to zero. NTP uses the same minimum filter
(RFC 5905, section 10).
"""

from __future__ import annotations

import math

from coordinator.api.v1 import session_pb2
from coordinator.common.model import Monotonic

WINDOW_S = 1.0
"""Length of a sampling window. Delay is measured against the fastest message of the current and previous windows.

If this machine's clock pauses, cron launches start early by that amount until the older samples expire.
"""


class DelayEstimator:
    """Estimates message delay on one stream."""

    def __init__(self) -> None:
        self._window_start = Monotonic(-math.inf)
        self._offset_s_min = self._previous_offset_s_min = math.inf
        """Minimum clock offset in the current and the previous window."""

    def observe(self, now: Monotonic, response: session_pb2.OpenResponse) -> None:
        """Record a received message. For a dispatch, subtract the estimated delay from `start_in_ms`."""
        if not response.leader_clock_us:
            return
        if now - self._window_start > WINDOW_S:
            self._window_start = now
            self._offset_s_min, self._previous_offset_s_min = math.inf, self._offset_s_min
        offset_s = now - response.leader_clock_us / 1e6
        self._offset_s_min = min(self._offset_s_min, offset_s)
        if response.launch_dispatch.start_in_ms:
            delay_ms = int((offset_s - min(self._offset_s_min, self._previous_offset_s_min)) * 1_000)
            response.launch_dispatch.start_in_ms = max(0, response.launch_dispatch.start_in_ms - delay_ms)
