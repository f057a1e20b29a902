"""Wait for the memory or the sandbox that an attempt of an elastic pool needs (../capacity.py).

Invariant: such a wait counts neither towards the task's timeout nor as a hang. Its deadline still holds.
"""

from __future__ import annotations

import asyncio

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0
from worker_agent.tasks.executor.attempt.reporter import Reporter
from worker_agent.tasks.executor.attempt.state import AttemptState
from worker_agent.tasks.executor.attempt.waits import AttemptWaits
from worker_agent.tasks.executor.capacity import Capacity
from worker_agent.tasks.executor.permits import Claimant
from worker_agent.tasks.executor.waiting import TimeLimit

PROGRESS_INTERVAL_S = 1.0


class AttemptPermits:
    """The permits of one attempt. Call `close` when it ends."""

    def __init__(
        self, state: AttemptState, capacity: Capacity, *, waits: AttemptWaits, limit: TimeLimit, reporter: Reporter
    ) -> None:
        assignment = state.assignment
        self.is_awaiting_start = False
        self._capacity = capacity
        self._claimant = Claimant(
            user=assignment.user,
            priority=assignment.priority,
            is_waiting=lambda: waits.is_waiting,
            awaits_provider=lambda: waits.awaits_provider,
            has_started=lambda: state.process is not None,
        )
        self._limit = limit
        self._reporter = reporter

    async def take_for_start(self) -> None:
        """Acquire a memory permit. P0 attempts need none."""
        if self._claimant.priority == TASK_PRIORITY_P0:  # A caller on the phone cannot wait for other tasks to end.
            return
        granted = self._capacity.memory.request(self._claimant)
        if not granted:
            return
        self.is_awaiting_start = True
        self._limit.start()  # Paused, it still ends the attempt at its deadline.
        try:
            await self._wait(granted)
        finally:
            self.is_awaiting_start = False

    async def take_sandbox(self) -> None:
        """Acquire a sandbox permit, waiting for one if necessary."""
        granted = self._capacity.sandboxes.request(self._claimant)
        if granted:
            await self._wait(granted)

    def may_await_provider(self) -> bool:
        """Return whether the attempt may keep its sandbox permit while it waits out a provider's outage."""
        return self._capacity.sandboxes.may_await_provider(self._claimant)

    def release_sandbox(self) -> None:
        """Give back the permit of a sandbox that has stopped."""
        self._capacity.sandboxes.release(self._claimant)

    def close(self) -> None:
        """Give back all permits."""
        self._capacity.memory.release(self._claimant)
        self._capacity.sandboxes.release(self._claimant)

    async def _wait(self, granted: asyncio.Future[None]) -> None:
        with self._limit.paused(refund_s=0):
            while not granted.done():
                await asyncio.wait([granted], timeout=PROGRESS_INTERVAL_S)
                self._reporter.note_progress()
