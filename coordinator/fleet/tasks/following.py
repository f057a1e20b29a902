"""Subscribe to the results and output of tasks. All subscriptions at one owner share a stream, to batch updates."""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from contextlib import suppress
from typing import Any

from coordinator.api.v1.task_pb2 import (
    FollowTasksRequest,
    FollowTasksResponse,
    SubmitTasksRequest,
    TaskCredential,
    TaskSubscription,
    TaskUpdate,
)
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
UNTAKEN_S_MAX = 1.0
"""How long the subscription that came with a turn waits for its reader. A later reader subscribes by itself."""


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


class EarlySubscription:
    """The subscription that travels with a turn's submission, until the turn's reader takes it.

    `wants_output` says whether that reader streams. With None, it is expected to do as the stream's last reader did.
    """

    def __init__(self, *, wants_output: bool | None, unread_bytes_max: int) -> None:
        self._wants_output = wants_output
        self._unread_bytes_max = unread_bytes_max
        self._subscription: Subscription | None = None
        self._has_output = False
        self._task_id = ""
        self._timer: asyncio.TimerHandle | None = None

    def add_to(self, request: SubmitTasksRequest, stream: FollowStream | None, key_hash: int) -> None:
        """Put it into a request, in place of that of an earlier try, if the owner's stream accepts that."""
        self.close()
        request.ClearField("stream_key")
        request.ClearField("subscription")
        if stream is None or not stream.key:
            return
        self._subscription = stream.register(key_hash, self._unread_bytes_max)
        self._has_output = stream.was_output_wanted if self._wants_output is None else self._wants_output
        request.stream_key = stream.key
        request.subscription.number = self._subscription.number
        if self._has_output:
            request.subscription.after.SetInParent()

    def keep_for(self, task_id: str) -> None:
        """Wait for the reader of the task that has been accepted."""
        if self._subscription:
            self._task_id = task_id
            self._timer = asyncio.get_running_loop().call_later(UNTAKEN_S_MAX, self.close)

    def take(self, wanted: TaskSubscription) -> Subscription | None:
        """Hand the subscription over, if it is the one that a reader wants."""
        subscription = self._subscription
        if subscription is None or not self._task_id or wanted.id != self._task_id:
            return None
        is_from_start = not wanted.after.ByteSize()
        if wanted.HasField("after") != self._has_output or not is_from_start:
            self.close()
            return None
        self._subscription = None
        self.close()
        return subscription

    def close(self) -> None:
        """End the subscription, unless it has been taken. Idempotent."""
        self._task_id = ""
        if self._timer:
            self._timer.cancel()
            self._timer = None
        if self._subscription:
            self._subscription.close()
            self._subscription = None


class FollowStream:
    """One FollowTasks call. It ends, and fails its subscriptions, on any error or when it has been idle."""

    def __init__(self, link: WorkerLink, calls: StateCalls) -> None:
        self.link = link
        self.subscriptions: dict[int, Subscription] = {}
        self.is_open = True
        self.key = b""
        """What names the stream in a submission, once the owner has sent that."""
        self.was_output_wanted = False
        """Whether the latest reader that had to subscribe by itself wanted a task's output."""
        self._calls = calls
        self._numbers = itertools.count(1)
        self._requests: deque[FollowTasksRequest] = deque()
        self._has_requests = asyncio.Event()

    def subscribe(
        self, wanted: TaskSubscription, key_hash: int, *, credential: TaskCredential | None, unread_bytes_max: int
    ) -> Subscription:
        """Ask for a task's final record and perhaps its output, or for a thread's events."""
        subscription = self.register(key_hash, unread_bytes_max)
        sent = self.request().subscriptions.add(number=subscription.number, credential=credential)
        sent.MergeFrom(wanted)
        if wanted.id:
            self.was_output_wanted = wanted.HasField("after")
        return subscription

    def register(self, key_hash: int, unread_bytes_max: int) -> Subscription:
        """Return a new subscription, of which the owner does not know yet."""
        subscription = Subscription(self, next(self._numbers), key_hash, unread_bytes_max)
        self.subscriptions[subscription.number] = subscription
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
            if hasattr(call, "deliver"):  # A call between workers saves a pass through the loop for each response.
                await call.deliver(self._on_response)
            else:
                async for response in call:
                    self._on_response(response)

    def _on_response(self, response: FollowTasksResponse) -> None:
        self.key = self.key or response.stream_key
        for update in response.updates:
            subscription = self.subscriptions.get(update.number)
            if subscription:
                subscription.add(update)
            elif not update.HasField("task"):  # One that came with a submission may have begun after its end.
                self.request().ended.append(update.number)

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
