"""Limit the replies to strangers, which count against the same rate limit at the provider as those to users. No I/O."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

WINDOW_S = 60
GREETINGS_MAX = 20
SENDER_GREETINGS_MAX = 3
"""The most greetings per `WINDOW_S` to all unlinked senders together, and to each one.

Telegram lets a bot send about 30 messages a second.
"""


class _Greeting(NamedTuple):
    address: str
    sent_s: float


class Greetings:
    """The recent greetings of one process. They are only in memory, so that a stranger leaves no state."""

    def __init__(self) -> None:
        self._recent: deque[_Greeting] = deque()

    def take(self, address: str, now_s: float) -> bool:
        """Count a greeting and return True, unless that would exceed a limit."""
        while self._recent and self._recent[0].sent_s <= now_s - WINDOW_S:
            self._recent.popleft()
        own_count = sum(each.address == address for each in self._recent)
        if len(self._recent) >= GREETINGS_MAX or own_count >= SENDER_GREETINGS_MAX:
            return False
        self._recent.append(_Greeting(address, now_s))
        return True
