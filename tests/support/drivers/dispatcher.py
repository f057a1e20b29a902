"""The real dispatcher in the test's process, on an in-memory shard, with executors that the test drives."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any, NoReturn, Self
from unittest.mock import Mock

from worker_agent.tasks.dispatcher.driver import Attachment, Dispatcher
from worker_agent.tasks.journal.store import Journals
from worker_agent.tasks.journal.writer import JournalWriter

from coordinator.api.v1 import catalog_pb2, dispatch_pb2, task_pb2
from coordinator.api.v1.dispatch_pb2 import ExecutorFrame, TaskAssignment
from coordinator.api.v1.task_pb2 import Task, TaskSubmission
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import Clock, SystemClock
from coordinator.common.model.errors import CoordinatorError, NotPrimary, OutcomeUnknown
from coordinator.common.model.scope import Scope
from coordinator.common.rpc.errors import error_of_detail
from coordinator.features.tasks import model
from coordinator.features.tasks.settings import TaskSettings
from tests.support.fakes.grants import KEYS, make_grants
from tests.support.fakes.state import FakeHost, FakeShard, LocalState, Rows
from tests.support.waiting import WAIT_S
from worker_agent.state.embedded import EmbeddedStore
from worker_agent.tasks.rpc import queries
from worker_agent.tasks.rpc.arguments.checker import ArgumentChecker

POOL, PARTITION = "default", "default.0"
SCHEMA = '{"type": "object", "properties": {"n": {"type": "integer"}}, "additionalProperties": false}'
CATALOG = catalog_pb2.Catalog(
    tasks={
        name: catalog_pb2.TaskDefinition(name=name, pool=POOL, serial=name == "chat", arguments_schema=SCHEMA)
        for name in ("work", "chat", "second")
    },
    pipelines={
        "line": catalog_pb2.PipelineDefinition(
            name="line",
            stages=[
                catalog_pb2.PipelineStage(task="work"),
                catalog_pb2.PipelineStage(task="second", parameter="n", buffer=2),
            ],
        )
    },
    partitions={POOL: 1},
)


def submission(name: str = "work", priority: str = "", **fields: Any) -> TaskSubmission:
    """Return a submission with an id."""
    result = TaskSubmission(name=name, priority=model.parse_priority(priority), **fields)
    result.id = _new_id(result)
    return result


def _new_id(submission: TaskSubmission) -> str:
    model.add_nonce(submission)
    return model.new_task_id(submission, PARTITION, KEYS.task_id_key)


def hello(instance_id: str, slots: int = 1, names: tuple[str, ...] = (), **status: Any) -> ExecutorFrame:
    """Return the first frame of a healthy executor that has the given handlers, or all."""
    return ExecutorFrame(
        hello=dispatch_pb2.ExecutorHello(
            partition=PARTITION, instance_id=instance_id, incarnation="1", task_names=names or list(CATALOG.tasks)
        ),
        status=dispatch_pb2.InstanceStatus(slots=slots, **{"health": "healthy", **status}),
    )


def result_frame(assignment: TaskAssignment, outcome: str = "SUCCEEDED", **fields: Any) -> ExecutorFrame:
    """Return the frame that ends an attempt."""
    frame = ExecutorFrame()
    frame.results.add(
        task_id=assignment.task_id, attempt=assignment.attempt, outcome=f"ATTEMPT_OUTCOME_{outcome}", **fields
    )
    return frame


class LocalPool:
    """One partition. Like a worker, it replaces a dispatcher that has stopped."""

    def __init__(self, settings: TaskSettings | None = None, clock: Clock | None = None) -> None:
        self.config = ClusterConfig(name=uuid.uuid4().hex, tasks=settings or TaskSettings())
        self.shard = FakeShard(Rows())
        self.host = FakeHost(self.shard)
        self.move_to(clock or SystemClock())
        self.state = LocalState(self.host)
        self.journals = Journals(self.state.send, self._clock)
        self._dispatchers: list[Dispatcher] = []
        self._executors: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        for executor in self._executors:
            executor.cancel()
        await asyncio.gather(*self._executors, return_exceptions=True)
        for dispatcher in self._dispatchers:
            await dispatcher.close()

    def move_to(self, clock: Clock) -> None:
        """Start later dispatchers as another worker would: with its clock."""
        self._clock = clock

    def store(self) -> EmbeddedStore:
        """Return a new, unopened embedded store for the partition."""
        return EmbeddedStore(self.host, model.partition_key(PARTITION))

    async def dispatcher(self, take_over: bool = False) -> Dispatcher:
        """Return the current dispatcher. With `take_over`, start a new one without telling the old one."""
        if take_over or not self._dispatchers or self._dispatchers[-1].failure:
            self._dispatchers.append(
                Dispatcher(
                    PARTITION,
                    1,
                    self.config,
                    self.store(),
                    self,
                    self.journals,
                    self._clock,
                    make_grants(self._clock),
                )
            )
        dispatcher = self._dispatchers[-1]
        await dispatcher.ready()
        return dispatcher

    def blobs(self, user: str) -> NoReturn:
        """Fail, because this pool has no blobs."""
        raise NotImplementedError

    async def restart(self) -> None:
        """Stop the dispatcher. The next call recovers a new one."""
        await (await self.dispatcher()).close()

    async def submit(self, submission: TaskSubmission) -> task_pb2.SubmitOutcome:
        """Submit one task, retrying once if the dispatcher stops. Raises its refusal."""
        submission.id = submission.id or _new_id(submission)
        if refusal := (await ArgumentChecker(1 << 20, Mock()).screen([submission], CATALOG, may_defer=False))[0]:
            raise error_of_detail(refusal.error)
        try:
            (outcome,) = await (await self.dispatcher()).submit([submission], CATALOG)
        except (NotPrimary, OutcomeUnknown):
            (outcome,) = await (await self.dispatcher()).submit([submission], CATALOG)
        if not outcome.id:
            raise error_of_detail(outcome.error)
        return outcome

    async def cancel(self, task_id: str) -> Task:
        return await (await self.dispatcher()).cancel(task_id)

    async def stages(self, task_id: str) -> list[Task]:
        return [await self.get(task_id)]

    @property
    def catalog(self) -> Any:
        async def get(_: object) -> catalog_pb2.Catalog:
            return CATALOG

        return SimpleNamespace(get=get)

    async def signal(self, task_id: str, signal: task_pb2.TaskSignal) -> None:
        await (await self.dispatcher()).signal(task_id, signal)

    async def waits(self, task_ids: Iterable[str]) -> dict[str, task_pb2.TaskWaits]:
        return {each.id: each for each in await queries.task_waits(await self.dispatcher(), list(task_ids))}

    async def get(self, task_id: str) -> Task:
        return await queries.get_task(await self.dispatcher(), task_id)

    async def wait(self, task_id: str) -> Task:
        """Return a task's final record, across restarts."""
        while True:
            try:
                (response,) = [each async for each in queries.wait_tasks(await self.dispatcher(), {task_id: Scope()})]
            except NotPrimary:
                continue
            if response.errors:
                raise error_of_detail(response.errors[task_id])
            return response.tasks[0]

    def writer(self, assignment: TaskAssignment) -> JournalWriter:
        """Return the journal writer of an attempt whose lease never ends."""
        return JournalWriter(
            self.journals,
            assignment,
            self.config.tasks.history_bytes_max,
            has_lease=lambda: True,
            on_output=lambda: None,
            on_failure=lambda _: None,
        )

    def executor(self, instance_id: str = "w1", slots: int = 1, names: tuple[str, ...] = ()) -> ScriptedExecutor:
        """Attach an executor."""
        executor = ScriptedExecutor(self, hello(instance_id, slots, names))
        self._executors.append(asyncio.create_task(executor.run()))
        return executor


class ScriptedExecutor:
    """Reconnects, renews its lease and resends results. The test takes the assignments and finishes them."""

    def __init__(self, pool: LocalPool, first: ExecutorFrame) -> None:
        self.assignments: asyncio.Queue[TaskAssignment] = asyncio.Queue()
        self._pool = pool
        self._first = first
        self._held: dict[tuple[str, int], ExecutorFrame] = {}
        self._connection: tuple[Dispatcher, Attachment] | None = None

    async def take(self, timeout_s: float = WAIT_S) -> TaskAssignment:
        """Wait for the next assignment."""
        return await asyncio.wait_for(self.assignments.get(), timeout_s)

    def finish(self, assignment: TaskAssignment, outcome: str = "SUCCEEDED", **fields: Any) -> None:
        """Report the end of an attempt."""
        frame = self._held[assignment.task_id, assignment.attempt] = result_frame(assignment, outcome, **fields)
        self.send(frame)

    def send(self, frame: ExecutorFrame) -> None:
        if self._connection:
            self._connection[0].receive(self._connection[1], frame)

    async def run(self) -> None:
        while True:
            try:
                await self._serve(await self._pool.dispatcher())
            except CoordinatorError:
                await asyncio.sleep(0.01)

    async def _serve(self, dispatcher: Dispatcher) -> None:
        first = ExecutorFrame(hello=self._first.hello, status=self._first.status)
        for (task_id, attempt), unacked in self._held.items():
            first.hello.held.add(task_id=task_id, attempt=attempt)
            first.MergeFrom(unacked)
        stream = dispatcher.attach(first)
        self._connection = dispatcher, stream
        while True:
            try:
                async with asyncio.timeout(self._pool.config.tasks.lease_s / 4):
                    frame = await stream.outbox.get()
            except TimeoutError:
                self.send(ExecutorFrame(heartbeat_s=1))
                continue
            if isinstance(frame, CoordinatorError):
                raise frame
            for ref in (*frame.result_acks, *frame.revoked):
                self._held.pop((ref.task_id, ref.attempt), None)
            for assignment in frame.assignments:
                self._held[assignment.task_id, assignment.attempt] = ExecutorFrame()
                self.assignments.put_nowait(assignment)
