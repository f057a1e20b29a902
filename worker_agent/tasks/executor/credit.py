"""Admission control: let dispatchers start attempts only as fast as this instance's event loops keep up.

A dispatcher requests *credit*, which is permission to start more attempts. The instance answers after a *round*: a
fixed number of pings to a handler process, which take longer when the event loops are busy. See ../../load/README.md.

Invariant: a group of processes answers one request in each round, in their order, however many pools and dispatchers
use it. Background tasks have rounds of their own.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from coordinator.api.v1.dispatch_pb2 import CreditRequest
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.background import BackgroundTasks
from worker_agent.common.protocol.channel import ChannelClosed
from worker_agent.common.protocol.commands import Ping
from worker_agent.tasks.executor.processes.monitor import UNRESPONSIVE_S
from worker_agent.tasks.executor.processes.supervisor import Supervisor
from worker_agent.tasks.load.rounds import make_round

BACKLOG_S = 1.0


class _Line(NamedTuple):
    """The key of a queue of credit requests. Requests with the same key are answered one at a time."""

    group: str
    is_background: bool


class Creditor:
    """Answers dispatchers' requests for credit, which is permission to start more attempts on this instance."""

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        self._locks = defaultdict[_Line, asyncio.Lock](asyncio.Lock)
        self._requested_s: dict[_Line, float] = {}
        self._tasks = BackgroundTasks()

    def on_request(self, request: CreditRequest, answer: Callable[[], None]) -> None:
        """Queue a credit request, and call `answer` after a round of pings to its pool's handler processes."""
        line = _Line(self._supervisor.group_of(request.pool), request.is_background)
        self._requested_s[line] = time.monotonic()
        self._tasks.spawn(self._serve(line, answer, rest_factor=request.rest_factor))

    def has_backlog(self, group: str) -> bool:
        """Return whether credit for background tasks was requested for a process group in the last BACKLOG_S."""
        return time.monotonic() < self._requested_s.get(_Line(group, is_background=True), -math.inf) + BACKLOG_S

    async def close(self) -> None:
        """Cancel the asyncio tasks that serve pending credit requests."""
        await self._tasks.close()

    async def _serve(self, line: _Line, answer: Callable[[], None], *, rest_factor: float) -> None:
        try:
            async with self._locks[line]:
                await make_round(partial(self._ping, line.group), rest_factor=rest_factor)
        finally:  # The dispatcher does not ask twice.
            answer()

    async def _ping(self, group: str) -> None:
        """Make a round trip to the process that would get the next attempt."""
        # If that one is blocked or gone, another may take its place. If none can start, the instance offers no slots.
        with suppress(TimeoutError, ChannelClosed, ConfigError):
            process = await self._supervisor.pick(group)
            async with asyncio.timeout(UNRESPONSIVE_S):
                await process.call(Ping())
