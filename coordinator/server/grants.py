"""Send lease grants only while this master holds the leader lease.

Without that lease the master may have been deposed, and the new leader relies on it granting no more worker leases.
The lease also lapses whenever the followers are a quarter of a second late, which is common on a busy machine. A grant
then waits, because a worker that misses three in a row drops its session. Waiting is as safe as a slow network: the
worker counts its lease from when it sent the heartbeat.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from coordinator.core.control.interface import SendToNode

RETRY_S = 0.02


class GrantGate:
    """Holds each session's latest grant until `has_lease()` is true, and then passes it to `send`."""

    def __init__(self, has_lease: Callable[[], bool], send: Callable[[SendToNode], None]) -> None:
        self._has_lease = has_lease
        self._send = send
        self._held: dict[int, SendToNode] = {}
        """By session. A grant also answers all earlier heartbeats."""
        self._retry: asyncio.TimerHandle | None = None

    def put(self, grant: SendToNode) -> None:
        """Send a grant now, or as soon as the lease is back."""
        self._held[grant.session] = grant
        self._flush()

    def clear(self) -> None:
        """Drop the held grants, because the term has ended."""
        self._held.clear()
        if self._retry is not None:
            self._retry.cancel()
            self._retry = None

    def _flush(self) -> None:
        while self._held and self._has_lease():
            _, grant = self._held.popitem()
            self._send(grant)
        if self._held and self._retry is None:
            self._retry = asyncio.get_running_loop().call_later(RETRY_S, self._on_retry)

    def _on_retry(self) -> None:
        self._retry = None
        self._flush()
