"""An owner's I/O: validating children, sending outbox messages, breaking cycles, and deleting old tasks.

A job changes an owner only through the driver, and assumes nothing to be unchanged after an `await`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol, assert_never
from weakref import WeakValueDictionary

from coordinator.api.v1.dispatch_pb2 import AttemptReply, OutboxMessage, TaskStatus
from coordinator.api.v1.thread_pb2 import ThreadMatches, ThreadSearch
from coordinator.common.config.addresses import join_address, split_address
from coordinator.common.model.errors import CoordinatorError, CorruptData, NotPrimary, WaitCycle
from coordinator.common.model.scope import Scope
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.backoff import Backoff
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.common.runtime.loop_budget import BUDGET_S, LoopBudget
from coordinator.fleet.tasks import model
from worker_agent.cluster.state.walks import WalkThrottle
from worker_agent.tasks.dispatcher.instances import AttachedInstance
from worker_agent.tasks.owner import cycles, retention
from worker_agent.tasks.owner.driver import Driver
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.requests import (
    CheckChild,
    Job,
    Probe,
    Recheck,
    RewindSchedules,
    Search,
    SendOutbox,
    VisitSchedule,
    Watch,
)
from worker_agent.tasks.owner.scheduler import RunChecks, Scheduler
from worker_agent.tasks.owner.store import indexes
from worker_agent.tasks.owner.store.tenant import Shard, Tenant, Unreadable
from worker_agent.tasks.owner.threads.search import search_threads

CONFIRM_S = 0.1
"""The delay before a suspected deadlock is checked again, so that a wait that has just ended can be reported."""
WAITS_PER_PASS = 100
"""How many of a task's waits are checked before other work gets the event loop."""
CONNECT_TIMEOUT_S = 3.0
"""The timeout of the TCP probe of an instance. Windows takes 2 s to report a refused connection."""


class Cluster(RunChecks, Protocol):
    """What owners need of the rest of the cluster. Methods raise CoordinatorError."""

    async def deliver(self, key_hash: int, sent: Sequence[OutboxMessage]) -> Sequence[AttemptReply]:
        """Send outbox messages to the owner of a key hash, and return its replies."""

    async def statuses(self, task_ids: Iterable[str]) -> dict[str, TaskStatus]:
        """Return the statuses of tasks by id, without those whose owners do not answer. Never raises."""


class Jobs:
    """Runs the I/O work that a worker's owners request (see requests.py) as background asyncio tasks."""

    def __init__(self, driver: Driver, cluster: Cluster, scheduler: Scheduler | None = None) -> None:
        self._driver = driver
        self._cluster = cluster
        self._scheduler = scheduler or Scheduler(driver, cluster)
        self._rechecking: set[str] = set()
        self._measuring = asyncio.Lock()
        """Held while the size of a shard's tasks is measured, so that a worker scans one shard at a time."""
        self._searching: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._search_budget = LoopBudget(pause_s=BUDGET_S)
        """Limits all thread searches together to half of the event loop's time."""
        self.probes = BackgroundTasks()
        driver.start_job = self.start

    def start(self, job: Job) -> None:
        """Start a job in the background."""
        match job:
            case CheckChild():
                self._spawn(job.attempt.tenant.shard, partial(self._check_child, job))
            case Watch():
                self._spawn(job.attempt.tenant.shard, partial(self._watch, job))
            case Search():
                self._spawn(job.attempt.tenant.shard, partial(self._answer_search, job))
            case SendOutbox():
                self._spawn(job.tenant.shard, partial(self._send_outbox, job))
            case Recheck():
                task_ids = [each for each in job.task_ids if each not in self._rechecking]
                self._spawn(job.shard, partial(self._recheck, task_ids))
            case VisitSchedule():
                self._spawn(job.tenant.shard, partial(self._scheduler.visit, tenant=job.tenant, name=job.name))
            case RewindSchedules():
                self._spawn(job.shard, self._scheduler.visit_all)
            case Probe():
                self.probes.spawn(self._probe(job.instance))
            case _:
                assert_never(job)

    def _spawn(self, shard: Shard, work: Callable[[Owner], Coroutine[Any, Any, None]]) -> None:
        """Run `work(owner)` in the background until the shard's owner is discarded. Do nothing if it already is."""
        owner = self._driver.node.owner_of.get(shard)
        if owner:
            self._driver.spawn(owner, work(owner))

    # Children and outbox messages

    async def _check_child(self, job: CheckChild, owner: Owner) -> None:
        refusal = None
        try:
            await self._cluster.check_arguments(job.child.submission)
        except CoordinatorError as error:
            refusal = error
        self._driver.apply(owner.children.on_checked, job, refusal)

    async def _watch(self, job: Watch, owner: Owner) -> None:
        attempt = job.attempt
        task_id = job.message.watch
        backoff = Backoff(0.05, 2.0)
        while attempt.is_current and task_id in attempt.awaited:
            with suppress(CoordinatorError):
                (reply,) = await self._cluster.deliver(model.task_hash(task_id), [job.message])
                self._driver.apply(owner.awaits.on_watched, attempt, task_id, reply)
                return
            await asyncio.sleep(backoff.next_s())

    async def _send_outbox(self, job: SendOutbox, owner: Owner) -> None:
        outbox = owner.outbox
        tenant = job.tenant
        backoff = Backoff(0.05, 5.0)
        destination = outbox.destination(tenant, job.key_hash)
        # An erasure drops the destination. A later outbox message creates another, which has its own job.
        while destination is not None and outbox.destination(tenant, job.key_hash) is destination:
            page = await self._driver.ask(tenant, partial(outbox.next_page, tenant, job.key_hash), accepts_lease=True)
            if not page:
                return
            try:
                replies = await self._cluster.deliver(job.key_hash, list(page.values()))
            except CoordinatorError:
                self._driver.apply(outbox.on_unreachable, tenant)
                await asyncio.sleep(backoff.next_s())
                continue
            backoff.reset()
            self._driver.apply(outbox.on_delivered, tenant, job.key_hash, dict(zip(page, replies, strict=True)))

    # Searches

    async def search(self, tenant: Tenant, search: ThreadSearch, scope: Scope) -> ThreadMatches:
        """Return a page of the messages in a user's threads that match a search.

        It reads a snapshot without the pending writes. A user's searches run one at a time, whoever has asked.
        """
        async with self._searching.setdefault(tenant.user, asyncio.Lock()):
            if tenant.shard not in self._driver.node.owner_of:
                raise NotPrimary("the user's shard has moved while the search was waiting")
            with tenant.shard.reader().snapshot() as snapshot:
                return await search_threads(
                    snapshot, user=tenant.user, search=search, scope=scope, pause=self._search_budget.wait
                )

    async def _answer_search(self, job: Search, _owner: Owner) -> None:
        attempt = job.attempt
        try:
            reply = AttemptReply(thread_matches=await self.search(attempt.tenant, job.search, Scope()))
        except CorruptData as error:
            self._driver.apply(_give_up_tenant, attempt.tenant, error)
            return
        except CoordinatorError as error:
            reply = AttemptReply(error=encode_error(error))
        if attempt.is_current:
            self._driver.apply(attempt.reply, job.number, reply)

    # Waits

    async def _recheck(self, task_ids: list[str], owner: Owner) -> None:
        """Poll the tasks that these tasks await, and break deadlocks.

        A task is woken if one that it awaits has ended or no longer exists. This covers a lost `wake` message, for
        example after a restore from backup.
        """
        self._rechecking.update(task_ids)
        try:
            graph = await cycles.explore(self._cluster.statuses, task_ids)
            waiters = cycles.waiters_of(graph)
            by_victim: dict[str, list[TaskStatus]] = {}
            for task_id, edge_count in cycles.count_edges(graph, task_ids).items():
                if task_id not in graph or not graph[task_id].attempt:  # It no longer awaits results.
                    continue
                found = await self._check_waits(owner, graph[task_id], graph, cycles.blocked_by(waiters, task_id))
                by_victim |= found
                if not found:  # A poll fails only one wait of a task, so the next must follow soon.
                    self._driver.apply(partial(owner.awaits.on_polled, task_id, count=edge_count))
                await asyncio.sleep(0)
            if by_victim:
                await self._break_confirmed(owner, list(by_victim.values()))
        finally:
            self._rechecking.difference_update(task_ids)

    async def _check_waits(
        self, owner: Owner, waiter: TaskStatus, graph: Mapping[str, TaskStatus], blocked_ids: set[str]
    ) -> dict[str, list[TaskStatus]]:
        """Wake a task for each wait that is over. Return the cycles through its other waits, by their victims' ids.

        `blocked_ids` are the tasks that wait for it.
        """
        by_victim = {}
        for count, awaited_id in enumerate(waiter.waits_for, 1):
            if count % WAITS_PER_PASS == 0:
                await asyncio.sleep(0)
            awaited = graph.get(awaited_id)
            if awaited is None:  # Its owner has not answered.
                continue
            if awaited.state == retention.MISSING or awaited.state in model.FINAL_STATES:
                self._driver.apply(owner.inbox.wake, waiter.id, awaited_id)
            elif awaited_id in blocked_ids:
                cycle = cycles.from_victim(cycles.find_cycle(graph, waiter.id, awaited_id))
                by_victim[cycle[0].id] = cycle
        return by_victim

    async def _break_confirmed(self, owner: Owner, found: list[list[TaskStatus]]) -> None:
        await asyncio.sleep(CONFIRM_S)
        again = await self._cluster.statuses({each.id for cycle in found for each in cycle})
        for cycle in found:
            if cycles.is_confirmed(cycle, again):
                await self._break(owner, cycle)

    async def _break(self, owner: Owner, cycle: list[TaskStatus]) -> None:
        """Fail the first task's wait. If it is not running here, wake it, so that its own owner finds the cycle."""
        victim = cycle[0]
        awaited = cycle[1] if len(cycle) > 1 else victim
        attempt = owner.table.attempt_of(victim.id)
        if attempt is None or attempt.number != victim.attempt:
            with suppress(CoordinatorError):
                await self._cluster.deliver(
                    model.task_hash(victim.id), [OutboxMessage(wake=victim.id, sender_id=awaited.id)]
                )
            return
        error = encode_error(WaitCycle(cycles.describe_cycle(cycle)))
        self._driver.apply(owner.awaits.on_watched, attempt, awaited.id, AttemptReply(error=error))
        # Cancel the blocked child. If it ran later, it could create the same cycle again.
        if cycles.blocked_task(cycle) and awaited.parent_id == victim.id:
            self._driver.apply(owner.outbox.post, attempt.tenant, OutboxMessage(cancel=awaited.id, sender_id=victim.id))

    # Instances

    async def _probe(self, instance: AttachedInstance) -> None:
        backoff = Backoff(0.02, 0.5)  # A dying process can close its stream before its listening socket.
        try:
            while instance.claims and instance.address and not instance.wake:
                incarnation = instance.incarnation
                try:
                    await connect(instance.address)
                except ConnectionRefusedError:
                    self._driver.apply(self._driver.node.on_refused, instance, incarnation)
                except OSError:  # A timeout or a missing route does not show that it is dead.
                    pass
                await asyncio.sleep(backoff.next_s())
        finally:
            self._driver.node.end_probe(instance)

    # Retention

    async def sweep(self, owner: Owner) -> None:
        """Delete the finished tasks that are past retention or over the shard's storage budget. Evict idle tenants."""
        excess_bytes: dict[str, int] = {}
        if owner.retention.is_over_budget:  # Delete nothing early on an estimate.
            excess_bytes = owner.retention.excess_bytes(await self._measure(owner))
        due_names = await self._find_due_tenants(owner)
        for name in sorted(due_names.union(excess_bytes)):
            await self._sweep_tenant(owner, name, excess_bytes.get(name, 0))
        self._driver.apply(owner.release_idle_tenants)

    async def _measure(self, owner: Owner) -> dict[str, int]:
        """Correct the estimate of a shard's size, and return the size of each tenant that has tasks."""
        tenants = owner.tenants
        sizes = {}
        throttle = WalkThrottle()
        async with self._measuring:
            estimate_bytes = tenants.stored_bytes
            for name, size_bytes in tenants.measure():
                if size_bytes:
                    sizes[name] = size_bytes
                await throttle.step()
            tenants.stored_bytes += sum(sizes.values()) - estimate_bytes  # This keeps what was added meanwhile.
        return sizes

    async def _find_due_tenants(self, owner: Owner) -> set[str]:
        """Return the user ids and system keys that have finished tasks past their retention period."""
        due: set[str] = set()
        throttle = WalkThrottle()
        for index in retention.SWEPT_INDEXES:
            for entry in owner.retention.old_entries(index):
                if entry.user not in due and owner.retention.is_due(index, entry):
                    due.add(entry.user)
                await throttle.step()
        return due

    async def _sweep_tenant(self, owner: Owner, name: str, excess_bytes: int) -> None:
        tenant = self._driver.apply(owner.tenants.find, name)
        if tenant is None:
            return
        for index in retention.SWEPT_INDEXES:
            after = ""
            while indexes.may_have_tasks(tenant, index):
                select = partial(owner.retention.select, tenant, index, after=after, excess_bytes=excess_bytes)
                page = self._driver.apply(select)
                excess_bytes -= page.size_bytes
                if page.task_ids:
                    statuses = await self._cluster.statuses(page.relatives)
                    await self._driver.ask(
                        tenant, partial(owner.retention.delete_unneeded, tenant, page.task_ids, statuses)
                    )
                await asyncio.sleep(0)
                after = page.after
                if not after:
                    break


def _give_up_tenant(tenant: Tenant, error: CorruptData) -> None:
    """Raise Unreadable, as `Tenant.read` does, so that the driver hands the shard to a replica that is intact."""
    raise Unreadable(tenant, error)


async def connect(address: str) -> str:
    """Open and close a TCP connection, and return the numeric address that accepted it. Raises OSError."""
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *split_address(address))
    peer = transport.get_extra_info("peername")
    transport.close()
    if not peer:  # The other side has already closed it.
        raise ConnectionResetError(address)
    return join_address(*peer[:2])
