"""Keep one queue's broker backlog connected, and move task ids through it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from coordinator.common.model.errors import BackendUnavailable
from coordinator.common.runtime.backoff import Backoff
from coordinator.features.tasks.model import batches
from worker_agent.tasks.backends.interface import Backlog
from worker_agent.tasks.dispatcher.decisions.machine import DispatchMachine
from worker_agent.tasks.dispatcher.decisions.queues import Entry, Phase

REPUBLISH_S = 10.0
"""If the broker delivers nothing for this long while tasks wait for it, their messages are presumed lost."""

_log = logging.getLogger(__name__)


class BacklogPump:
    """Publishes and acks in the background, so that a slow broker never delays the other queues."""

    def __init__(
        self, queue: str, machine: DispatchMachine, make: Callable[[], Backlog], deliver: Callable[[list[str]], object]
    ) -> None:
        self._queue = queue
        self._machine = machine
        self._make = make
        self._deliver = deliver
        self._publishes: list[Entry] = []
        self._acks: list[str] = []
        self._unacked: set[str] = set()
        self._has_work = asyncio.Event()
        self.has_tried = asyncio.Event()
        """Set once the first connection attempt has ended."""

    def publish(self, entry: Entry) -> None:
        """Queue a task for publishing."""
        self._publishes.append(entry)
        self._has_work.set()

    def ack(self, task_id: str) -> None:
        """Queue an ack."""
        self._acks.append(task_id)
        self._has_work.set()

    async def run(self) -> None:
        """Connect and reconnect until cancelled. The queue refuses submissions while it is disconnected."""
        backoff = Backoff(0.05, 1.0)
        while True:
            try:
                await self._run_connection(self._make(), backoff)
            except* BackendUnavailable as group:
                problem = str(group.exceptions[0])
                if self._queue not in self._machine.problems:
                    _log.warning("pool %s: queue %s is unavailable: %s", self._machine.pool.name, self._queue, problem)
                self._machine.problems[self._queue] = problem
            # A TaskGroup drops a cancellation that coincides with an error, and a Redis outage causes both at once.
            if (task := asyncio.current_task()) and task.cancelling():
                raise asyncio.CancelledError
            self.has_tried.set()
            await asyncio.sleep(backoff.next_s())

    async def _run_connection(self, backlog: Backlog, backoff: Backoff) -> None:
        try:
            await backlog.open()
            if self._machine.problems.pop(self._queue, None):
                _log.info("pool %s: queue %s is available again", self._machine.pool.name, self._queue)
            self.has_tried.set()
            self._acks, self._unacked = [], set()
            async with asyncio.TaskGroup() as group:
                group.create_task(self._send(backlog))
                while True:
                    task_ids = await backlog.receive()
                    backoff.reset()
                    self._unacked.update(task_ids)
                    self._deliver(task_ids)
        finally:
            await asyncio.shield(backlog.close())

    async def _send(self, backlog: Backlog) -> None:
        self._republish()
        while True:
            self._has_work.clear()
            acks, publishes, self._acks, self._publishes = self._acks, self._publishes, [], []
            self._unacked.difference_update(acks)
            for task_ids in batches(acks, len):
                await backlog.ack(task_ids)
            publishes.sort(key=lambda entry: entry.priority)
            for batch in batches(
                ((each.id, each.priority) for each in publishes if each.phase is Phase.PUBLISHED), len
            ):
                await backlog.publish(batch)
            with suppress(TimeoutError):
                async with asyncio.timeout(REPUBLISH_S):
                    await self._has_work.wait()
            if not self._has_work.is_set() and not self._unacked:
                self._republish()

    def _republish(self) -> None:
        entries = self._machine.table.entries.values()
        waiting = (entry for entry in entries if entry.phase is Phase.PUBLISHED and entry.queue == self._queue)
        self._publishes = sorted(waiting, key=lambda entry: entry.sequence)
