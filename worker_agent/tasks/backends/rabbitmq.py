"""The RabbitMQ backend: one durable priority queue, `fleet.CLUSTER.PARTITION.QUEUE`, with publisher confirms.

A message holds a batch of task ids of one class. It is acked once all of them are claimed or finished, so a running
task never holds a message. There is no prefetch limit: a full window of tasks that cannot start yet would hide more
urgent tasks, and other users' tasks, from the dispatcher.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import defaultdict
from collections.abc import Sequence

import aio_pika
from aio_pika.abc import AbstractChannel, AbstractConnection, AbstractIncomingMessage
from yarl import URL

from coordinator.common.model.errors import BackendUnavailable
from coordinator.features.tasks.model import CLASSES, Priority
from worker_agent.tasks.backends.endpoint import Endpoint

PRIORITY_MAX = 10
MESSAGE_PRIORITIES = {priority: PRIORITY_MAX - rank for rank, priority in enumerate(CLASSES)}
MESSAGE_TASKS_MAX = 500
HEARTBEAT_S = 5
HOLD_S_MAX = 240.0
"""Messages whose tasks still wait are requeued this often. RabbitMQ closes the channel of a consumer that holds one
beyond `consumer_timeout`, which is 30 minutes by default and should be at least 5."""

# The dispatcher logs an outage once. The library would log every connection attempt.
logging.getLogger("aiormq").setLevel(logging.CRITICAL)


class RabbitBacklog:
    """A Backlog in RabbitMQ."""

    _channel: AbstractChannel

    def __init__(self, url: str, cluster: str, partition: str, queue: str) -> None:
        self._url = url
        self._endpoint = Endpoint("RabbitMQ", url)
        self._name = f"fleet.{cluster}.{partition}.{queue}"
        self._connection: AbstractConnection | None = None
        self._inbox: list[AbstractIncomingMessage] = []
        self._tags: dict[str, tuple[int, ...]] = {}
        """The delivery tags of each received, unacked task id."""
        self._unacked: dict[int, int] = {}
        """The number of unacked task ids per delivery tag."""
        self._requeue_at_s = 0.0
        self._failure = ""
        self._changed = asyncio.Event()

    async def open(self) -> None:
        async with self._endpoint.request():
            url = URL(self._url)
            self._connection = aio_pika.Connection(url.with_query({"heartbeat": str(HEARTBEAT_S), **url.query}))
            await self._connection.connect()
            self._channel = await self._connection.channel(publisher_confirms=True, on_return_raises=True)
            self._channel.close_callbacks.add(lambda _, error: self._fail(str(error or "") or "connection closed"))
            channel = await self._channel.get_underlay_channel()
            channel.on_consumer_cancel_callbacks.add(lambda _: self._fail(f"queue {self._name} was deleted"))
        async with self._endpoint.request():
            # Deleting is the only way to cancel the consumer of a deposed dispatcher that is frozen or cut off.
            await self._channel.queue_delete(self._name)
        async with self._endpoint.request():
            queue = await self._channel.declare_queue(
                self._name, durable=True, arguments={"x-queue-type": "classic", "x-max-priority": PRIORITY_MAX}
            )
            await queue.consume(self._on_message, exclusive=True)

    async def publish(self, tasks: Sequence[tuple[str, Priority]]) -> None:
        by_class = defaultdict(list)
        for task_id, priority in tasks:
            by_class[priority].append(task_id)
        for priority, task_ids in sorted(by_class.items()):
            for start in range(0, len(task_ids), MESSAGE_TASKS_MAX):
                message = aio_pika.Message(
                    " ".join(task_ids[start : start + MESSAGE_TASKS_MAX]).encode(),
                    priority=MESSAGE_PRIORITIES[priority],
                    delivery_mode=aio_pika.DeliveryMode.PERSISTENT,
                )
                async with self._endpoint.request():
                    await self._channel.default_exchange.publish(message, self._name)

    async def receive(self) -> list[str]:
        while not self._inbox and not self._failure:
            self._changed.clear()
            try:
                async with asyncio.timeout_at(self._requeue_at_s if self._unacked else None):
                    await self._changed.wait()
            except TimeoutError:
                await self._requeue()
        if self._failure:
            raise self._endpoint.unavailable(self._failure)
        if not self._unacked:
            self._requeue_at_s = asyncio.get_running_loop().time() + HOLD_S_MAX
        received = []
        for message in self._inbox:
            tag = message.delivery_tag or 0
            task_ids = message.body.decode(errors="replace").split(" ")
            self._unacked[tag] = len(task_ids)
            for task_id in task_ids:
                self._tags[task_id] = (*self._tags.get(task_id, ()), tag)
            received += task_ids
        self._inbox.clear()
        return received

    async def ack(self, task_ids: Sequence[str]) -> None:
        finished = []
        for task_id in task_ids:
            for tag in self._tags.pop(task_id, ()):
                self._unacked[tag] -= 1
                if not self._unacked[tag]:
                    del self._unacked[tag]
                    finished.append(tag)
        for tag in finished:
            async with self._endpoint.request():
                channel = await self._channel.get_underlay_channel()
                await channel.basic_ack(tag)

    async def close(self) -> None:
        self._fail("connection closed")
        if self._connection is not None:
            with contextlib.suppress(BackendUnavailable):
                async with self._endpoint.request():
                    await self._connection.close()

    async def _requeue(self) -> None:
        tags, self._unacked, self._tags = self._unacked, {}, {}
        for tag in tags:
            async with self._endpoint.request():
                channel = await self._channel.get_underlay_channel()
                await channel.basic_nack(tag, requeue=True)

    async def _on_message(self, message: AbstractIncomingMessage) -> None:
        self._inbox.append(message)
        self._changed.set()

    def _fail(self, reason: str) -> None:
        self._failure = self._failure or reason
        self._changed.set()
