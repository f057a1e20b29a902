"""The rule for a master's endless streams: send something every second, or end with an error.

A master without a leader learns of no changes, so its silence would look like an idle cluster. It therefore ends its
streams with NoLeader, as does a master that is stopping. Heartbeats let a client notice a master that is frozen.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from coordinator.common.model.errors import NoLeader
from coordinator.core.raft.node import RaftNode

HEARTBEAT_S = 1.0


class StreamWaiter:
    """Parks the streams of one kind until they have something to send."""

    def __init__(self, master_id: str, raft: RaftNode, stopping: asyncio.Event) -> None:
        self._master_id = master_id
        self._raft = raft
        self._stopping = stopping
        self._woken = asyncio.Event()

    def wake(self) -> None:
        """Make all streams look again, after a change of their data or of the leader, and at shutdown."""
        self._woken.set()
        self._woken = asyncio.Event()

    async def wait(self, has_news: Callable[[], bool], heartbeat_at_s: float) -> None:
        """Wait until `has_news()` is true, or until the event loop's time is `heartbeat_at_s`.

        Raises:
            NoLeader: This master has no leader, or is stopping.
        """
        self._check()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(heartbeat_at_s):
                while not has_news():
                    await self._woken.wait()
                    self._check()

    def _check(self) -> None:
        if self._stopping.is_set():
            raise NoLeader(f"master {self._master_id} is stopping; continue on another master")
        if not self._raft.leader_id:
            raise NoLeader(f"master {self._master_id} has no leader; continue on another master")


def next_heartbeat_s() -> float:
    """Return the event loop's time at which a stream that sends now owes its next message."""
    return asyncio.get_running_loop().time() + HEARTBEAT_S
