"""A cluster, its callers and its faults."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from coordinator.api.v1.catalog_pb2 import ON_BUSY_INTERRUPT
from coordinator.api.v1.replication_pb2 import Effects
from coordinator.api.v1.session_pb2 import LeaseGrant
from coordinator.api.v1.state_pb2 import LogChange, Mutation, ReadRequest, WriteRequest
from coordinator.api.v1.task_pb2 import TASK_STATE_SUCCEEDED, TaskOutput, TaskSignal, TaskSubmission, TaskUpdate
from coordinator.common.config.sections.tasks import PoolSettings, TaskSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import errors
from coordinator.common.model.keys import HASH_SPACE, JOURNAL_PREFIX, SCHEDULE_STATUS_PREFIX, TIMER_PREFIX, key_hash
from coordinator.common.rpc.errors import error_of_detail
from coordinator.common.rpc.retry import may_retry
from coordinator.fleet.tasks import model
from tests.sim.tasks.instance import Handler, Instance
from tests.sim.tasks.oracle import Oracle
from tests.sim.tasks.processes import START_MS, Kernel, Pipe, Process
from tests.sim.tasks.scripts import ERASED, POOL, SIGNALS, USERS, Script, Scripts
from tests.sim.tasks.shards import Primary
from tests.sim.tasks.worker import Worker
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.users.rows import erase_step

BUSY_S = 15.0
"""How long there are submissions and faults."""
KEPT_S = 40.0
"""Callers retry for less than this, so an idempotency key outlasts them."""
STEP_MS = 12_000
"""A step of the clock. Retention counts it, so it must leave callers their KEPT_S."""
SETTLE_S_MAX = 600
FAULTS: tuple[str, ...] = ("move", "split", "merge", "stall", "discard", "freeze worker", "kill worker", "cut", "erase")
FAULTS += ("freeze instance", "kill instance", "kill both", "step clock")


class World(Kernel):
    """Three shard workers with a shard each, and two instances. Use it inside `running`."""

    handler_type = Handler
    oracle_type = Oracle

    def __init__(self, seed: int, slots: int = 3, reserved_slots: int = 0, outputs_per_step: int = 3) -> None:
        super().__init__(seed)
        pool = PoolSettings(POOL, reserved_slots=reserved_slots)
        tasks = TaskSettings(lease_s=4, backoff_s_max=2, result_ttl_s=KEPT_S, dead_letter_ttl_s=KEPT_S, pools=(pool,))
        self.config = ClusterConfig(tasks=tasks)
        self.outputs_per_step = outputs_per_step
        self.scripts = Scripts()
        self.starts: list[Script] = []
        self.oracle = self.oracle_type(self, self.scripts)
        self.refusing: set[str] = set()
        """The hosts of dead instances whose machines are up."""
        self.workers = {name: Worker(self, name) for name in ("w0", "w1", "w2")}
        self.instances = {name: Instance(self, name, slots) for name in ("i0", "i1")}
        self.client = Process(self, "client")
        self.shards: list[Primary] = []
        self._routes: list[tuple[int, int, Worker]] = []
        self._callers = 0
        self._faults: list[str] = []
        self._aimed_share = 0.0
        self._reached_ms = 0
        for index, worker in enumerate(self.workers.values()):
            self._serve(index * HASH_SPACE // 3, (index + 1) * HASH_SPACE // 3, worker)

    @contextmanager
    def running(self) -> Iterator[World]:
        """Fail on any error that the product logs instead of raising it, and end all processes afterwards."""
        handler, logged = logging.Handler(logging.ERROR), list[logging.LogRecord]()
        handler.emit = logged.append  # type: ignore[assignment]
        logging.root.addHandler(handler)
        try:
            yield self
        finally:
            logging.root.removeHandler(handler)
            for process in self.processes:
                process.loop.die()
            for record in logged:
                raise AssertionError(record.getMessage()) from record.exc_info[1] if record.exc_info else None

    def play(self) -> None:
        """Run random scripts under random faults, and check everything once the cluster has become quiet."""
        rng = self.rng
        self.trouble, self._aimed_share = rng.choice((0, 0.01, 0.05)), rng.choice((0.01, 0.1))
        self._faults = rng.sample(FAULTS, rng.choice((1, 2, 4, len(FAULTS))))
        self.add_callers()
        for _ in range(rng.choice((3, 10, 30))):
            self.at(rng.uniform(0, BUSY_S), partial(self._fault, rng.randrange(HASH_SPACE)))
        self.run_for(BUSY_S)
        self.trouble = 0
        while self.now_s < SETTLE_S_MAX and (self._callers or self._task_rows()):
            self.run_for(10)
            self.oracle.check_rows()
        self.oracle.check_history(self.outputs_per_step)
        assert not self._callers, "a caller still waits"
        assert not self._task_rows(), f"rows are left: {self._task_rows()[:5]}"
        self.run_for(1)
        self._check_memory()

    def add_callers(self) -> None:
        rng = self.rng
        self.scripts.chats = rng.choice((3, 3, 30))
        users = rng.sample((*USERS, ""), rng.randint(2, 6))
        for _ in range(30):
            self.at(
                rng.uniform(0, BUSY_S), partial(self.start, self._use, self.scripts.generate(rng, rng.choice(users)))
            )
        for _ in range(10):
            self.at(rng.uniform(0, BUSY_S), partial(self.start, self._count, rng.choice(USERS)))

    def _task_rows(self) -> list[str]:
        """A one-time schedule keeps its status and a timer for a day, to show its last run."""
        keys = [key for user in self.oracle.rows.users() for key in self.oracle.rows.keys(user, 1000, JOURNAL_PREFIX)]
        return [key for key in keys if not key.startswith(SCHEDULE_STATUS_PREFIX) and not _is_tomorrow(key)]

    def _check_memory(self) -> None:
        for worker in self.workers.values():
            node, dispatcher = worker.owners.node, worker.owners.node.dispatcher
            for resting in (pool.counts.resting for pool in dispatcher.pools.values()):
                assert not any(resting.values()), f"{worker.id} still counts {resting}"
            assert not [name for name in dispatcher.usage() if not name.startswith("failures")], dispatcher.usage()
            for obstacles in (pool.obstacles for pool in dispatcher.pools.values()):
                assert not any(vars(obstacles).values()), f"{worker.id} keeps {vars(obstacles)}"
            assert not any(each.claims for each in dispatcher.instances.values()), "a claim is left"
            assert not any(map(worker.core.overlay.of, USERS)), "a write is still pending"
            for owner in node.owners:
                assert not any(tenant.live_bytes for tenant in owner.tenants.by_name.values()), "live bytes are left"
                left = (
                    owner.lines.by_tenant,
                    owner.subscribers.by_tenant,
                    owner.schedules.visits,
                    owner.outbox.destinations,
                )
                assert not any(left), f"{worker.id} keeps {left}"
        for instance in self.instances.values():
            assert not instance.holder.held, f"{instance.id} still holds an attempt"
            assert instance.holder.pools[POOL].busy == 0, f"{instance.id} has lost a slot"

    # Callers

    def start(self, caller: Callable[..., Coroutine[Any, Any, object]], *arguments: object) -> None:
        async def run() -> None:
            try:
                await caller(*arguments)
            except errors.CoordinatorError as error:
                raise AssertionError(f"a caller of {caller.__name__}{arguments} got {error!r}") from error
            self._callers -= 1

        self._callers += 1
        self.client.spawn(run)

    def worker_at(self, place: int) -> Worker:
        """Return the primary of a key hash, or now and then an earlier one."""
        workers = [worker for lo, hi, worker in self._routes if lo <= place < hi]
        return self.rng.choice(workers[-2:]) if self.rng.random() < 5 * self.trouble else workers[-1]

    async def _ask[T](self, place: int, request: Callable[[Worker], Coroutine[Any, Any, T]]) -> T:
        while True:
            try:
                return await self.client.call(worker := self.worker_at(place), partial(request, worker))
            except errors.CoordinatorError as error:
                if not may_retry(error):
                    raise
            await asyncio.sleep(0.1)

    async def submit(self, script: Script) -> str:
        task = TaskSubmission(name=script.name, user=script.user, arguments=script.arguments, priority=script.priority)
        task.idempotency_key, task.delay_s, task.deadline_s = str(script.label), script.delay_s, script.deadline_s
        if script.interrupts:
            task.on_busy = ON_BUSY_INTERRUPT
        task_id = await self._ask(key_hash(model.tenant_of(task)), lambda worker: worker.submit(task))
        assert task_id in self.oracle.tasks, f"{task_id} was acknowledged before it was stored"
        return task_id

    async def _use(self, script: Script) -> None:
        with suppress(errors.WouldMissDeadline):
            self.start(self._read, task_id := await self.submit(script))
            change = partial(self._change, task_id)
            for number in range(SIGNALS) if script.has("listen") else ():
                await asyncio.sleep(self.rng.choice((0, 0, 0.1, 2)))
                signal = TaskSignal(id=f"{number:024x}", name="go", value=str(number))
                await change(partial(Owner.signal, signal=signal))
            if script.is_cancelled:
                await asyncio.sleep(self.rng.choice((0, 0.3, 3, 10)))
                await change(partial(Owner.cancel, is_descendant=True))

    async def _change(self, task_id: str, action: Callable[..., None]) -> None:
        try:
            await self._ask(model.task_hash(task_id), lambda worker: worker.with_task(task_id, action))
        except errors.TaskNotFound, errors.TaskFinished:
            known = self.oracle.unfinished.get(task_id)
            assert not known or known.script.user == ERASED, f"{task_id} was reported as gone"

    async def _read(self, task_id: str) -> None:
        """Follow a task's output, reconnecting often, and compare it with what is stored."""
        shown, after = dict[tuple[int, int], str](), TaskOutput()
        while True:
            await asyncio.sleep(self.rng.choice((0, 0, 0, 3)))
            updates, worker = asyncio.Queue[TaskUpdate](), self.worker_at(model.task_hash(task_id))
            unsent: list[TaskUpdate] = []
            pipe = Pipe(worker, self.client, lambda unsent=unsent: unsent.pop(0) if unsent else None)  # type: ignore[misc]
            pipe.receive = lambda data, updates=updates: updates.put_nowait(TaskUpdate.FromString(data))  # type: ignore[misc]
            worker.spawn(worker.follow, task_id, after, pipe, unsent)
            with suppress(TimeoutError):
                async with asyncio.timeout(self.rng.choice((0.3, 2, 5))):
                    while not (update := await updates.get()).HasField("error"):
                        for each in update.output:
                            assert each.retracted or (each.stage, each.index) > (after.stage, after.index), "a repeat"
                            for index in each.retracted:
                                shown.pop((each.stage, index), None)
                            shown |= {} if each.retracted else {(each.stage, each.index): each.value}
                            after = TaskOutput(stage=each.stage, index=each.index, attempt=each.attempt)
                        if update.HasField("task"):
                            break
                    if update.HasField("task") or not may_retry(error_of_detail(update.error)):
                        break
            pipe.is_broken = True
        # Readers learn of an erasure just before it is durable.
        if self.oracle.tasks[task_id].script.user != ERASED or update.task.state == TASK_STATE_SUCCEEDED:
            self.oracle.on_outcome(task_id, update.task)
            stored = self.oracle.output_of(task_id)
            assert list(shown.values()) == stored, f"the reader of {task_id} has {shown} instead of {stored}"

    async def _count(self, user: str) -> None:
        """Compete with the handlers through the State API."""

        async def count(worker: Worker) -> None:
            items = (await worker.core.send(ReadRequest(user=user, keys=["count"]))).items
            value, version = (int(items[0].value), items[0].version) if items else (0, 0)
            mutations = [Mutation(key="count", put=b"%d" % (value + 1), expected_version=version)]
            mutations.append(Mutation(key="log", log=LogChange(values=[b"outside count"])))
            await worker.core.send(WriteRequest(user=user, mutations=mutations))

        with suppress(errors.VersionConflict):
            await self._ask(key_hash(user), count)

    async def _erase(self) -> None:
        above = self.client.wall_ms()
        while not await self._ask(key_hash(ERASED), lambda at: erase_step(at.core.send, ERASED, above, at.wall_ms())):
            pass

    # Faults

    def _serve(self, lo: int, hi: int, worker: Worker | None = None) -> None:
        up = [each for each in self.workers.values() if not each.loop.is_dead]
        if (worker := worker or (self.rng.choice(up) if up else None)) is None:
            return self.after(0.5, partial(self._serve, lo, hi))
        self.note(f"{worker.id} serves {lo:016x} to {hi - 1:016x}")
        self.shards.append(shard := Primary(worker, lo, hi, self.oracle.rows.copy(lo, hi), self._commit))
        self.shards.sort(key=lambda each: each.lo)
        self._routes.append((lo, hi, worker))
        worker.loop.call_soon(worker.serve, shard)

    def _commit(self, record: Effects) -> int:
        """Aim faults at the moment between a commit and its effects, which random times would seldom hit."""
        if self.now_s < BUSY_S and self.rng.random() < self._aimed_share:
            self.after(self.rng.choice((0, 0.002)), partial(self._fault, key_hash(record.user)))
        return self.oracle.commit(record)

    def _replace(self, old: list[Primary], *cuts: int) -> None:
        """Fail over, move, split or merge. The old primaries may learn of it much later."""
        for shard in old:
            self.shards.remove(shard)
            shard.depose()
            worker = shard.worker
            assert isinstance(worker, Worker)
            worker.loop.call_later(self.rng.choice((0, 0, 0.1, 3)), worker.stop, shard)
        for lo, hi in zip((old[0].lo, *cuts), (*cuts, old[-1].hi), strict=True):
            self.after(self.rng.choice((0, 0.01, 0.5, 2)), partial(self._serve, lo, hi))
        self.oracle.check_rows()

    def _fault(self, place: int) -> None:
        if not (shard := next((each for each in self.shards if each.lo <= place < each.hi), None)):
            return
        rng, kind, duration_s = self.rng, self.rng.choice(self._faults), self.rng.choice((0.1, 0.1, 1, 3, 7))
        instance = rng.choice(list(self.instances.values()))
        worker = self.workers[shard.worker.id]
        self.note(f"fault: {kind}, with {worker.id} at {shard.lo:016x}, {instance.id} and {duration_s} s")
        if kind == "move":
            self._replace([shard])
        elif kind == "split":
            self._replace([shard], (shard.lo + shard.hi) // 2)
        elif kind == "merge" and (upper := [each for each in self.shards if each.lo == shard.hi]):
            self._replace([shard, *upper])
        elif kind == "stall":
            shard.stalled_until_s = self.now_s + duration_s
        elif kind == "discard":
            worker.loop.call_soon(worker.discard, place)
        elif kind == "step clock" and not self.clock_step_ms:
            self._step_clock(STEP_MS)
            self.after(duration_s, partial(self._step_clock, 0))
        elif kind == "erase":
            self.start(self._erase)
        elif kind == "cut" and (connection := instance.connections.get(worker.id)):
            connection.cut(rng.choice((0, duration_s)), rng.choice((0, duration_s)))
        if kind in ("freeze worker", "kill worker", "kill both"):
            self._halt(worker, duration_s, is_killed=kind != "freeze worker")
            for each in [
                each for each in self.shards if each.worker is worker and (duration_s > 1 or worker.loop.is_dead)
            ]:
                self._replace([each])
        if kind in ("freeze instance", "kill instance", "kill both") and not instance.loop.is_dead:
            self._halt(instance, duration_s, is_killed=kind != "freeze instance")
            if instance.loop.is_dead and rng.random() < 0.5:
                self.refusing.add(f"i{instance.hello.incarnation}")
            if duration_s > 1 and rng.random() < 0.7:
                self.after(self.config.session.suspect_s, partial(self._suspect, [instance.id]))
                self.after(duration_s, partial(self._suspect, []))

    def _step_clock(self, step_ms: int) -> None:
        """Set the cluster's time. As the leader does, tell all workers how far it had got, also those that restart."""
        self._reached_ms = max(self._reached_ms, self.client.wall_ms())
        self.clock_step_ms = step_ms
        if not step_ms:
            self._announce_reached()

    def _announce_reached(self) -> None:
        grant = LeaseGrant(reached_unix_ms=self._reached_ms)
        if self.client.wall_ms() < self._reached_ms:
            for worker in self.workers.values():
                worker.loop.call_soon(lambda at=worker: at.owners.on_lease_grant(grant))
            self.after(1, self._announce_reached)

    def _suspect(self, names: list[str]) -> None:
        for worker in self.workers.values():
            worker.loop.call_soon(lambda at=worker: at.owners.on_lease_grant(LeaseGrant(suspects=names)))

    def _halt(self, process: Process, duration_s: float, *, is_killed: bool) -> None:
        if not is_killed:
            process.frozen_until_s = self.now_s + duration_s
            return
        process.loop.die()
        for connection in (each for instance in self.instances.values() for each in instance.connections.values()):
            if process in (connection.instance, connection.worker):
                connection.cut(*[self.rng.choice((0, 0, 2))] * 2)
        if isinstance(process, Instance):
            self.after(
                duration_s, lambda: self.instances.update({process.id: Instance(self, process.id, process.slots)})
            )
        else:
            self.after(duration_s, lambda: self.workers.update({process.id: Worker(self, process.id)}))


def _is_tomorrow(key: str) -> bool:
    return key.startswith(TIMER_PREFIX) and key > f"{TIMER_PREFIX}{START_MS + 86_400_000:014d}"
