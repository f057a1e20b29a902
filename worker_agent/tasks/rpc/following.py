"""Serve one FollowTasks stream: all results and output that one peer waits for, with everything new in one frame."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import cast

from coordinator.api.v1.task_pb2 import (
    FollowTasksRequest,
    FollowTasksResponse,
    TaskCredential,
    TaskSubscription,
    TaskUpdate,
)
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, NotPrimary
from coordinator.common.model.keys import key_hash
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.fleet.tasks import model
from worker_agent.cluster.state.writes import check_user
from worker_agent.tasks.owner import views
from worker_agent.tasks.owner.host import Owners
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.subscribers import Subscriber
from worker_agent.tasks.rpc.callers import Caller

SUBSCRIPTIONS_MAX = 1_000_000
RECHECK_S = 1.0
"""Seconds after which a subscription's token is verified again before more output is sent.

It is always verified before a result is sent, so a revoked or expired token gets no result.
"""
STREAM_KEY_VERSION = 3
"""The first cluster version at which a submission may carry a subscription."""
LEASE_CHECK_S = 2.0
CONFIRM_S = 3.0
"""How long a worker without a session lease waits for a shard's replicas to confirm that it is still the primary."""
Identify = Callable[[Sequence[TaskCredential], str], Awaitable[list[Caller | CoordinatorError]]]


@dataclass(slots=True)
class _Subscription:
    number: int
    caller: Caller
    credential: TaskCredential
    method: str
    """The name of the TaskService method for which the subscription's credential must be authorized."""
    checked_s: float | None
    """When its token was last verified. None without a token, because a certificate is verified once per stream."""


class FollowStream:
    """The server's end of one FollowTasks stream, which sends updates of the tasks and threads subscribed to."""

    def __init__(self, owners: Owners, identify: Identify, has_session_lease: Callable[[], bool]) -> None:
        self._has_session_lease = has_session_lease
        self._owners = owners
        self._identify = identify
        self._loop = asyncio.get_running_loop()
        self._subscriptions: dict[Subscriber, _Subscription] = {}
        self._subscribers: dict[int, Subscriber] = {}
        self._due: dict[Subscriber, None] = {}
        self._refusals = FollowTasksResponse()
        self._has_news = asyncio.Event()
        self.key = secrets.token_bytes(16)
        """Only the peer learns it, so nobody else can add subscriptions that have the peer's rights."""
        self._is_key_sent = False
        self._is_closed = False

    async def serve(
        self, requests: AsyncIterator[FollowTasksRequest], write: Callable[[FollowTasksResponse], Awaitable[None]]
    ) -> None:
        """Run until the peer ends the stream or the worker stops."""
        reading = asyncio.create_task(self._read(requests))
        stopping = asyncio.create_task(self._owners.closed.wait())
        watching = asyncio.create_task(self._watch_ownership())
        reading.add_done_callback(lambda _: self._has_news.set())
        stopping.add_done_callback(lambda _: self._has_news.set())
        try:
            while not reading.done() and not stopping.done():
                await self._has_news.wait()
                self._has_news.clear()
                response = await self._collect()
                if response.updates:
                    self._add_key(response)
                    await write(response)
                if self._due:  # The frame was full. Let other work run before the next one.
                    await asyncio.sleep(0)
            if reading.done():
                reading.result()  # Raise its error, if any.
            raise NotPrimary(f"worker {self._owners.worker_id} has ended the stream")
        finally:
            self._is_closed = True
            reading.cancel()
            stopping.cancel()
            watching.cancel()
            for subscriber in self._subscriptions:
                subscriber.close()

    def _add_key(self, response: FollowTasksResponse) -> None:
        if not self._is_key_sent and self._owners.node.context.cluster_version() >= STREAM_KEY_VERSION:
            self._is_key_sent = True
            response.stream_key = self.key

    async def _watch_ownership(self) -> None:
        """End the subscriptions of shards that this worker may have lost without hearing of it."""
        while True:
            await asyncio.sleep(LEASE_CHECK_S)
            if self._has_session_lease():
                continue  # The leader tells this worker of a failover, which ends the subscriptions.
            by_shard: dict[object, list[Subscriber]] = {}
            for subscriber in self._subscriptions:
                by_shard.setdefault(subscriber.tenant.shard, []).append(subscriber)
            await asyncio.gather(*map(self._end_unless_confirmed, by_shard.values()))

    async def _end_unless_confirmed(self, subscribers: list[Subscriber]) -> None:
        """Ask the replicas of these subscribers' shard. If only the masters are away, they confirm the primary."""
        # A subscription that has just ended no longer keeps its tenant in memory.
        tenant = next((each.tenant for each in subscribers if each in self._subscriptions), None)
        if tenant is None:
            return
        try:
            async with asyncio.timeout(CONFIRM_S):
                await self._owners.driver.settle(tenant)
        except CoordinatorError, TimeoutError:
            error = NotPrimary(f"worker {self._owners.worker_id} reaches neither the leader nor the shard's replicas")
            for subscriber in subscribers:
                if subscription := self._subscriptions.get(subscriber):
                    self._refuse(subscription.number, error)

    def _wake(self, subscriber: Subscriber) -> None:
        self._due[subscriber] = None
        self._has_news.set()

    async def _read(self, requests: AsyncIterator[FollowTasksRequest]) -> None:
        async for request in requests:
            if len(request.subscriptions) > model.BATCH_TASKS_MAX or len(self._subscribers) > SUBSCRIPTIONS_MAX:
                raise InvalidRequest(f"too many subscriptions; send at most {model.BATCH_TASKS_MAX} in one request")
            by_method: dict[str, list[TaskSubscription]] = {}
            for each in request.subscriptions:
                by_method.setdefault(_method_of(each), []).append(each)
            for method, sent in by_method.items():
                callers = await self._identify([each.credential for each in sent], method)
                for each, caller in zip(sent, callers, strict=True):
                    self._subscribe(each, caller, method)
            for number in request.ended:
                self._end(number)

    async def add(self, sent: TaskSubscription) -> None:
        """Take a subscription that came with a submission, as if the peer had sent it on this stream."""
        method = _method_of(sent)
        (caller,) = await self._identify([sent.credential], method)
        if self._is_closed:  # The peer sees that too, and subscribes again.
            return
        if len(self._subscribers) >= SUBSCRIPTIONS_MAX:
            caller = InvalidRequest(f"too many subscriptions; keep at most {SUBSCRIPTIONS_MAX} on one stream")
        self._subscribe(sent, caller, method)

    def _subscribe(self, sent: TaskSubscription, caller: Caller | CoordinatorError, method: str) -> None:
        self._end(sent.number)
        is_thread = sent.HasField("thread")
        owner = None
        try:
            if isinstance(caller, CoordinatorError):
                raise caller
            if is_thread:
                check_user(sent.thread.user)
                caller.scope.check(sent.thread.user)
                caller.check_thread(sent.thread.thread)
            place = key_hash(sent.thread.user) if is_thread else model.task_hash(sent.id)
            owner = self._owners.node.owner_at(place)
            if owner is None:
                raise NotPrimary(f"worker {self._owners.worker_id} does not own the shard of {sent.id or 'the thread'}")
            self._owners.driver.apply(self._follow, owner, sent, caller, method)
        except CoordinatorError as error:
            if owner is None or owner.is_closed or is_thread:
                self._refuse(sent.number, error)
            else:
                self._refuse_once_confirmed(owner, sent, error)

    def _refuse_once_confirmed(self, owner: Owner, sent: TaskSubscription, error: CoordinatorError) -> None:
        """Refuse once the owner knows that it still has its shard. A former owner must not report a task as unknown."""

        def refuse(confirmation: asyncio.Future[None]) -> None:
            failure = cast(CoordinatorError | None, confirmation.exception())
            self._refuse(sent.number, failure or error)

        driver = self._owners.driver
        try:
            tenant = driver.apply(owner.table.gate_of, sent.id)
        except CoordinatorError as failure:
            self._refuse(sent.number, failure)
        else:
            driver.settle(tenant).add_done_callback(refuse)

    def _follow(self, owner: Owner, sent: TaskSubscription, caller: Caller, method: str) -> None:
        subscriber: Subscriber
        if sent.HasField("thread"):
            subscriber = owner.follow_thread(
                owner.tenant(sent.thread.user), sent.thread, scope=caller.scope, wake=self._wake
            )
        else:
            tenant, row = caller.find(owner, sent.id)
            after = sent.after if sent.HasField("after") else None
            subscriber = owner.follow_task(tenant, row, after=after, wake=self._wake)
        self._subscribers[sent.number] = subscriber
        checked_s = self._loop.time() if sent.credential.HasField("token") else None
        self._subscriptions[subscriber] = _Subscription(
            number=sent.number, caller=caller, credential=sent.credential, method=method, checked_s=checked_s
        )
        subscriber.on_change()

    def _refuse(self, number: int, error: CoordinatorError) -> None:
        self._end(number)
        self._refusals.updates.add(number=number, error=encode_error(error))
        self._has_news.set()

    def _end(self, number: int) -> None:
        subscriber = self._subscribers.pop(number, None)
        if subscriber:
            subscriber.close()
            del self._subscriptions[subscriber]

    async def _collect(self) -> FollowTasksResponse:
        """Return the next response: the errors of refused subscriptions, and the updates of those that have changed."""
        due = list(self._due)
        self._due = {}
        now_s = self._loop.time()
        for subscriber in due:
            subscription = self._subscriptions.get(subscriber)
            if subscription is None or subscription.checked_s is None:
                continue
            if now_s >= subscription.checked_s + RECHECK_S or subscriber.has_ended:
                subscription.checked_s = now_s
                (caller,) = await self._identify([subscription.credential], subscription.method)
                if isinstance(caller, CoordinatorError):
                    self._refuse(subscription.number, caller)
        response = self._refusals
        self._refusals = FollowTasksResponse()
        try:
            self._owners.driver.apply(self._pull, due, response)
        except CoordinatorError:  # The owners were discarded, which has woken their subscribers again.
            del response.updates[-1:]  # It may be incomplete.
        return response

    def _pull(self, due: list[Subscriber], response: FollowTasksResponse) -> None:
        size_bytes = 0
        for subscriber in due:
            subscription = self._subscriptions.get(subscriber)
            if subscription is None:
                continue
            if size_bytes >= model.BATCH_BYTES:
                self._wake(subscriber)  # It goes into the next frame.
                continue
            try:
                subscription.caller.check_access(subscriber.tenant)
            except CoordinatorError as error:
                self._refuse(subscription.number, error)
                continue
            update = response.updates.add()  # Filled in place, which saves a copy.
            subscriber.pull(update)
            update_bytes = update.ByteSize()
            if not update_bytes:
                del response.updates[-1]
                continue
            size_bytes += update_bytes
            update.number = subscription.number
            if subscription.caller.scope.user is not None:
                _restrict_to_user(update)
            if subscriber.has_ended:
                self._end(subscription.number)


def _method_of(subscription: TaskSubscription) -> str:
    """Return the TaskService method for which a subscription must be authorized."""
    if subscription.HasField("thread"):
        return "ReadThread"
    return "StreamTask" if subscription.HasField("after") else "WaitTasks"


def _restrict_to_user(update: TaskUpdate) -> None:
    if update.waiting_reason:  # It has the text of an exception, or advice for an operator.
        update.waiting_reason = update.notice
    if update.HasField("task"):
        update.task.CopyFrom(views.for_user(update.task))
