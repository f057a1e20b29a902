"""Run a dispatcher for each partition whose system key is in a shard that this worker is primary of.

A dispatcher starts on its first request, or at the next periodic check, so that tasks expire and pipeline items move on
even in a pool without instances. It stops as soon as the shard has another primary.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from coordinator.api.v1 import catalog_pb2, task_pb2
from coordinator.api.v1.metrics_pb2 import PartitionSamples
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError, NotPrimary, TaskNotFound
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.ticks import next_tick
from coordinator.features.auth.keys.grants import Grants
from coordinator.features.quotas.policy_cache import PolicyCache
from coordinator.features.tasks import model
from coordinator.features.tasks.router import TaskRouter
from worker_agent.session.cluster_clock import ClusterClock
from worker_agent.state.embedded import EmbeddedStore, locate_primary
from worker_agent.state.interface import ShardHost
from worker_agent.tasks.dispatcher.arguments.checker import ArgumentChecker
from worker_agent.tasks.dispatcher.driver import Dispatcher
from worker_agent.tasks.dispatcher.metrics import TaskMetrics
from worker_agent.tasks.journal.store import Journals

CATALOG_WAIT_S = 2.0
CHECK_INTERVAL_S = 5.0
LARGE_TASKS = 10_000
COLLECT_DELAY_S = 5.0
"""How long after a large dispatcher has stopped its memory is freed. Its last calls have ended by then."""


def _partitions(catalog: catalog_pb2.Catalog) -> list[str]:
    return [name for pool, count in catalog.partitions.items() for name in model.pool_partitions(pool, count)]


class Dispatchers:
    """The dispatchers on one worker."""

    def __init__(
        self,
        worker_id: str,
        config: ClusterConfig,
        shards: ShardHost,
        router: TaskRouter,
        journals: Journals,
        clock: ClusterClock,
        quotas: PolicyCache,
        grants: Grants,
        instance_weight: Callable[[str], float],
    ) -> None:
        self.worker_id = worker_id
        self.router = router
        self.grants = grants
        self.instance_weight = instance_weight
        self.arguments = ArgumentChecker(config.tasks.payload_bytes_max, router.blobs)
        self.metrics = TaskMetrics(self.stats)
        self._config = config
        self.journals = journals
        self._shards = shards
        self._quotas = quotas
        self._clock = clock
        self._running: dict[str, Dispatcher] = {}
        self._catalog_refreshes: dict[str, asyncio.Task[None]] = {}
        self._loops: list[asyncio.Task[None]] = []
        self._closing = BackgroundTasks()

    def start(self) -> None:
        """Start following the shards and the catalog."""
        self._loops = [asyncio.create_task(self._follow_shards()), asyncio.create_task(self._follow_catalog())]

    async def close(self) -> None:
        """Stop all dispatchers."""
        loops, self._loops = self._loops, []
        for loop in loops:
            loop.cancel()
        for partition in list(self._running):
            self._retire(partition)
        await asyncio.gather(*loops, *self._closing, self.arguments.close(), return_exceptions=True)

    async def get(self, partition: str) -> Dispatcher:
        """Return a partition's dispatcher once it is ready. Raises NotPrimary, or TaskNotFound for an unknown pool."""
        if partition not in self._running:
            locate_primary(self._shards, model.partition_key(partition))
            catalog = await self.router.catalog.get(lambda catalog: partition in _partitions(catalog))
            if partition not in _partitions(catalog):
                raise TaskNotFound(f"unknown pool partition {partition!r}; check the task id")
        dispatcher = self._ensure(partition)
        if not (refresh := self._catalog_refreshes[partition]).done():
            await asyncio.wait([refresh])
        await dispatcher.ready()
        return dispatcher

    def task_id_key(self) -> bytes:
        """Return the secret that task ids derive from. Raises NotPrimary until it and the leader's time are known."""
        if not self._clock.is_set:
            raise NotPrimary(f"worker {self.worker_id} has not received the leader's time yet")
        return self.grants.keys().task_id_key

    def stats(self) -> list[task_pb2.PartitionStats]:
        """Return the statistics of the partitions dispatched here."""
        return [each.stats() for each in self._running.values() if each.is_loaded and each.failure is None]

    def samples(self) -> list[PartitionSamples]:
        """Return the metrics of the partitions dispatched here."""
        return [each.samples() for each in self._running.values() if each.is_loaded and each.failure is None]

    @property
    def waiting(self) -> int:
        """The number of tasks here that only need a slot."""
        return sum(row.ready for partition in self.stats() for row in partition.classes)

    def _ensure(self, partition: str) -> Dispatcher:
        if partition in self._running and self._running[partition].failure is not None:
            self._retire(partition)
        if partition not in self._running:
            key, (pool, _) = model.partition_key(partition), model.split_partition(partition)
            locate_primary(self._shards, key)
            if not self._loops:
                raise NotPrimary(f"worker {self.worker_id} is starting or shutting down")
            if not self._clock.is_set:  # A wrong clock would expire tasks, and leave a fence in the future.
                raise NotPrimary(f"worker {self.worker_id} has not received the leader's time yet")
            self._quotas.start_polling()  # Submissions need the rules, even if the masters fail later.
            self.grants.keys()  # Raises NotPrimary until they have arrived.
            self._running[partition] = Dispatcher(
                partition,
                self.router.catalog.current.partitions.get(pool, 1),
                self._config,
                EmbeddedStore(self._shards, key, self._config.state.min_in_sync),
                self.router,
                self.journals,
                self._clock,
                self.grants,
                partial(self.metrics.observe, pool),
                user_weight=lambda user: self._quotas.latest().weight(user),
                primary_of=self.router.primary_of,
                has_moved=lambda name: name in self.router.catalog.current.former_pools,
            )
            self._catalog_refreshes[partition] = self._closing.spawn(self._refresh_catalog())
        return self._running[partition]

    async def _refresh_catalog(self) -> None:
        """An earlier dispatcher may have told another pool that it accepts a name no longer. See rpc/moves.py."""
        with suppress(CoordinatorError, TimeoutError):  # Without the masters, no partition changes its worker.
            await asyncio.wait_for(self.router.catalog.get(lambda _: False), CATALOG_WAIT_S)

    def _retire(self, partition: str) -> None:
        dispatcher = self._running.pop(partition)
        self._closing.spawn(dispatcher.close())
        if dispatcher.is_loaded and len(dispatcher.machine.table.entries) >= LARGE_TASKS:
            # It has reference cycles, and a quiet worker can go for days without a full collection.
            asyncio.get_running_loop().call_later(COLLECT_DELAY_S, gc.collect)

    async def _follow_shards(self) -> None:
        while True:
            await self._shards.changed()
            for partition in list(self._running):  # A variable for the dispatcher would keep the last one alive.
                try:
                    locate_primary(self._shards, model.partition_key(partition))
                except NotPrimary as error:
                    self._running[partition].stop(error)
                    self._retire(partition)

    async def _follow_catalog(self) -> None:
        while True:
            while not self._shards.shards:
                await self._shards.changed()
            await next_tick(CHECK_INTERVAL_S)
            with suppress(CoordinatorError):
                await self.router.catalog.get()
            for partition in _partitions(self.router.catalog.current):
                with suppress(NotPrimary):
                    self._ensure(partition)
