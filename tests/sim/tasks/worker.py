"""A shard worker: the real `Owners` and `StateCore`, behind what TaskService does with them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from coordinator.api.v1.dispatch_pb2 import AttemptReply, OutboxMessage, TaskStatus
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import TaskOutput, TaskSubmission, TaskUpdate
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.errors import CoordinatorError, TaskNotFound
from coordinator.common.model.keys import key_hash
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.fleet.tasks import model
from tests.sim.tasks.processes import Pipe, Process
from tests.sim.tasks.scripts import CATALOG
from tests.sim.tasks.shards import Primary
from tests.support.fakes.grants import KEYS, make_grants
from worker_agent.cluster.state.core import StateCore
from worker_agent.cluster.state.interface import Elsewhere
from worker_agent.cluster.state.routing import Reroute
from worker_agent.tasks.owner.host import Owners
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.state.embedded import locate_primary

if TYPE_CHECKING:
    from tests.sim.tasks.world import World


class _Catalog:
    current = CATALOG
    on_change: Callable[[], None]

    async def get(self) -> None:
        self.on_change()

    async def wait_for_change(self, _: object) -> None:
        await asyncio.Event().wait()


class Worker(Process):
    """It is also the `ShardHost`, the state's `Router` and the `Cluster` of its owners."""

    owners: Owners
    core: StateCore

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.world = world
        self.shards: list[Primary] = []
        self.loop.refuses = lambda host: host in world.refusing
        self.loop.call_soon(self._start)

    def _start(self) -> None:
        quotas = SimpleNamespace(start_polling=lambda: None, latest=lambda: SimpleNamespace(weight=lambda _: 1))
        this, catalog, config = cast(Any, self), cast(Any, _Catalog()), self.world.config
        self.core = StateCore(this, this, config.state)
        self.owners = Owners(
            self.id,
            config,
            this,
            self.core,
            catalog,
            cast(Any, quotas),
            make_grants(self),
            this,
            cluster_version=lambda: CLUSTER_VERSION,
        )
        self.owners.node.dispatcher.rng.seed(self.world.rng.random())
        self.owners.start(self)

    # Shards

    def serve(self, shard: Primary) -> None:
        for old in [each for each in self.shards if each.lo < shard.hi and shard.lo < each.hi]:
            self.stop(old)
        self.shards.append(shard)
        self.owners.on_serving(cast(Any, shard), True)

    def stop(self, shard: Primary) -> None:
        if shard in self.shards:
            self.shards.remove(shard)
            shard.stop()
            self.owners.on_serving(cast(Any, shard), False)

    def discard(self, place: int) -> None:
        if owner := self.owners.node.owner_at(place):
            self.owners.driver.discard(owner, "a write has failed")

    def locate(self, place: int) -> Primary | Elsewhere:
        return next((each for each in self.shards if each.lo <= place < each.hi), Elsewhere())

    async def changed(self) -> None:
        await asyncio.sleep(0.1)

    async def route[T](self, place: int, scope: object, run: Callable[[Any], Awaitable[T]], request: object) -> T:
        try:
            return await run(locate_primary(cast(Any, self), place))
        except Reroute as reroute:
            raise reroute.cause from None

    # Services

    async def submit(self, sent: TaskSubmission) -> str:
        task = TaskSubmission.FromString(sent.SerializeToString())
        owner = await self.owners.at(key_hash(name := model.tenant_of(task)))
        tenant = self.owners.driver.apply(owner.tenant, name)
        task.id = model.new_task_id(task, KEYS.task_id_key, tenant.generation.number)
        await self.owners.driver.ask(tenant, partial(owner.accept, task), is_change=True)
        return task.id

    async def with_task[T](self, task_id: str, action: Callable[[Owner, Tenant, TaskRow], T]) -> T:
        owner = await self.owners.at(model.task_hash(task_id))
        return await self.owners.driver.ask(owner.table.gate_of(task_id), lambda: action(owner, *owner.find(task_id)))

    async def follow(self, task_id: str, after: TaskOutput, reader: Pipe, unsent: list[TaskUpdate]) -> None:
        """Send updates to a reader, until the last one or until it has gone."""
        has_news, driver = asyncio.Event(), self.owners.driver
        try:
            owner = await self.owners.at(model.task_hash(task_id))
            try:
                subscriber = owner.follow_task(
                    *driver.apply(owner.find, task_id), after=after, wake=lambda _: has_news.set()
                )
            except TaskNotFound:  # A former owner must not report a task as unknown.
                await driver.settle(owner.table.gate_of(task_id))
                raise
            while not reader.is_broken:
                driver.apply(subscriber.pull, update := TaskUpdate())
                unsent += [update] if update.ByteSize() else []
                reader.wake()
                if subscriber.has_ended:
                    break
                await has_news.wait()
                has_news.clear()
            subscriber.close()
        except CoordinatorError as error:
            unsent.append(TaskUpdate(error=encode_error(error)))
            reader.wake()

    async def _apply_outbox_messages(self, place: int, sent: Sequence[OutboxMessage]) -> list[AttemptReply]:
        driver, owner = self.owners.driver, await self.owners.at(place)
        replies, tenants = driver.apply(owner.inbox.apply_all, sent)
        await asyncio.gather(*(driver.settle(tenant) for tenant in sorted(tenants, key=lambda tenant: tenant.name)))
        return replies

    async def _status(self, task_id: str) -> TaskStatus:
        owner = await self.owners.at(model.task_hash(task_id))
        return await self.owners.driver.ask(owner.table.gate_of(task_id), partial(owner.queries.status_of, task_id))

    # What owners need of the cluster

    async def check_arguments(self, submission: TaskSubmission) -> None:
        await asyncio.sleep(self.world.delay_s())

    charge = check_arguments

    async def deliver(self, key_hash: int, sent: Sequence[OutboxMessage]) -> Sequence[AttemptReply]:
        target = self.world.worker_at(key_hash)
        return await self.call(target, partial(target._apply_outbox_messages, key_hash, sent))

    async def statuses(self, task_ids: Iterable[str]) -> dict[str, TaskStatus]:
        found: dict[str, TaskStatus] = {}

        async def fetch(task_id: str) -> None:
            target = self.world.worker_at(model.task_hash(task_id))
            with suppress(CoordinatorError):
                found[task_id] = await self.call(target, partial(target._status, task_id))

        await asyncio.gather(*map(fetch, sorted(set(task_ids))))
        return found
