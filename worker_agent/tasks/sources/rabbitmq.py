"""A source in a RabbitMQ priority queue. Dead letters go to the exchange QUEUE.dead and its queue.

The unacknowledged messages are the window. The consumer is exclusive, and when its channel closes RabbitMQ puts them
back in their places. So the next consumer starts with the oldest.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress

import aio_pika
from aio_pika.abc import AbstractChannel, AbstractConnection, AbstractExchange, AbstractIncomingMessage
from yarl import URL

from coordinator.common.model.errors import BackendUnavailable
from coordinator.fleet.tasks.model import batches
from worker_agent.tasks.sources.broker import MESSAGE_BYTES_MAX, WINDOW_MESSAGES, BrokerAddress, Delivery, Settlement

PRIORITY_MAX = 10
IDLE_S = 1.0
HEARTBEAT_S = 5
"""RabbitMQ drops the consumer of a frozen worker after two or three of these."""

# The source logs an outage once. The library would log every connection attempt.
logging.getLogger("aiormq").setLevel(logging.CRITICAL)


class Client:
    """A `Broker` on RabbitMQ."""

    _channel: AbstractChannel
    _dead: AbstractExchange

    def __init__(self, url: str, queue: str) -> None:
        self._url = url
        self._queue = queue
        self._endpoint = BrokerAddress("RabbitMQ", url)
        self._connection: AbstractConnection | None = None
        self._unsettled: dict[int, Delivery] = {}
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
            channel.on_consumer_cancel_callbacks.add(lambda _: self._fail(f"queue {self._queue} was deleted"))
        async with self._endpoint.request():
            dead = f"{self._queue}.dead"
            self._dead = await self._channel.declare_exchange(dead, aio_pika.ExchangeType.FANOUT, durable=True)
            dead_queue = await self._channel.declare_queue(dead, durable=True)
            await dead_queue.bind(self._dead)
            queue = await self._channel.declare_queue(
                self._queue, durable=True, arguments={"x-queue-type": "classic", "x-max-priority": PRIORITY_MAX}
            )
            await self._channel.set_qos(prefetch_count=WINDOW_MESSAGES)
            await queue.consume(self._on_message, exclusive=True)

    async def window(self) -> list[Delivery]:
        if not self._unsettled and not self._failure:
            self._changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(IDLE_S):
                    await self._changed.wait()
        if self._failure:
            raise self._endpoint.unavailable(self._failure)
        return next(batches(self._unsettled.values(), lambda each: len(each.body)), [])

    async def settle(self, settled: Sequence[Settlement]) -> None:
        dead_letters = [each.dead_letter for each in settled if each.dead_letter]
        async with self._endpoint.request():
            await asyncio.gather(*map(self._publish_dead, dead_letters))
            channel = await self._channel.get_underlay_channel()
            for delivery, _ in settled:
                del self._unsettled[delivery.tag]
                await channel.basic_ack(delivery.tag, wait=False)
            if dead_letters:
                # Acks have no reply. If one were lost, a refused message could be accepted after its successors.
                await self._channel.set_qos(prefetch_count=WINDOW_MESSAGES)

    async def close(self) -> None:
        if self._connection is not None:
            with suppress(BackendUnavailable):
                async with self._endpoint.request():
                    await self._connection.close()

    async def _publish_dead(self, dead_letter: bytes) -> None:
        mode = aio_pika.DeliveryMode.PERSISTENT
        await self._dead.publish(aio_pika.Message(dead_letter, content_type="application/json", delivery_mode=mode), "")

    async def _on_message(self, message: AbstractIncomingMessage) -> None:
        tag = message.delivery_tag or 0
        self._unsettled[tag] = Delivery(message.body[: MESSAGE_BYTES_MAX + 1], tag)
        self._changed.set()

    def _fail(self, reason: str) -> None:
        self._failure = self._failure or reason
        self._changed.set()
