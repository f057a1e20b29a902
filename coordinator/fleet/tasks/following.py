"""Subscribe to the results and output of tasks. All subscriptions at one owner share a stream, to batch updates."""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from contextlib import suppress
from typing import Any

from coordinator.api.v1.task_pb2 import FollowTasksRequest, TaskCredential, TaskSubscription, TaskUpdate
from coordinator.common.model.errors import CoordinatorError, NotPrimary, Overloaded, Unreachable
from coordinator.common.rpc.errors import client_closed, error_of_detail, translate_rpc_errors
from coordinator.common.rpc.state.calls import StateCalls
from coordinator.common.rpc.workers import WorkerLink
from coordinator.common.runtime.ticks import next_tick
from coordinator.fleet.tasks import model

CHECK_S = 1.0
"""How often the shard map is checked, because a frozen or cut-off owner cannot end a stream."""
IDLE_CHECKS = 5
MAP_TIMEOUT_S = 2.0
UNREAD_BYTES_MAX = 2 << 20
"""The most bytes of updates that a subscription buffers by default, while its reader is busy.

A reader that is further behind is unsubscribed. It continues from stored output when it has caught up.
"""


class Subscription:
    """One caller's subscription, and the updates that it has not read yet."""

    def __init__(self, stream: FollowStream, number: int, key_hash: int, unread_bytes_max: int) -> None:
        self.stream = stream
        self.number = number
        self.key_hash = key_hash
        self._unread_bytes_max = unread_bytes_max
        self._unread: TaskUpdate | None = None
        """All unread updates, merged."""
        self._unread_bytes = 0
        self._error: CoordinatorError | None = None
        self._waiter: asyncio.Future[None] | None = None

    def add(self, update: TaskUpdate) -> None:
        """Buffer an update from the stream. Fail the subscription if its reader is too far behind."""
        if update.HasField("error"):
            self.fail(error_of_detail(update.error))
            return
        if self._waiter is not None:
            self._unread = update
        else:
            self._unread_bytes += update.ByteSize()
            if self._unread_bytes > self._unread_bytes_max:
                self.fail(Overloaded("the reader has fallen behind"))
                return
            if self._unread is None:
                self._unread = TaskUpdate()  # The update itself would keep its whole frame in memory.
            self._unread.MergeFrom(update)
        if update.HasField("task"):
            del self.stream.subscriptions[self.number]
        self._wake()

    def fail(self, error: CoordinatorError) -> None:
        """End the subscription. The reader gets `error` after the updates that are already buffered."""
        self._error = error
        self.close()
        self._wake()

    def close(self) -> None:
        """Unsubscribe. Idempotent."""
        if self.stream.subscriptions.pop(self.number, None):
            self.stream.request().ended.append(self.number)

    def _wake(self) -> None:
        if (waiter := self._waiter) and not waiter.done():
            waiter.set_result(None)
        self._waiter = None

    async def next(self) -> TaskUpdate:
        """Wait for updates, and return all unread ones as one. Raises the error that ended the subscription."""
        while self._unread is None:
            if self._error:
                raise self._error
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        update = self._unread
        self._unread = None
        self._unread_bytes = 0
        return update


class FollowStream:
    """One FollowTasks call. It ends, and fails its subscriptions, on any error or when it has been idle."""

    def __init__(self, link: WorkerLink, calls: StateCalls) -> None:
        self.link = link
        self.subscriptions: dict[int, Subscription] = {}
        self.is_open = True
        self._calls = calls
        self._numbers = itertools.count(1)
        self._requests: deque[FollowTasksRequest] = deque()
        self._has_requests = asyncio.Event()

    def subscribe(
        self, wanted: TaskSubscription, key_hash: int, *, credential: TaskCredential | None, unread_bytes_max: int
    ) -> Subscription:
        """Ask for a task's final record and perhaps its output, or for a thread's events."""
        sent = self.request().subscriptions.add(number=(number := next(self._numbers)), credential=credential)
        sent.MergeFrom(wanted)
        subscription = self.subscriptions[number] = Subscription(self, number, key_hash, unread_bytes_max)
        return subscription

    def request(self) -> FollowTasksRequest:
        """Return the queued request that collects new subscriptions and cancellations, creating it if needed."""
        if not self._requests or len(self._requests[-1].subscriptions) >= model.BATCH_TASKS_MAX:
            self._requests.append(FollowTasksRequest())
            self._has_requests.set()
        return self._requests[-1]

    async def run(self) -> None:
        """Open the call, and send and receive until it ends. Then fail the remaining subscriptions."""
        error: CoordinatorError = client_closed()
        call, parts = None, list[asyncio.Task[None]]()
        self.link.streams += 1
        try:
            with translate_rpc_errors(self.link.address):
                call = self.link.tasks.FollowTasks()
            # If a write fails, the reader gets the call's status.
            parts = [asyncio.create_task(each) for each in (self._read(call), self._watch(), self._write(call))]
            for done in (await asyncio.wait(parts[:2], return_when=asyncio.FIRST_COMPLETED))[0]:
                done.result()
            error = Unreachable(f"the stream to {self.link.address} has ended")
        except CoordinatorError as failure:
            error = failure.with_traceback(None)
        finally:
            self.is_open = False
            self.link.streams -= 1
            for subscription in list(self.subscriptions.values()):
                subscription.fail(error)
            for each in parts:
                each.cancel()
            if call:
                call.cancel()
            await asyncio.gather(*parts, return_exceptions=True)

    async def _write(self, call: Any) -> None:
        while True:
            while self._requests:
                await call.write(self._requests.popleft())
            self._has_requests.clear()
            await self._has_requests.wait()

    async def _read(self, call: Any) -> None:
        with translate_rpc_errors(self.link.address):
            async for response in call:
                for update in response.updates:
                    if subscription := self.subscriptions.get(update.number):
                        subscription.add(update)

    async def _watch(self) -> None:
        """Fail the subscriptions whose shard has a new primary. Return once the stream is unused or bypassed."""
        idle_checks, older = 0, self._calls.map.cached
        while (idle_checks < IDLE_CHECKS or self.subscriptions) and not self.link.is_bypassed:
            await next_tick(CHECK_S)  # All streams wake together, so they share one fetch of the shard map.
            idle_checks = 0 if self.subscriptions else idle_checks + 1
            with suppress(CoordinatorError):
                if self.subscriptions and (table := await self._calls.map.poll(MAP_TIMEOUT_S)) is not older:
                    for each in list(self.subscriptions.values()):
                        if table.locate_hash(each.key_hash).address not in ("", self.link.address):
                            each.fail(NotPrimary(f"{self.link.address} no longer owns the task"))
        self.is_open = False
