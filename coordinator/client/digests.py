"""Digests of the data that workers cache, as announced by the leader in every lease grant.

A cache whose digest matches skips its polls, so an idle worker sends the masters only heartbeats. When grants stop, or
a client has no session at all, nothing is confirmed and every cache polls at its own interval.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from contextlib import suppress

ACCESS_POLICY = "access_policy"
CATALOG = "catalog"
QUOTA_POLICY = "quota_policy"
TOKENS = "tokens"

GRANT_DELAY_S_MAX = 1.0
"""How late the next grant may be before polling resumes."""


class LeaderDigests:
    """The latest announcement. Bound to one event loop."""

    def __init__(self) -> None:
        self._digests: dict[str, bytes] = {}
        self._valid_until_s = -math.inf
        self._listeners: set[Callable[[], None]] = set()

    def announce(self, digests: Mapping[str, bytes], heartbeat_s: float) -> None:
        """Record the digests of a lease grant. The next grant is expected after `heartbeat_s`."""
        self._digests = dict(digests)
        self._valid_until_s = asyncio.get_running_loop().time() + heartbeat_s + GRANT_DELAY_S_MAX
        for listener in self._listeners:
            listener()

    def confirmed_until_s(self, name: str, digest: bytes | None) -> float:
        """Return the event loop time until which a cache with this digest needs no poll."""
        return self._valid_until_s if digest and self._digests.get(name) == digest else -math.inf

    async def wait_for_poll(self, name: str, digest: bytes | None, interval_s: float, wanted: asyncio.Event) -> None:
        """Wait for `interval_s`, and then while the leader confirms `digest`. End early once `wanted` is set."""
        earliest_s = asyncio.get_running_loop().time() + interval_s

        def reschedule() -> None:
            if not timeout.expired():
                timeout.reschedule(max(earliest_s, self.confirmed_until_s(name, digest)))

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                reschedule()
                self._listeners.add(reschedule)
                try:
                    await wanted.wait()
                finally:
                    self._listeners.remove(reschedule)
