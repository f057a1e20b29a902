"""Run an owner for each shard that this worker serves, for exactly as long as it does.

A shard has at most one owner here. The next one loads only after the previous one's writes have ended, so it sees them.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from coordinator.api.v1.dispatch_pb2 import CreditRequest
from coordinator.api.v1.metrics_pb2 import DispatcherSamples
from coordinator.api.v1.session_pb2 import LeaseGrant
from coordinator.api.v1.task_pb2 import HashRange, PoolStats
from coordinator.api.v1.thread_pb2 import ThreadMatches, ThreadSearch
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError, CorruptData, NotPrimary
from coordinator.common.model.keys import TIMER_PREFIX, key_hash
from coordinator.common.model.scope import Scope
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.ticks import next_tick
from coordinator.features.auth.keys.grants import Grants
from coordinator.fleet.quotas.policy_cache import PolicyCache
from coordinator.fleet.tasks.catalog_cache import CatalogCache
from worker_agent.cluster.session.cluster_clock import ClusterClock
from worker_agent.cluster.state.core import StateCore
from worker_agent.cluster.state.interface import HostedShard, ShardHost
from worker_agent.cluster.state.routing import Reroute
from worker_agent.cluster.state.writes import PendingWrite
from worker_agent.cluster.storage.interface import Reader
from worker_agent.tasks.dispatcher.machine import Dispatcher
from worker_agent.tasks.dispatcher.metrics import TaskMetrics
from worker_agent.tasks.dispatcher.reports import pool_samples, pool_stats
from worker_agent.tasks.load.rounds import make_round, pass_own_loop
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.driver import Driver
from worker_agent.tasks.owner.jobs import Cluster, Jobs
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.node import TaskNode
from worker_agent.tasks.owner.scheduler import Scheduler
from worker_agent.tasks.owner.spreading import Pacer
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.timers import TimerKey
from worker_agent.tasks.state.embedded import locate_primary

TAKEOVER_WAIT_S = 2.0
"""How long a request waits for this worker to start serving a shard that it is the primary of."""
RESTART_S = 0.5
"""The pause before an owner that has failed is replaced."""
SWEEP_S_MAX = 60.0
SWEEP_S_MIN = 1.0
"""The shortest interval between a shard's retention sweeps while it stays over its storage budget."""
READY_POLL_S = 0.05
_log = logging.getLogger(__name__)


class _ShardStorage:
    """A `Storage` on a shard that this worker serves."""

    def __init__(self, shard: HostedShard, core: StateCore) -> None:
        self.shard = shard
        self._core = core
        self.may_read = shard.may_read
        self.barrier = shard.barrier
        self.report_corruption = shard.report_corruption
        self.pending_writes = core.pending_writes

    def reader(self) -> Reader:
        reader = self.shard.reader
        if reader is None:
            raise NotPrimary(f"shard {self.shard.shard_id} stopped serving")
        return reader

    def submit(self, user: str, rows: dict[str, bytes | None], writes: Sequence[PendingWrite]) -> asyncio.Future[Any]:
        try:
            return self._core.submit_rows(self.shard, user, rows, writes)
        except Reroute as reroute:
            raise reroute.cause from None


class Owners:
    """Runs an `Owner` for each shard that this worker serves as primary.

    Register `on_serving` with `Shards`, and call `start`.
    """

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
        *,
        cluster_version: Callable[[], int],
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
            request_own_credit=self._request_own_credit,
        )
        context = OwnerContext(
            dispatcher,
            grants,
            config.state,
            overlay=core.overlay,
            refusals=core.refusals,
            operations=core.operations,
            cluster_version=cluster_version,
        )
        self.node = TaskNode(context, config.session.suspect_s)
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
        self._counting = asyncio.Lock()
        """Lets only one new owner at a time read a page of its users' task totals.

        However many shards a worker takes over at once, a request is then delayed by only one page.
        """
        self._tasks = BackgroundTasks(lambda _, error: _log.error("internal error in the owners", exc_info=error))
        core.on_write = self._on_write
        core.on_erasure = self._on_erasure
        catalog.on_change = self._on_catalog

    def start(self, cluster: Cluster) -> None:
        """Create the runner of the owners' I/O jobs and schedules, which reaches other workers through `cluster`."""
        pacer = Pacer(self.node.context.settings.recurring_per_s)
        self._jobs = Jobs(self.driver, cluster, Scheduler(self.driver, cluster, pacer=pacer))

    async def search(self, tenant: Tenant, search: ThreadSearch, scope: Scope) -> ThreadMatches:
        """Return a page of the messages in a user's threads that match a search. See `Jobs.search`."""
        return await self._jobs.search(tenant, search, scope)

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
            if len(self._tasks) == 1:  # The first shard. A worker without any does not follow the catalog.
                self._tasks.spawn(self._follow_catalog())
        elif shard in self._serving:
            self._serving.pop(shard).cancel()
            if shard in self._owners:
                self.driver.discard(self._owners[shard], f"shard {shard.shard_id} stopped serving")
            self._unapplied.pop(shard, None)

    def on_repaired(self, shard: HostedShard) -> None:
        """Replace a shard's owner, which may have missed timers or skipped users because of corruption."""
        if shard in self._owners:
            self.driver.discard(self._owners[shard], f"shard {shard.shard_id} was repaired")
        corrupt = self.node.context.corrupt
        for name in list(corrupt):
            if shard.lo <= key_hash(name) < shard.hi:
                del corrupt[name]

    def _request_own_credit(self, request: CreditRequest, answer: Callable[[], None]) -> None:
        """Call `answer`, which lets a pool start more tasks, after several iterations of this worker's event loop.

        A busy worker thus starts tasks more slowly. The pool's instances may be idle, but their writes all come here.
        """

        async def answer_after_round() -> None:
            await make_round(pass_own_loop, rest_factor=request.rest_factor)
            self.driver.apply(answer)

        self._tasks.spawn(answer_after_round())

    async def _own(self, shard: HostedShard) -> None:
        """Give a shard an owner, and a new one whenever that is discarded."""
        await self._until_ready()
        while True:
            unapplied = self._unapplied.pop(shard, None)
            if unapplied:
                await asyncio.wait(unapplied)
            storage = _ShardStorage(shard, self._core)
            discarded = asyncio.Event()
            owner = Owner(self.node.context, first_hash=shard.lo, last_hash=shard.hi - 1, reader=storage.reader)
            self._owners[shard] = owner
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
                    self._on_catalog()  # No owner may load before a restore's hold is known.
                    return
            await asyncio.sleep(READY_POLL_S)

    async def _run(self, shard: HostedShard, owner: Owner) -> None:
        try:
            await self.driver.load(owner)
        except CorruptData as error:
            shard.report_corruption(error)
            raise
        self._has_loaded.set()  # Wakes those who wait now.
        self._has_loaded.clear()
        _log.debug("shard %d: took over %d queued or running tasks", shard.shard_id, len(owner.table.entries))
        while not owner.tenants.is_counted:
            async with self._counting:
                await asyncio.sleep(0)
                self.driver.apply(owner.tenants.count_page)
        settings = owner.context.settings
        period_s = min(SWEEP_S_MAX, settings.result_ttl_s / 2, settings.dead_letter_ttl_s / 2)
        while True:
            await self._until_sweep(owner, period_s)
            await self._jobs.sweep(owner)

    async def _until_sweep(self, owner: Owner, period_s: float) -> None:
        """Wait until the next retention sweep: for `period_s`, or less if the shard is over its storage budget."""
        await asyncio.sleep(min(period_s, SWEEP_S_MIN))
        grown = asyncio.Event()
        owner.tenants.on_over_budget = grown.set
        if owner.retention.is_over_budget:  # Its tasks may be too young to delete, and that age is counted in leases.
            await asyncio.sleep(min(period_s, owner.context.settings.lease_s) / 2)
        else:
            with suppress(TimeoutError):
                await asyncio.wait_for(grown.wait(), period_s - SWEEP_S_MIN)

    async def _follow_catalog(self) -> None:
        while True:
            await next_tick(RESTART_S)
            await self.catalog.wait_for_change(self.catalog.current)

    def _on_catalog(self) -> None:
        with suppress(CoordinatorError):
            self.driver.apply(self.node.set_catalog, self.catalog.current)

    def _on_write(self, user: str, keys: Collection[str]) -> None:
        """Arm the timers that ScheduleService and imports write through the State API."""
        timer_keys = [key for key in keys if key.startswith(TIMER_PREFIX)]
        owner = self._owner_of(user) if timer_keys else None
        if owner is None:
            return
        with suppress(CoordinatorError):  # The next owner finds the rows.
            tenant = self.driver.apply(owner.tenant, user)
            if not tenant.generation.is_erasing:  # Otherwise this write deletes them.
                for key in timer_keys:
                    self.driver.apply(owner.schedules.on_timer_written, tenant, TimerKey.parse(key).name)

    def _on_erasure(self, user: str, generation: bytes) -> None:
        shard = self._shards.locate(key_hash(user))
        owner = self._owner_of(user)
        if owner is None or not owner.shard.is_loaded:  # An owner that is loading would miss the write.
            raise NotPrimary(f"shard {shard.shard_id} is still loading its tasks")
        row = UserGeneration.FromString(generation)
        corrupt = self.node.context.corrupt
        if user in corrupt and row.is_erasing:
            return  # The owner has nothing of this user in memory, and cannot read the rows until they are deleted.
        corrupt.pop(user, None)
        self.driver.flush()
        self.driver.apply(owner.erase, user, row)

    def _owner_of(self, user: str) -> Owner | None:
        """Return a user's owner if it is here, even while it loads."""
        place = key_hash(user)
        return next((each for each in self.node.owners if each.first_hash <= place <= each.last_hash), None)

    # For the services

    async def at(self, place: int) -> Owner:
        """Return the owner of a key hash, waiting briefly during a takeover. Raises NotPrimary."""
        owner = self.node.owner_at(place)
        if owner:
            return owner
        with suppress(TimeoutError):
            async with asyncio.timeout(TAKEOVER_WAIT_S):
                while owner is None:
                    locate_primary(self._shards, place)  # Raises if another worker is the primary.
                    await self._until_change()
                    owner = self.node.owner_at(place)
                return owner
        raise NotPrimary(f"worker {self.worker_id} has not taken over the tasks of the shard yet")

    async def _until_change(self) -> None:
        """Wait until a shard changes its role, or an owner has loaded."""
        changes = [asyncio.ensure_future(self._shards.changed()), asyncio.ensure_future(self._has_loaded.wait())]
        try:
            await asyncio.wait(changes, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for each in changes:
                each.cancel()

    def check_writable(self, owner: Owner, *, adds_tasks: bool = False) -> None:
        """Raise if an owner's shard cannot take writes now or, with `adds_tasks`, lacks disk space.

        The error is definite: the caller knows that nothing was written.
        """
        shard = locate_primary(self._shards, owner.first_hash)
        self._core.check_writable(shard)
        if adds_tasks:
            self._core.check_space(shard)

    def check_space_for_import(self, owner: Owner) -> None:
        """Raise Overloaded if the disks of an owner's shard refuse large writes."""
        self._core.check_space(locate_primary(self._shards, owner.first_hash), is_large=True)

    async def confirmed(self) -> list[Owner]:
        """Return the loaded owners whose shards confirm in time that they have no other primary."""
        answers = {each: self.driver.settle(each.tenants.gate) for each in self.node.owners if each.shard.is_loaded}
        if answers:
            await asyncio.wait(answers.values(), timeout=TAKEOVER_WAIT_S / 2)
        current = []
        for owner, answer in answers.items():
            if not answer.done():
                answer.cancel()
            elif not answer.exception() and not owner.is_closed:  # It may have closed while another was awaited.
                current.append(owner)
        return current

    def on_lease_grant(self, grant: LeaseGrant) -> None:
        """Pass on a lease grant's data: the other dispatchers' usage, and the workers that the leader suspects."""
        if grant.reached_unix_ms > self.node.context.time_reached_ms:
            with suppress(CoordinatorError):
                self.driver.apply(self.node.on_clock_set_back, grant.reached_unix_ms)
        if grant.others_usage or grant.suspects or self.node.has_news_of_leader:
            with suppress(CoordinatorError):
                self.driver.apply(self.node.on_leader, grant.others_usage, grant.suspects)

    def stats(self) -> list[PoolStats]:
        """Return the statistics of each pool."""
        pools = self.node.dispatcher.pools.values() if self.node.owners else ()
        return [pool_stats(each, self._clock.wall_ms()) for each in pools]

    def samples(self) -> DispatcherSamples | None:
        """Return the metrics for the leader, or None on a worker that has never owned a shard."""
        dispatcher = self.node.dispatcher
        now_s = self._clock.monotonic()
        now_ms = self._clock.wall_ms()
        if not self._tasks or not dispatcher.pools:
            return None
        pools = [pool_samples(each, now_s, now_ms) for each in dispatcher.pools.values()]
        shards = sum(each.shard.is_loaded and each.tenants.is_counted for each in self.node.owners)
        return DispatcherSamples(shards=shards, pools=pools, usage=dispatcher.usage())

    @property
    def refuses_turns(self) -> bool:
        """Whether any pool has just refused a turn because of overload."""
        return any(pool.admission.refuses_turns for pool in self.node.dispatcher.pools.values())

    @property
    def waiting(self) -> int:
        """The number of tasks owned by this worker that are ready to run and wait only for a free slot."""
        return sum(lane.size for pool in self.node.dispatcher.pools.values() for lane in pool.ready.lanes.values())


def ranges_of(owners: Collection[Owner]) -> list[HashRange]:
    """Return the range of key hashes of each owner's shard."""
    return [HashRange(first=each.first_hash, last=each.last_hash) for each in owners]
