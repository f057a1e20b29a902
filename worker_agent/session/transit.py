"""How long a message of the leader was on its way. Reads no clock.

The clocks of two machines have nothing in common but their rate, so what can be seen is only how much longer a message
took than the quickest of late: the others waited in queues, or for a processor. That quickest one took next to nothing,
as heartbeats are answered twice a second. (NTP takes the sample with the least delay for the same reason: RFC 5905,
section 10.)
"""

from __future__ import annotations

import math

from coordinator.api.v1 import session_pb2
from coordinator.model import Monotonic

MEMORY_S = 1.0
"""A quick message counts for once or twice so long: a machine that was stopped for a moment is behind from then on, and
runs start too early by that until the messages of before are forgotten."""


class Transit:
    """Of the messages of one stream."""

    def __init__(self) -> None:
        self._begun_at = Monotonic(-math.inf)
        self._least_s = self._least_before_s = math.inf
        """Smallest difference between the clocks that was seen since `_begun_at`, and in the time before that."""

    def take(self, now: Monotonic, response: session_pb2.OpenResponse) -> None:
        """Takes in a message that has just come; a launch that it orders starts sooner by what it was on its way."""
        if not response.leader_clock_us:
            return
        if now - self._begun_at > MEMORY_S:
            self._begun_at = now
            self._least_s, self._least_before_s = math.inf, self._least_s
        difference_s = now - response.leader_clock_us / 1e6
        self._least_s = min(self._least_s, difference_s)
        if response.launch_order.start_in_ms:
            delay_ms = int((difference_s - min(self._least_s, self._least_before_s)) * 1_000)
            response.launch_order.start_in_ms = max(0, response.launch_order.start_in_ms - delay_ms)
