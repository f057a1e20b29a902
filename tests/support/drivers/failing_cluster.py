"""A cluster for `AppTester` whose writes take a while to become durable, and whose owner can fail over."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple, cast

from coordinator.api.v1.dispatch_pb2 import InstanceFrame
from coordinator.common.model import HASH_SPACE
from worker_agent.cluster.state.writes import PendingWrite
from worker_agent.cluster.storage.interface import Reader
from worker_agent.tasks.owner.machine import Owner
from worker_agent.testing.cluster import MemoryCluster

WRITE_ITERATIONS = 4
"""A write stays pending for this many iterations of the event loop."""


class _Write(NamedTuple):
    user: str
    rows: dict[str, bytes | None]
    state_writes: Sequence[PendingWrite]
    stored: asyncio.Future[None]


class FailingCluster(MemoryCluster):
    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._pending: deque[_Write] = deque()
        self._submitted = asyncio.Event()
        self._store = self.shard.submit
        vars(self.shard).update(submit=self._submit, pending_writes=self._pending_writes)

    async def until_write(self) -> None:
        """Return when the owner submits its next write."""
        self._submitted.clear()
        await self._submitted.wait()

    def fail_over(self) -> None:
        """Replace the owner. Its oldest pending write may survive without an ack, and the others are lost."""
        driver = self.driver
        driver.discard(self.owner, "the test has replaced it")
        if self._pending and self.shard.applied() % 2:
            self._store_oldest()
        while self._pending:
            for lost in self._pending.pop().state_writes:
                self.shard.overlay.drop(lost)
        self.owner = Owner(self._node.context, 0, HASH_SPACE - 1, lambda: cast(Reader, self.shard))
        self._jobs = driver.add(self.owner, self.shard, self.note_change).tasks
        driver.apply(list, self.owner.load())
        # An instance asks about the attempts that no owner confirms, but only as time passes, and this clock stands.
        strays = {held.id: held.assignment.task_id for held in self.running if held.id not in self._instance.claims}
        driver.apply(self._node.on_frame, self._instance, InstanceFrame(strays=strays))

    def _submit(self, user: str, rows: dict[str, bytes | None], writes: Sequence[PendingWrite]) -> asyncio.Future[None]:
        write = _Write(user, rows, writes, asyncio.get_running_loop().create_future())
        self._pending.append(write)
        self._submitted.set()
        self._count_down(write, WRITE_ITERATIONS)
        return write.stored

    def _pending_writes(self, user: str) -> list[asyncio.Future[None]]:
        return [each.stored for each in self._pending if each.user == user]

    def _count_down(self, write: _Write, iterations: int) -> None:
        self.note_change()
        if iterations:
            asyncio.get_running_loop().call_soon(self._count_down, write, iterations - 1)
        elif self._pending and self._pending[0] is write:
            self._store_oldest()

    def _store_oldest(self) -> None:
        write = self._pending.popleft()
        self._store(write.user, write.rows, write.state_writes)
        if not write.stored.done():
            write.stored.set_result(None)
