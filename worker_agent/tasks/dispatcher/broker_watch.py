"""Notice when a broker has lost task records, for example by a flush or a restart from an old snapshot.

    writes           in the broker: the number of commits so far, updated by each of them
    broker/ADDRESS   in the home store: a copy of that number, at most one `ping` old
    broker_loss      in the home store: the latest loss

A loss stops the running dispatcher (backends/redis.py). The next one finds fewer writes in the broker than were
acknowledged. On the same worker it knows the exact number. On another it has the copy, so it misses a loss of only the
writes since the last `ping`.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress

from coordinator.api.v1.metrics_pb2 import BrokerLoss
from coordinator.common.model import Clock
from coordinator.common.model.errors import TooFewReplicas
from coordinator.features.tasks.model import BROKER_LOSS_SHOWN_MS
from worker_agent.tasks.backends.endpoint import location
from worker_agent.tasks.backends.interface import RecordStore

WRITES, COPY, LOSS = "writes", "broker/", "broker_loss"

_log = logging.getLogger(__name__)


class BrokerWatch:
    """Watches the brokers of one partition, across its dispatchers on one worker. Methods raise the stores' errors."""

    def __init__(self, partition: str, clock: Clock) -> None:
        self._partition = partition
        self._clock = clock
        self._acknowledged: dict[str, int] = {}
        """The number of writes, by broker location."""
        self._loss = BrokerLoss()

    @property
    def recent_loss(self) -> BrokerLoss | None:
        """The latest loss, while the leader still needs to hear of it."""
        return self._loss if self._clock.wall_ms() < self._loss.noticed_unix_ms + BROKER_LOSS_SHOWN_MS else None

    async def watch(self, url: str, store: RecordStore, home: RecordStore) -> WatchedStore:
        """Record any loss in a store that has just been opened. All commits must go through the result."""
        name = location(url)
        copied, loss = await home.read([COPY + name, LOSS])
        self._loss = BrokerLoss.FromString(loss or b"")
        found = int((await store.read([WRITES]))[0] or 0)
        expected = self._acknowledged[name] = max(found, int(copied or 0), self._acknowledged.get(name, 0))
        if found < expected:
            noticed_ms = max(self._clock.wall_ms(), self._loss.noticed_unix_ms + 1)
            latest = BrokerLoss(
                partition=self._partition, broker=name, writes=expected - found, noticed_unix_ms=noticed_ms
            )
            _log.error("dispatcher %s: Redis at %s has lost %d writes", self._partition, name, latest.writes)
            await home.commit({LOSS: latest.SerializeToString()})
            self._loss = latest
            await store.commit({WRITES: b"%d" % expected})  # The next dispatcher must not report it again.
        return WatchedStore(store, home, name, self._acknowledged, int(copied or 0))


class WatchedStore:
    """A broker's `RecordStore` that counts its commits."""

    def __init__(
        self, store: RecordStore, home: RecordStore, name: str, acknowledged: dict[str, int], copied: int
    ) -> None:
        self._store = store
        self._home = home
        self._name = name
        self._acknowledged = acknowledged
        self._copied = copied

    async def ping(self) -> None:
        """Notice an outage or a loss even while idle, and update the home store's copy of the count."""
        await self._store.commit({"ping": None})
        if (writes := self._acknowledged[self._name]) != self._copied:
            with suppress(TooFewReplicas):  # The broker's queues do not depend on the shard's replicas.
                await self._home.commit({COPY + self._name: b"%d" % writes})
                self._copied = writes

    async def open(self, fence: int) -> None:
        await self._store.open(fence)

    async def commit(self, rows: Mapping[str, bytes | None]) -> None:
        writes = self._acknowledged[self._name] + 1
        await self._store.commit({**rows, WRITES: b"%d" % writes})
        self._acknowledged[self._name] = max(writes, self._acknowledged[self._name])  # A successor may be ahead.

    async def read(self, keys: Sequence[str]) -> list[bytes | None]:
        return await self._store.read(keys)

    async def scan(self, prefix: str, after: str, limit: int) -> list[tuple[str, bytes]]:
        return await self._store.scan(prefix, after, limit)

    async def close(self) -> None:
        await self._store.close()
