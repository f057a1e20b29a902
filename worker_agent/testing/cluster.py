"""One owner and one instance on the test's event loop, with a clock that jumps when all tasks wait.

Neither can fail, so leases never end and the owner's periodic checks run only when the clock moves.
"""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import Callable, Iterable, Sequence
from contextvars import Context as Variables
from dataclasses import replace
from random import Random
from typing import Any, cast

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.dispatch_pb2 import (
    AttemptNotice,
    AttemptReply,
    InstanceHello,
    InstanceStatus,
    OutboxMessage,
    PoolOffer,
    TaskStatus,
)
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.keys_pb2 import ClusterKeys
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.apps.schedules import status as decide
from coordinator.apps.schedules.model import Schedule
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import HASH_SPACE
from coordinator.common.model.clock import ManualClock
from coordinator.common.model.errors import CoordinatorError, InvalidArguments
from coordinator.features.auth.keys.grants import Grants
from coordinator.features.cron.codec import declared_job, loop_to_proto
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.nesting import TOO_DEEP
from coordinator.fleet.tasks.unset_fields import UNSET_FIELDS
from worker_agent.cluster.state.writes import PendingWrite
from worker_agent.cluster.storage.interface import Reader
from worker_agent.rehearsal.blobs import MemoryBlobs
from worker_agent.sdk.app import App
from worker_agent.tasks.dispatcher.machine import Dispatcher
from worker_agent.tasks.executor.attempt.lifecycle import ExecutorAttempt
from worker_agent.tasks.executor.owners.holder import Held, Holder, Listener
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.driver import Driver
from worker_agent.tasks.owner.jobs import Jobs
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.node import TaskNode
from worker_agent.tasks.owner.requests import Recheck
from worker_agent.tasks.owner.scheduler import Scheduler
from worker_agent.tasks.owner.schedules import names_of
from worker_agent.tasks.owner.store.journal import read_arguments
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.store.rows import LIVE, TASK
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.rpc.arguments.schema import find_problem
from worker_agent.testing.shard import MemoryShard
from worker_agent.testing.state import StateView

FOREVER_S = 1e12
SLOTS = 1_000_000
RESIDENT_MEMORY_MB = 1 << 31
BUSY_S = 1.0
"""How long `settle` waits in real time for a task that has one branch waiting and another running."""
QUIET_ITERATIONS = 3
"""After this many event-loop iterations without a frame, a write or a notice, the cluster counts as quiet."""
DRAIN_ROUNDS_MAX = 20
"""Bounds `drain`, because another task may keep the owner busy forever."""


class MemoryCluster:
    """An owner and an instance in one process. It also implements the owner's `jobs.Cluster`.

    The `start` callback returns the attempt for an assignment, which stays in `running` until it ends.
    """

    def __init__(self, app: App, config: ClusterConfig, start: Callable[[Held], ExecutorAttempt]) -> None:
        self.clock = ManualClock(wall_ms=time.time_ns() // 1_000_000)
        self.shard, self.blobs = MemoryShard(), MemoryBlobs()
        self.state = StateView(self.shard, self.blobs, config.state)
        self.running: dict[Held, ExecutorAttempt] = {}
        self.holder = Holder(self.clock, Random(), FOREVER_S, FOREVER_S, self._run)
        self._start = start
        self._app = app
        declared = [declared_job(each.definition) for each in app.handlers.values() if each.definition.loop]
        self._loops = {job.task: loop_to_proto(job) for job in (*declared, *config.cron.jobs) if job.fan_out}
        keys = ClusterKeys()
        keys.grant_keys.add()
        pool_names = {each.definition.pool for each in app.handlers.values()}
        pool_names |= {each.name for each in config.tasks.pools}
        # The clock stands still, so at the usual rate the seventh background task would never start.
        pools = tuple(replace(config.tasks.pool(name), background_per_s=1_000_000) for name in sorted(pool_names))
        settings = replace(config.tasks, lease_s=FOREVER_S, pools=pools)
        dispatcher = Dispatcher("tester", settings, self.clock, Random())
        context = OwnerContext(dispatcher, Grants(lambda: keys, self.clock, 0), config.state, self.shard.overlay)
        self._node = TaskNode(context, FOREVER_S)
        self.owner = Owner(context, 0, HASH_SPACE - 1, lambda: cast(Reader, self.shard))
        self.owner.shard.is_loaded = True
        self._instance = self._node.connect(InstanceHello(instance_id="tester"), False, self._wake)
        self._stream = self.holder.connect(self._wake)
        self.shard.on_submit = self._on_submit
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_exchange_due = False
        self._changes = 0

    @property
    def driver(self) -> Driver:
        """The driver for the current event loop. A tester may be created before its loop, or outlast it."""
        if self._loop is not (loop := asyncio.get_running_loop()):
            self._loop, self._changed, self._is_exchange_due = loop, asyncio.Event(), False
            never = asyncio.Handle(int, (), loop)  # `move_to` fires the timers.
            self._driver = driver = Driver(self._node, lambda *_: never)
            self._jobs = driver.add(self.owner, self.shard, self.note_change).tasks
            Jobs(driver, self, Scheduler(driver, self, _evaluate))
        return self._driver

    def offer(self, slots: int = SLOTS) -> None:
        """Register the app's tasks, and say how many the instance takes."""
        tasks = {name: each.definition for name, each in self._app.handlers.items()}
        self.driver.apply(
            self._node.set_catalog, Catalog(tasks=tasks, pipelines=self._app.pipelines, loops=self._loops)
        )
        status = InstanceStatus(slots=SLOTS, health="healthy", weight=1, resident_room_mb=RESIDENT_MEMORY_MB)
        for pool in {each.pool for each in tasks.values()}:
            self.holder.offer(PoolOffer(pool=pool, task_names=tasks, status=status), slots)

    def _run(self, held: Held) -> Listener:
        attempt = self._start(held)
        self.running[held] = attempt
        attempt.task.add_done_callback(lambda _: self._on_attempt_end(held))
        return attempt.link

    def _on_attempt_end(self, held: Held) -> None:
        del self.running[held]
        self.note_change()

    def _wake(self) -> None:
        self._changes += 1
        if not self._is_exchange_due:
            self._is_exchange_due = True
            # In a handler's context, the tasks that this starts would count as its branches.
            asyncio.get_running_loop().call_soon(self._exchange, context=Variables())

    def _exchange(self) -> None:
        self._is_exchange_due = False
        while sent := self.holder.take_frame(self._stream):
            self.driver.apply(self._node.on_frame, self._instance, sent)
        while received := self._instance.take_frame():
            self.holder.on_frame(self._stream, received)
        self.note_change()

    def _on_submit(self, writes: Sequence[PendingWrite]) -> None:
        self.note_change()
        for write in writes:
            self.state.load(write.user, write.keys)

    # Tasks

    def submit(self, submission: TaskSubmission) -> str:
        """Accept a task, unless it exists, and return its id. Raises CoordinatorError."""
        self.offer()
        self._check(submission)
        model.add_nonce(submission)
        submission.id = model.new_task_id(submission, b"")
        self.driver.apply(self.owner.accept, submission)
        return submission.id

    def find(self, task_id: str) -> tuple[Tenant, TaskRow]:
        """Return a task, or the current stage of a pipeline item. Raises TaskNotFound."""
        tenant, row = self.owner.find(task_id)
        return tenant, self.owner.table.current(tenant, row)

    def recheck(self, task_id: str) -> None:
        """Make the owner look for a cycle in what a task waits for."""
        self.driver.start_job(Recheck(self.owner.shard, [task_id]))

    def children(self) -> dict[str, tuple[str, dict[str, Any], str]]:
        """Return the name, arguments and user of each child task by id, oldest first."""
        items = (item for rows in self.shard.rows.values() for item in rows.values())
        stored = [TaskRow.FromString(each.value) for each in items if each.key.startswith((LIVE, TASK))]
        children = {}
        for row in sorted(stored, key=lambda each: each.task.sequence):
            if (task := row.task).caller_id and not task.pipeline.stage:
                arguments = json.loads(self.blobs.load(read_arguments(self.owner.table.gate_of(task.id), row)))
                arguments.pop(UNSET_FIELDS, None)
                children[task.id] = task.pipeline.definition.name or task.name, arguments, task.user
        return children

    def schedules(self, user: str) -> dict[str, Schedule]:
        """Return a user's schedules by name."""
        tenant = self.owner.tenant(user)
        found = (decide.describe(self.owner.schedules.read_rows(tenant, name)) for name in names_of(tenant))
        return {each.name: Schedule.from_proto(user, each) for each in found if each.definition.task}

    def _check(self, submission: TaskSubmission) -> None:
        definition = model.find_definition(self._node.context.catalog, submission.name)
        arguments = self.blobs.load(submission.arguments or "{}")
        if problem := find_problem(definition.arguments_schema, arguments, may_backtrack=False):
            if problem != TOO_DEEP:
                self._app.handlers[definition.name].decode(arguments)  # Its error says more.
            raise InvalidArguments(f"invalid arguments for {definition.name}: {problem}")

    async def check_arguments(self, submission: TaskSubmission) -> None:
        self._check(submission)

    async def charge(self, submission: TaskSubmission) -> None:
        pass

    async def deliver(self, key_hash: int, sent: Sequence[OutboxMessage]) -> Sequence[AttemptReply]:
        return self.driver.apply(self.owner.inbox.apply_all, sent).replies

    async def statuses(self, task_ids: Iterable[str]) -> dict[str, TaskStatus]:
        return {each: self.driver.apply(self.owner.queries.status_of, each) for each in task_ids}

    # Time

    def note_change(self) -> None:
        """Wake the coroutines that wait for the tasks to change."""
        self._changes += 1
        self._changed.set()
        self._changed.clear()

    def move_to(self, unix_ms: float) -> None:
        """Set the clock, unless it is later already, and fire the timers."""
        self.clock.advance(max(0, unix_ms - self.clock.wall_ms()) / 1000)
        self._changes += 1
        self.driver.flush()
        for each in self.running.values():
            each.waiter.notify(AttemptNotice())

    def _next_ms(self) -> float:
        """Return the time of the next timer, or infinity."""
        now_ms, left_s = self.clock.wall_ms(), self._node.dispatcher.wake_at_s - self.clock.monotonic()
        waits = filter(None, (each.waiter.current_wait() for each in self.running.values()))
        times = (each.until_unix_ms for each in waits if each.until_unix_ms > now_ms)
        return min(self.owner.wake_at_ms, now_ms + math.ceil(1000 * min(left_s, 2 * FOREVER_S)), *times)

    def _is_idle(self, held: Held) -> bool:
        """Return whether an attempt can only go on once the clock moves, or another task or the test acts."""
        waiter, claim = self.running[held].waiter, cast(OwnerAttempt | None, self._instance.claims.get(held.id))
        wait = waiter.current_wait()
        return bool(claim and wait and waiter.is_idle and all(each in claim.awaited for each in wait.children))

    async def drain(self) -> bool:
        """Wait until the owner and the instance are quiet. Return False if they are not after `DRAIN_ROUNDS_MAX`."""
        for _ in range(DRAIN_ROUNDS_MAX):
            if self.owner not in self.driver.tenures:
                raise CoordinatorError("the tester's owner of tasks has failed; see the log")
            changes = self._changes
            for _ in range(QUIET_ITERATIONS):
                await asyncio.sleep(0)
            if self._next_ms() <= self.clock.wall_ms():
                self.move_to(0)
            elif self._jobs:
                await asyncio.wait(self._jobs)
            elif changes == self._changes:
                return True
        return False

    async def settle(self) -> None:
        """Return when every task has ended or waits."""
        while True:
            if await self.drain():
                if not (busy := [each.waiter for held, each in self.running.items() if not self._is_idle(held)]):
                    return
                is_partly_waiting = all(each.current_wait() and not each.is_idle for each in busy)
                try:
                    async with asyncio.timeout(BUSY_S if is_partly_waiting else None):
                        await self._changed.wait()
                except TimeoutError:
                    return

    async def advance(self, duration_ms: int) -> None:
        """Advance the clock, stopping at each timer until the tasks have reacted."""
        end_ms = self.clock.wall_ms() + duration_ms
        await self.settle()
        while self.clock.wall_ms() < end_ms:
            self.move_to(min(self._next_ms(), end_ms))
            await self.settle()

    async def until_ended(self, task_id: str) -> tuple[Tenant, TaskRow]:
        """Jump to the next timer whenever all tasks wait, until a task has ended. Return what `find` does."""
        while True:
            is_quiet = await self.drain()
            if (found := self.find(task_id))[1].task.state in model.FINAL_STATES:
                return found
            if is_quiet and all(map(self._is_idle, self.running)) and self._next_ms() < model.NEVER_MS:
                self.move_to(self._next_ms())
            elif is_quiet:
                await self._changed.wait()


async def _evaluate(_timing: object, function: Callable[..., Any], *arguments: Any) -> Any:
    return function(*arguments)
