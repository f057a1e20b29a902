"""Digests of the data that workers cache, as announced by the leader in every lease grant.

A cache whose digest matches skips its polls, so an idle worker sends the masters only heartbeats. When grants stop,
polling resumes with exponential backoff. All workers lose their sessions together in an election, and polls at the full
rate would keep the new leader overloaded. A client that has never had a grant polls at a fixed interval.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from contextlib import suppress

ACCESS_POLICY = "access_policy"
CATALOG = "catalog"
CLUSTER_KEYS = "keys"
QUOTA_POLICY = "quota_policy"
SHARD_MAP = "shard_map"
"""Name of the shard map's digest, which is the oldest map generation that is still current, as a big-endian number."""
SHARD_WORKERS = "shard_workers"
"""Name of the digest for the addresses of the workers that have replicas.

It is a map generation like that of SHARD_MAP, but changes far less often.
"""
TOKENS = "tokens"

GRANT_DELAY_S_MAX = 10.0
URGENT_GRANT_DELAY_S_MAX = 2.0
"""How late a lease grant may be before the access policy and shard map caches resume polling.

It is shorter than GRANT_DELAY_S_MAX, which other caches use, because revocations and failovers are urgent.
"""
BACKOFF_S_MAX = 30.0


class LeaderDigests:
    """The cache digests that the leader last announced, which determine when each cache polls the masters.

    Bound to one event loop, whose clock all times use.
    """

    def __init__(self) -> None:
        self._digests: dict[str, bytes] = {}
        self._grant_due_s = math.inf
        self._listeners: set[Callable[[], None]] = set()
        self.on_change: Callable[[], None] = lambda: None
        """Called when a digest has changed."""

    def announce(self, digests: Mapping[str, bytes], heartbeat_s: float) -> None:
        """Record the digests of a lease grant. The next grant is expected after `heartbeat_s`."""
        before = self._digests
        self._digests = dict(digests)
        self._grant_due_s = asyncio.get_running_loop().time() + heartbeat_s
        if self._digests != before:
            self.on_change()
        for listener in self._listeners:
            listener()

    def amend(self, name: str, digest: bytes) -> None:
        """Record a digest that has changed since the last grant."""
        self._digests[name] = digest
        self.on_change()
        for listener in self._listeners:
            listener()

    def current(self) -> tuple[dict[str, bytes], float]:
        """Return the arguments with which `announce` gives another process the same state."""
        return dict(self._digests), self._grant_due_s - asyncio.get_running_loop().time()

    def announced(self, name: str) -> bytes:
        """Return the latest digest of the cache `name`, or b"" if there is none."""
        return self._digests.get(name, b"")

    def next_poll_s(self, name: str, digest: bytes, polled_at_s: float, interval_s: float) -> float:
        """Return when the cache `name`, which holds `digest`, is due for its next poll."""
        overdue_s = polled_at_s - self._grant_due_s
        due_s = polled_at_s + max(interval_s, min(overdue_s, BACKOFF_S_MAX))
        if not digest or self._digests.get(name) != digest:
            return due_s
        is_urgent = name in (ACCESS_POLICY, SHARD_MAP, SHARD_WORKERS)
        delay_s_max = URGENT_GRANT_DELAY_S_MAX if is_urgent else GRANT_DELAY_S_MAX
        return max(due_s, self._grant_due_s + delay_s_max)

    async def wait_for_poll(self, name: str, digest: bytes, interval_s: float, wanted: asyncio.Event) -> None:
        """After a poll, wait until the next one is due or `wanted` is set."""
        polled_at_s = asyncio.get_running_loop().time()

        def reschedule() -> None:
            if not timeout.expired():
                timeout.reschedule(self.next_poll_s(name, digest, polled_at_s, interval_s))

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                reschedule()
                self._listeners.add(reschedule)
                try:
                    await wanted.wait()
                finally:
                    self._listeners.remove(reschedule)
