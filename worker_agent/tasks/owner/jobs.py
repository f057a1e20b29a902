"""The work of owners that needs I/O: validating children, sending letters, breaking cycles, and deleting old tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol, assert_never

from coordinator.api.v1.dispatch_pb2 import AttemptReply, Letter, TaskStatus
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.config.addresses import join_address, split_address
from coordinator.common.model.errors import CoordinatorError, WaitCycle
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.backoff import Backoff
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.features.tasks import model
from worker_agent.tasks.dispatcher.instances import AttachedInstance
from worker_agent.tasks.owner import cycles, letters, queries, retention
from worker_agent.tasks.owner.driver import Driver
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.requests import CheckChild, Job, Probe, Recheck, SendLetters, VisitSchedule, Watch
from worker_agent.tasks.owner.rows import Home
from worker_agent.tasks.owner.schedules import Scheduler

CONFIRM_S = 0.1
"""Time for a wait that has just ended to be reported, before a cycle is read again."""
CONNECT_TIMEOUT_S = 3.0
"""Windows takes 2 s to report a refused connection."""


class Cluster(Protocol):
    """What owners need of the rest of the cluster. Methods raise CoordinatorError."""

    async def check_arguments(self, submission: TaskSubmission) -> None:
        """Validate a submission against the newest catalog, and keep any blob with its arguments from being deleted."""

    async def charge(self, submission: TaskSubmission) -> None:
        """Count a submission against its user's quota."""

    async def deliver(self, key_hash: int, sent: Sequence[Letter]) -> Sequence[AttemptReply]:
        """Send letters to the owner of a key hash, and return its replies."""

    async def statuses(self, task_ids: Iterable[str]) -> dict[str, TaskStatus]:
        """Return the statuses of tasks by id, without those whose owners do not answer. Never raises."""


class Jobs:
    """Runs the jobs of one driver's owners."""

    def __init__(self, driver: Driver, cluster: Cluster, scheduler: Scheduler | None = None) -> None:
        self._driver = driver
        self._cluster = cluster
        self._scheduler = scheduler or Scheduler(driver, cluster)
        self._rechecking: set[str] = set()
        self.probes = BackgroundTasks()
        driver.start_job = self.start

    def start(self, job: Job) -> None:
        """Start a job in the background."""
        spawn = self._driver.spawn
        match job:
            case CheckChild():
                spawn(job.attempt.owner, self._check_child(job))
            case Watch():
                spawn(job.attempt.owner, self._watch(job))
            case SendLetters(home, key_hash):
                spawn(home.owner, self._send_letters(home, key_hash))
            case Recheck(owner, task_ids):
                spawn(owner, self._recheck(owner, [each for each in task_ids if each not in self._rechecking]))
            case VisitSchedule(home, name):
                spawn(home.owner, self._scheduler.visit(home, name))
            case Probe(instance):
                self.probes.spawn(self._probe(instance))
            case _:
                assert_never(job)

    async def _check_child(self, job: CheckChild) -> None:
        refusal = None
        try:
            await self._cluster.check_arguments(job.child.submission)
        except CoordinatorError as error:
            refusal = error
        self._driver.apply(job.attempt.on_child_checked, job.number, job.child, refusal)

    async def _watch(self, job: Watch) -> None:
        attempt, task_id, backoff = job.attempt, job.letter.watch, Backoff(0.05, 2.0)
        while attempt.is_current and task_id in attempt.awaited:
            with suppress(CoordinatorError):
                (reply,) = await self._cluster.deliver(model.task_hash(task_id), [job.letter])
                self._driver.apply(attempt.on_watched, task_id, reply)
                return
            await asyncio.sleep(backoff.next_s())

    async def _send_letters(self, home: Home, key_hash: int) -> None:
        backoff, destination = Backoff(0.05, 5.0), home.destinations.get(key_hash)
        while destination is not None and home.destinations.get(key_hash) is destination:  # An erasure replaces it.
            if not (page := await self._driver.ask(home, partial(letters.next_page, home, key_hash))):
                return
            try:
                replies = await self._cluster.deliver(key_hash, list(page.values()))
            except CoordinatorError:
                self._driver.apply(letters.release_senders, home)
                await asyncio.sleep(backoff.next_s())
                continue
            backoff.reset()
            self._driver.apply(letters.on_delivered, home, key_hash, list(page), replies)

    async def _recheck(self, owner: Owner, task_ids: list[str]) -> None:
        """Poll the tasks that these tasks await, and break deadlocks.

        A task is woken if one that it awaits has ended or no longer exists. This covers a lost `wake` letter, for
        example after a restore from backup.
        """
        self._rechecking.update(task_ids)
        try:
            graph = await cycles.explore(self._cluster.statuses, task_ids)
            found: dict[str, list[TaskStatus]] = {}
            for waiter in (graph[each] for each in task_ids if each in graph and graph[each].attempt):
                for awaited in filter(None, map(graph.get, waiter.waits_for)):
                    if not awaited.state or awaited.state in model.FINAL_STATES:
                        self._driver.apply(owner.wake, owner.gate_of(waiter.id), waiter.id, awaited.id)
                    elif awaited.waits_for and (cycle := cycles.find_cycle(graph, waiter.id, awaited.id)):
                        cycle = cycles.from_victim(cycle)
                        found[cycle[0].id] = cycle
                await asyncio.sleep(0)
            if found:
                await asyncio.sleep(CONFIRM_S)
                again = await self._cluster.statuses({each.id for cycle in found.values() for each in cycle})
                for cycle in found.values():
                    if cycles.is_confirmed(cycle, again):
                        await self._break(owner, cycle)
        finally:
            self._rechecking.difference_update(task_ids)

    async def _break(self, owner: Owner, cycle: list[TaskStatus]) -> None:
        """Fail the first task's wait. If it is not running here, wake it, so that its own owner finds the cycle."""
        victim, awaited = cycle[0], cycle[1 % len(cycle)]
        entry = owner.entries.get(victim.id)
        if entry is None or (attempt := entry.attempt) is None or attempt.number != victim.attempt:
            with suppress(CoordinatorError):
                await self._cluster.deliver(model.task_hash(victim.id), [Letter(wake=victim.id, sender_id=awaited.id)])
            return
        error = encode_error(WaitCycle(cycles.describe_cycle(cycle)))
        self._driver.apply(attempt.on_watched, awaited.id, AttemptReply(error=error))
        # Cancel the blocked child. If it ran later, it could create the same cycle again.
        if cycles.blocked_task(cycle) and awaited.parent_id == victim.id:
            self._driver.apply(letters.post, attempt.home, Letter(cancel=awaited.id, sender_id=victim.id))

    async def _probe(self, instance: AttachedInstance) -> None:
        backoff = Backoff(0.02, 0.5)  # A dying process can close its stream before its listening socket.
        try:
            while instance.claims and instance.address and not instance.wake:
                incarnation = instance.incarnation
                try:
                    await connect(instance.address)
                except ConnectionRefusedError:
                    self._driver.apply(self._driver.node.on_refused, instance, incarnation)
                except OSError:
                    pass
                await asyncio.sleep(backoff.next_s())
        finally:
            self._driver.node.end_probe(instance)

    # Retention

    async def sweep(self, owner: Owner) -> None:
        """Delete an owner's tasks that are too old, or over its budget."""
        apply, now_ms = self._driver.apply, owner.clock.wall_ms()
        if owner.stored_bytes > owner.settings.history_bytes_max:
            for home in list(owner.homes.values()):
                apply(retention.measure, home)
                await asyncio.sleep(0)
        excess = retention.excess_bytes(owner)
        for home in [each for each in owner.homes.values() if each.sweep_ms <= now_ms or each in excess]:
            home.sweep_ms, excess_bytes = float("inf"), excess.get(home, 0)
            for kind in retention.KINDS:
                after: str | None = ""
                while after is not None and queries.has_tasks(home, kind):
                    page = apply(retention.select, home, kind, after, excess_bytes)
                    excess_bytes, after = excess_bytes - page.size_bytes, page.after or None
                    if page.task_ids:
                        statuses = await self._cluster.statuses(page.relatives)
                        await self._driver.ask(home, partial(retention.delete_unneeded, home, page.task_ids, statuses))
                    await asyncio.sleep(0)
            apply(retention.measure, home)
            if retention.is_unused(home):
                owner.drop_home(home)
            elif not home.stored_bytes:  # The home has no task whose end would schedule another sweep.
                home.sweep_ms = now_ms + retention.ttl_ms(home, "done")


async def connect(address: str) -> str:
    """Open and close a TCP connection, and return the numeric address that accepted it. Raises OSError."""
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *split_address(address))
    peer = transport.get_extra_info("peername")
    transport.close()
    if not peer:
        raise ConnectionResetError(address)
    return join_address(*peer[:2])
