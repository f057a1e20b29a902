"""Run an owner for each shard that this worker serves, for exactly as long as it does."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from coordinator.api.v1.metrics_pb2 import DispatcherSamples
from coordinator.api.v1.session_pb2 import LeaseGrant
from coordinator.api.v1.task_pb2 import HashRange, PoolStats
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError, CorruptData, NotPrimary
from coordinator.common.model.keys import TIMER_PREFIX, key_hash
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.ticks import next_tick
from coordinator.features.auth.keys.grants import Grants
from coordinator.features.quotas.policy_cache import PolicyCache
from coordinator.features.tasks.catalog_cache import CatalogCache
from worker_agent.data.state.core import StateCore
from worker_agent.data.state.embedded import locate_primary
from worker_agent.data.state.interface import HostedShard, ShardHost
from worker_agent.data.state.routing import Reroute
from worker_agent.data.state.writes import PendingWrite
from worker_agent.data.storage.interface import Reader
from worker_agent.session.cluster_clock import ClusterClock
from worker_agent.tasks.dispatcher.machine import Dispatcher
from worker_agent.tasks.dispatcher.metrics import TaskMetrics
from worker_agent.tasks.owner.driver import Driver
from worker_agent.tasks.owner.jobs import Cluster, Jobs
from worker_agent.tasks.owner.machine import Owner, OwnerContext
from worker_agent.tasks.owner.node import TaskNode

TAKEOVER_WAIT_S = 2.0
"""How long a request waits for this worker to start serving a shard that it is the primary of."""
RESTART_S = 0.5
"""The pause before an owner that has failed is replaced."""
SWEEP_S_MAX = 60.0
BUDGET_CHECK_S = 1.0
_log = logging.getLogger(__name__)


class _ShardStorage:
    """A `Storage` on a shard that this worker serves."""

    def __init__(self, shard: HostedShard, core: StateCore) -> None:
        self.shard = shard
        self._core = core
        self.may_read, self.barrier, self.report_corruption = shard.may_read, shard.barrier, shard.report_corruption
        self.pending_writes = core.pending_writes

    def reader(self) -> Reader:
        if (reader := self.shard.reader) is None:
            raise NotPrimary(f"shard {self.shard.shard_id} stopped serving")
        return reader

    def submit(self, user: str, rows: dict[str, bytes | None], writes: Sequence[PendingWrite]) -> asyncio.Future[Any]:
        try:
            return self._core.submit_rows(self.shard, user, rows, writes)
        except Reroute as reroute:
            raise reroute.cause from None


class Owners:
    """The owners of one worker. Register `on_serving` with `Shards`, and call `start`."""

    def __init__(
        self,
        worker_id: str,
        config: ClusterConfig,
        shards: ShardHost,
        core: StateCore,
        catalog: CatalogCache,
        quotas: PolicyCache,
        grants: Grants,
        clock: ClusterClock,
    ) -> None:
        self.worker_id = worker_id
        self.catalog = catalog
        self.metrics = TaskMetrics(self.stats)
        dispatcher = Dispatcher(
            worker_id,
            config.tasks,
            clock,
            random.Random(),
            lambda user: quotas.latest().weight(user),
            self.metrics.observe,
        )
        self.node = TaskNode(
            OwnerContext(dispatcher, grants, config.state, core.overlay, core.refusals), config.session.suspect_s
        )
        self.driver = Driver(self.node)
        self.closed = asyncio.Event()
        self._shards = shards
        self._core = core
        self._quotas = quotas
        self._clock = clock
        self._serving: dict[HostedShard, asyncio.Task[None]] = {}
        self._owners: dict[HostedShard, Owner] = {}
        self._unapplied: dict[HostedShard, set[asyncio.Future[Any]]] = {}
        """By shard, the writes that its previous owner has in flight. The next owner waits for them before loading."""
        self._has_loaded = asyncio.Event()
        self._tasks = BackgroundTasks(lambda _, error: _log.error("internal error in the owners", exc_info=error))
        core.on_write, core.on_erasure, catalog.on_change = self._on_write, self._on_erasure, self._on_catalog

    def start(self, cluster: Cluster) -> None:
        """Give the owners their access to the cluster."""
        self._jobs = Jobs(self.driver, cluster)

    async def close(self) -> None:
        """Discard all owners."""
        self.closed.set()
        tenures = list(self.driver.tenures.values())
        self.driver.close()
        await asyncio.gather(self._tasks.close(), self._jobs.probes.close(), *(each.tasks.wait() for each in tenures))

    def on_serving(self, shard: HostedShard, is_serving: bool) -> None:
        """Start or discard a shard's owner when the shard starts or stops serving."""
        if is_serving and not self.closed.is_set():
            self._serving[shard] = self._tasks.spawn(self._own(shard))
            if len(self._tasks) == 1:
                self._tasks.spawn(self._follow_catalog())
        elif task := self._serving.pop(shard, None):
            task.cancel()
            if owner := self._owners.get(shard):
                self.driver.discard(owner, f"shard {shard.shard_id} stopped serving")
            self._unapplied.pop(shard, None)

    async def _own(self, shard: HostedShard) -> None:
        await self._until_ready()
        while True:
            while unapplied := self._unapplied.pop(shard, None):
                await asyncio.wait(unapplied)
            storage, discarded = _ShardStorage(shard, self._core), asyncio.Event()
            owner = self._owners[shard] = Owner(self.node.context, shard.lo, shard.hi - 1, storage.reader)
            tenure = self.driver.add(owner, storage, partial(self._on_discarded, shard, discarded))
            self._unapplied[shard] = tenure.submitted
            tenure.tasks.spawn(self._run(shard, owner))
            await discarded.wait()
            await asyncio.sleep(RESTART_S)

    def _on_discarded(self, shard: HostedShard, discarded: asyncio.Event) -> None:
        del self._owners[shard]
        discarded.set()

    async def _until_ready(self) -> None:
        """Wait for the keys, the catalog and the cluster clock. With a wrong clock, an owner would expire tasks."""
        self._quotas.start_polling()  # Submissions need the quota rules, even if the masters fail later.
        while True:
            with suppress(CoordinatorError):
                self.node.context.grants.keys()
                if self._clock.is_set:
                    await self.catalog.get()
                    return
            await asyncio.sleep(0.05)

    async def _run(self, shard: HostedShard, owner: Owner) -> None:
        try:
            await self.driver.load(owner)
        except CorruptData as error:
            shard.report_corruption(error)
            raise
        self._has_loaded.set()
        self._has_loaded.clear()
        _log.debug("shard %d: took over %d queued or running tasks", shard.shard_id, len(owner.entries))
        settings = owner.settings
        period_s = min(SWEEP_S_MAX, settings.result_ttl_s / 2, settings.dead_letter_ttl_s / 2)
        while True:
            await self._until_sweep(owner, period_s)
            await self._jobs.sweep(owner)

    async def _until_sweep(self, owner: Owner, period_s: float) -> None:
        """Wait until the next retention sweep: for `period_s`, or less if the shard is over its storage budget."""
        await asyncio.sleep(min(period_s, BUDGET_CHECK_S))
        grown = asyncio.Event()
        owner.on_over_budget = grown.set
        if owner.stored_bytes <= owner.settings.history_bytes_max:
            with suppress(TimeoutError):
                await asyncio.wait_for(grown.wait(), period_s - BUDGET_CHECK_S)
        else:
            await asyncio.sleep(min(period_s, owner.settings.lease_s) / 2)

    async def _follow_catalog(self) -> None:
        while True:
            await next_tick(RESTART_S)
            await self.catalog.wait_for_change(self.catalog.current)

    def _on_catalog(self) -> None:
        with suppress(CoordinatorError):
            self.driver.apply(self.node.set_catalog, self.catalog.current)

    def _on_write(self, user: str, keys: Collection[str]) -> None:
        """Arm the timers that ScheduleService and imports write through the State API."""
        if (timers := [key for key in keys if key.startswith(TIMER_PREFIX)]) and (owner := self._current(user)):
            with suppress(CoordinatorError):
                home = self.driver.apply(owner.home, user)
                for key in timers if not home.generation.is_erasing else ():
                    self.driver.apply(owner.on_schedule_written, home, key[len(TIMER_PREFIX) + 16 :])

    def _on_erasure(self, user: str, generation: bytes) -> None:
        shard = self._shards.locate(key_hash(user))
        if (owner := self._current(user)) and owner.is_loaded:
            self.driver.flush()
            self.driver.apply(owner.erase, user, UserGeneration.FromString(generation))
        else:  # An owner that is loading would miss the write.
            raise NotPrimary(f"shard {shard.shard_id} is still loading its tasks")

    def _current(self, user: str) -> Owner | None:
        place = key_hash(user)
        return next((each for each in self.node.owners if each.first_hash <= place <= each.last_hash), None)

    # For the services

    async def at(self, place: int) -> Owner:
        """Return the owner of a key hash, waiting briefly during a takeover. Raises NotPrimary."""
        if owner := self.node.owner_at(place):
            return owner
        with suppress(TimeoutError):
            async with asyncio.timeout(TAKEOVER_WAIT_S):
                while (owner := self.node.owner_at(place)) is None:
                    locate_primary(self._shards, place)
                    changes = [
                        asyncio.ensure_future(self._shards.changed()),
                        asyncio.ensure_future(self._has_loaded.wait()),
                    ]
                    try:
                        await asyncio.wait(changes, return_when=asyncio.FIRST_COMPLETED)
                    finally:
                        for each in changes:
                            each.cancel()
                return owner
        raise NotPrimary(f"worker {self.worker_id} has not taken over the tasks of the shard yet")

    def check_writable(self, owner: Owner, *, adds_tasks: bool = False) -> None:
        """Raise a definite error if an owner should be given no new work now."""
        self._core.check_writable(shard := locate_primary(self._shards, owner.first_hash))
        if adds_tasks:
            self._core.check_space(shard)

    async def confirmed(self) -> list[Owner]:
        """Return the loaded owners whose shards confirm in time that they have no other primary."""
        answers = {each: self.driver.settle(each.gate) for each in self.node.owners if each.is_loaded}
        if answers:
            await asyncio.wait(answers.values(), timeout=TAKEOVER_WAIT_S / 2)
        current = [each for each, answer in answers.items() if not answer.cancel() and not answer.exception()]
        return [each for each in current if not each.is_closed]  # One may have closed while another was awaited.

    def on_lease_grant(self, grant: LeaseGrant) -> None:
        """Pass on a lease grant's data: the other dispatchers' usage, and the workers that the leader suspects."""
        if grant.others_usage or grant.suspects or self.node.has_news_of_leader:
            with suppress(CoordinatorError):
                self.driver.apply(self.node.on_leader, grant.others_usage, grant.suspects)

    def stats(self) -> list[PoolStats]:
        """Return the statistics of each pool."""
        pools = self.node.dispatcher.pools.values() if self.node.owners else ()
        return [each.meter.stats(self._clock.wall_ms()) for each in pools]

    def samples(self) -> DispatcherSamples | None:
        """Return the metrics for the leader, or None on a worker that has never owned a shard."""
        dispatcher, now_s, now_ms = self.node.dispatcher, self._clock.monotonic(), self._clock.wall_ms()
        if not self._tasks or not dispatcher.pools:
            return None
        pools = [each.meter.samples(now_s, now_ms) for each in dispatcher.pools.values()]
        shards = sum(each.is_loaded for each in self.node.owners)
        return DispatcherSamples(shards=shards, pools=pools, usage=dispatcher.usage())

    @property
    def waiting(self) -> int:
        """The number of tasks here that only need a slot."""
        return sum(lane.size for pool in self.node.dispatcher.pools.values() for lane in pool.ready.lanes.values())


def ranges_of(owners: Collection[Owner]) -> list[HashRange]:
    """Return the key hashes that some owners cover."""
    return [HashRange(first=each.first_hash, last=each.last_hash) for each in owners]
