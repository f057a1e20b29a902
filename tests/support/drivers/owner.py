"""Drive real owners, dispatchers and holders in virtual time, without an event loop. The test plays the handlers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Sequence
from copy import copy
from functools import partial
from random import Random
from typing import Any, cast

from coordinator.api.v1 import dispatch_pb2
from coordinator.api.v1.catalog_pb2 import Catalog, PipelineDefinition, PipelineStage, TaskDefinition
from coordinator.api.v1.dispatch_pb2 import AttemptNotice, AttemptReply, AttemptWrite, OutboxMessage, TaskStatus
from coordinator.api.v1.task_pb2 import PoolStats, Task, TaskSubmission, WakeCondition
from coordinator.common.config.sections.tasks import PoolSettings, TaskSettings
from coordinator.common.config.settings import StateSettings
from coordinator.common.metrics.samples import Sample
from coordinator.common.model import HASH_SPACE, key_hash
from coordinator.common.model.clock import ManualClock
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.errors import error_of_detail
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.waits import new_signal
from tests.support.fakes.grants import KEYS, make_grants
from tests.support.fakes.state import Rows
from worker_agent.cluster.state.writes import encode_record
from worker_agent.tasks.dispatcher.context import CreditSource
from worker_agent.tasks.dispatcher.machine import Dispatcher
from worker_agent.tasks.dispatcher.reports import pool_samples, pool_stats
from worker_agent.tasks.executor.owners.holder import Held, Holder, Stream
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.driver import Driver
from worker_agent.tasks.owner.jobs import Jobs
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.node import TaskNode
from worker_agent.tasks.owner.requests import Probe
from worker_agent.tasks.owner.store.tenant import RowBatch, Tenant

POOL, SUSPECT_S, STEP_S, DAY_S = "default", 3.0, 0.5, 86_400
NAMES = ("work", "chat", "second")
_STAGES = [PipelineStage(task="work"), PipelineStage(task="second", parameter="n", buffer=2)]
CATALOG = Catalog(
    tasks={name: TaskDefinition(name=name, pool=POOL, serial=name == "chat") for name in NAMES},
    pipelines={"line": PipelineDefinition(name="line", stages=_STAGES)},
    pools=[POOL],
)


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that waits for nothing but its next turn."""
    try:
        while True:
            assert work.send(None) is None
    except StopIteration as end:
        return cast(T, end.value)


class Attempt:
    """An attempt that an instance holds. Each call returns once its consequences have played out."""

    def __init__(self, instance: Instance, held: Held) -> None:
        self.instance, self.held, self.assignment = instance, held, held.assignment
        self.task_id = held.assignment.task_id
        self.news = copy(held.assignment.notice)
        """All of its notices, merged."""
        self.replies: dict[int, AttemptReply] = {}
        self.revocation = ""
        self._fleet, self._holder, self._requests = instance.fleet, instance.holder, 0
        self._fleet.assigned.append(self)

    def on_ack(self, number: int) -> None: ...

    def on_confirmed(self) -> None: ...

    def on_reply(self, reply: AttemptReply) -> None:
        self.replies[reply.number] = reply

    def on_notice(self, notice: AttemptNotice) -> None:
        self.news.MergeFrom(notice)

    def on_revoked(self, reason: str) -> None:
        self.revocation = reason
        self._holder.set_has_slot(self.held, False)
        if self in self._fleet.assigned:
            self._fleet.assigned.remove(self)

    def write(self, **fields: Any) -> None:
        self._holder.write(self.held, AttemptWrite(**fields))
        self._fleet.settle()

    def finish(self, outcome: str = "SUCCEEDED", *, write: dict[str, Any] | None = None, **result: Any) -> str:
        """End the attempt, and return its task's id. `write` has other fields of the last write."""
        self._fleet.assigned.remove(self)
        fields: dict[str, Any] = ({"changes": {}} if outcome == "SUCCEEDED" else {}) | (write or {})
        self.write(result={"outcome": f"ATTEMPT_OUTCOME_{outcome}", **result}, **fields)
        return self.task_id

    def suspend(self, seconds: float = 0, **wait: Any) -> str:
        """End the attempt with a wait. One for children is not at a commit point."""
        until_ms = self._fleet.clock.wall_ms() + round(1000 * seconds) if seconds else 0
        condition = WakeCondition(until_unix_ms=until_ms, is_committed="children" not in wait, **wait)
        return self.finish("SUSPENDED", wait=condition)

    def report(self, **fields: Any) -> None:
        self._holder.report(self.held, dispatch_pb2.AttemptReport(**fields))
        self._fleet.settle()

    def idle(self) -> None:
        """Start a long wait in memory."""
        now_ms = self._fleet.clock.wall_ms()
        self.report(idle_since_unix_ms=now_ms, wait={"until_unix_ms": now_ms + 1000 * DAY_S})

    def ask(self, **request: Any) -> AttemptReply:
        """Make a request, and return its reply or an empty one. Raises the reply's error."""
        self._requests += 1
        self._holder.request(self.held, dispatch_pb2.AttemptRequest(number=self._requests, **request))
        self._fleet.settle()
        if (reply := self.replies.get(self._requests, AttemptReply())).HasField("error"):
            raise error_of_detail(reply.error)
        return reply

    def child(self, name: str = "work", *, is_detached: bool = False, **fields: Any) -> str:
        """Submit a child, and return its id."""
        defaults = {"user": self.assignment.user, "idempotency_key": f"{self.assignment.attempt}/{self._requests}"}
        child = {"submission": {"name": name, **defaults, **fields}, "is_detached": is_detached}
        return self.ask(child=child).tasks[0].id


class Instance:
    """A real `Holder` with a stream to each worker."""

    def __init__(self, fleet: Fleet, instance_id: str, is_stateless: bool) -> None:
        self.fleet, self.is_stateless = fleet, is_stateless
        self.hello = dispatch_pb2.InstanceHello(instance_id=instance_id, incarnation=str(fleet.rng.random()))
        self.holder = Holder(fleet.clock, fleet.rng, fleet.settings.lease_s, SUSPECT_S, partial(Attempt, self))
        self.is_frozen = False
        self.streams: dict[Worker, Stream] = {}

    def connect(self, worker: Worker) -> None:
        if worker in self.streams:
            self.holder.disconnect(self.streams[worker])
        self.streams[worker] = self.holder.connect(lambda: None)
        worker.node.connect(self.hello, self.is_stateless, lambda: None).address = "host:1"

    def exchange(self) -> bool:
        """Carry the frames of both directions, and return whether there were any."""
        has_sent = False
        for worker, stream in self.streams.items() if not self.is_frozen else ():
            peer = worker.node.dispatcher.instances[self.hello.instance_id]
            while sent := self.holder.take_frame(stream):
                worker.node.on_frame(peer, sent)
                has_sent = True
            while received := peer.take_frame():
                self.holder.on_frame(stream, received)
                has_sent = True
        return has_sent


class Worker:
    """A shard worker with one shard. It stands in for the `Driver` of its jobs."""

    def __init__(self, fleet: Fleet, index: int, count: int) -> None:
        self.fleet, self.id, self.rows = fleet, f"s{index}", Rows()
        self.hashes = HASH_SPACE * index // count, HASH_SPACE * (index + 1) // count - 1
        self.is_stalled = False
        """Its writes do not become durable."""
        self.holds_jobs = False
        self.start()

    def start(self) -> None:
        """Forget all but the durable rows, and take them over."""
        fleet = self.fleet
        dispatcher = Dispatcher(
            self.id,
            fleet.settings,
            fleet.clock,
            fleet.rng,
            fleet.weight,
            fleet.observe,
            request_own_credit=fleet.request_own_credit,
        )
        self.node = TaskNode(OwnerContext(dispatcher, make_grants(fleet.clock), fleet.state_settings), SUSPECT_S)
        self.node.set_catalog(fleet.catalog)
        self.owner = Owner(self.node.context, *self.hashes, lambda: self.rows)
        self.owner.shard.may_read = lambda: True
        self.node.add(self.owner)
        self.jobs, self._batches = Jobs(cast(Driver, self), fleet), list[RowBatch]()
        for _ in self.owner.load():
            pass
        while not self.owner.tenants.is_counted:
            self.owner.tenants.count_page()

    def commit(self) -> bool:
        """End a turn and make it durable. Return whether anything has happened."""
        self._batches += self.node.end_tick()
        batches, self._batches = ([], self._batches) if self.is_stalled else (self._batches, [])
        for batch in batches:
            if batch.rows:
                self.rows.apply(encode_record(batch.tenant.name, batch.rows))
            for write in batch.state_writes:
                self.node.context.overlay.drop(write)
            batch.tenant.complete(batch)
        return bool(batches) or self.node.wake_at_s <= self.fleet.clock.monotonic()

    def run_job(self) -> bool:
        if self.holds_jobs or not self.node.context.jobs:
            return False
        if not isinstance(job := self.node.context.jobs.pop(0), Probe):
            self.jobs.start(job)
            return True
        if job.instance.id in self.fleet.refusing:
            self.node.on_refused(job.instance, job.instance.incarnation)
        self.node.end_probe(job.instance)
        return True

    def apply[T](self, event: Callable[..., T], *arguments: Any) -> T:
        result = event(*arguments)
        self.commit()
        return result

    async def ask[T](self, tenant: Tenant, event: Callable[[], T], *, accepts_lease: bool = False) -> T:
        return self.apply(event)

    def spawn(self, owner: Owner, work: Coroutine[Any, Any, None]) -> None:
        run(work)


class Fleet:
    """Shard workers and the instances of one pool. Each call returns once its consequences have played out."""

    def __init__(
        self,
        settings: TaskSettings | None = None,
        *,
        workers: int = 1,
        request_own_credit: CreditSource = lambda _, answer: answer(),
        **pool: Any,
    ) -> None:
        self.request_own_credit = request_own_credit
        self.settings = settings or TaskSettings(pools=(PoolSettings(POOL, **pool),))
        self.state_settings = StateSettings(user_keys_max=2, user_bytes_max=2000)
        self.clock, self.rng, self.catalog = ManualClock(), Random(1), copy(CATALOG)
        self.weights: dict[str, float] = {}
        self.observed = defaultdict[str, list[float]](list)
        self.assigned: list[Attempt] = []
        """The attempts that are running, oldest first."""
        self.instances: dict[str, Instance] = {}
        self.refusing: set[str] = set()
        """The instances that refuse connections."""
        self.refusal: CoordinatorError | None = None
        """The verdict on the arguments of children and schedules' runs."""
        self.workers = [Worker(self, index, workers) for index in range(workers)]
        self.worker = self.workers[0]

    def weight(self, user: str) -> float:
        return self.weights.get(user, 1)

    def observe(self, metric: str, entry: object, value: float) -> None:
        self.observed[metric].append(value)

    def settle(self) -> None:
        """Run until nothing more happens at this time."""
        for _ in range(10_000):
            moved = [each.exchange() for each in self.instances.values()] + [each.commit() for each in self.workers]
            if not any([*moved, *(each.run_job() for each in self.workers)]):
                if not any(each.exchange() for each in self.instances.values()):
                    return
        raise AssertionError("the fleet does not come to rest")

    def wait(self, seconds: float) -> None:
        """Let time pass: with heartbeats while any attempt runs, and otherwise in one jump."""
        while seconds > 0:
            step_s = (
                min(seconds, STEP_S) if self.assigned or any(w.owner.leases.running for w in self.workers) else seconds
            )
            self.clock.advance(step_s)
            seconds -= step_s
            for instance in self.instances.values():
                if not instance.is_frozen:
                    instance.holder.check()
            self.settle()

    # Workers and instances

    def failover(self) -> None:
        """Replace every worker. The instances connect to the new ones."""
        for worker in self.workers:
            worker.is_stalled = worker.holds_jobs = False
            worker.start()
            for instance in self.instances.values():
                instance.connect(worker)
        self.settle()

    def deploy(self) -> None:
        """Give the workers the catalog, after the test has changed a copy of it."""
        for worker in self.workers:
            worker.node.set_catalog(self.catalog)
        self.settle()

    def attach(
        self, instance_id: str = "w1", slots: int = 1, names: Sequence[str] = NAMES, pool: str = POOL, **status: Any
    ) -> Instance:
        """Start an instance, or change its offer."""
        if (instance := self.instances.get(instance_id)) is None:
            instance = self.instances[instance_id] = Instance(self, instance_id, status.get("is_stateless", False))
            for worker in self.workers:
                instance.connect(worker)
        sent = dispatch_pb2.InstanceStatus(slots=slots, health="healthy", **status)
        instance.holder.offer(dispatch_pb2.PoolOffer(pool=pool, task_names=names, status=sent), slots)
        self.settle()
        return instance

    def kill(self, instance_id: str = "w1") -> None:
        """End an instance's streams and attempts, without a word."""
        instance = self.instances.pop(instance_id)
        self.assigned = [each for each in self.assigned if each.instance is not instance]
        for worker in self.workers:
            worker.node.disconnect(worker.node.dispatcher.instance(instance_id))
        self.settle()

    def finish(self, outcome: str = "SUCCEEDED", **fields: Any) -> str:
        """End the oldest attempt, and return its task's id."""
        return self.assigned[0].finish(outcome, **fields)

    # Callers

    def worker_at(self, place: int) -> Worker:
        return next(each for each in self.workers if place <= each.hashes[1])

    def user_of(self, worker: Worker, prefix: str = "user") -> str:
        """Return a user in a worker's shard."""
        return next(name for n in range(1000) if self.worker_at(key_hash(name := f"{prefix}{n}")) is worker)

    def submit(self, name: str = "work", priority: str = "", **fields: Any) -> str:
        """Submit a task, and return its id. Raises its refusal."""
        task = TaskSubmission(name=name, priority=model.parse_priority(priority), **fields)
        task.nonce = "" if task.idempotency_key else f"{self.rng.random()}"
        task.id = model.new_task_id(task, KEYS.task_id_key)
        self.worker_at(model.task_hash(task.id)).owner.accept(task)
        self.settle()
        return task.id

    def on_task(self, method: Callable[..., object], task_id: str, *arguments: object) -> None:
        """Call a method of `Owner` on a task's tenant and row."""
        owner = self.worker_at(model.task_hash(task_id)).owner
        method(owner, *owner.find(task_id), *arguments)
        self.settle()

    def cancel(self, task_id: str) -> None:
        self.on_task(Owner.cancel, task_id)

    def signal(self, task_id: str, name: str, key: str = "") -> None:
        self.on_task(Owner.signal, task_id, new_signal(name, True, key))

    def task(self, task_id: str) -> Task:
        """Return a task, or the current stage of an item. Raises TaskNotFound."""
        owner = self.worker_at(model.task_hash(task_id)).owner
        tenant, row = owner.find(task_id)
        return owner.queries.describe(tenant, owner.table.current(tenant, row), task_id)

    def states(self, *task_ids: str) -> str:
        """Return the names of some tasks' states, with "gone" for those that are not found."""
        found = (self.worker_at(model.task_hash(each)).owner.queries.status_of(each).state for each in task_ids)
        return " ".join(model.state_name(each) if each else "gone" for each in found)

    def reason(self, task_id: str) -> str:
        return self.task(task_id).waiting_reason

    def holder(self, task_id: str) -> str:
        return self.task(task_id).attempts[-1].instance_id

    def stats(self) -> PoolStats:
        return pool_stats(self.worker.node.dispatcher.pool(POOL), self.clock.wall_ms())

    def metrics(self) -> dict[str, float]:
        report = pool_samples(self.worker.node.dispatcher.pool(POOL), self.clock.monotonic(), self.clock.wall_ms())
        return Sample.from_proto(report.samples[0], "pool").values

    def sweep(self, after_s: float = 0) -> None:
        """Delete the tasks that are due for it."""
        self.wait(after_s)
        for worker in self.workers:
            run(worker.jobs.sweep(worker.owner))
        self.settle()

    # What jobs need of the cluster

    async def check_arguments(self, submission: TaskSubmission) -> None:
        if self.refusal:
            raise self.refusal

    async def charge(self, submission: TaskSubmission) -> None: ...

    async def deliver(self, key_hash: int, sent: Sequence[OutboxMessage]) -> Sequence[AttemptReply]:
        worker = self.worker_at(key_hash)
        return worker.apply(worker.owner.inbox.apply_all, sent).replies

    async def statuses(self, task_ids: Iterable[str]) -> dict[str, TaskStatus]:
        workers = {each: self.worker_at(model.task_hash(each)) for each in task_ids}
        return {each: at.owner.queries.status_of(each) for each, at in workers.items() if not at.is_stalled}
