"""Schedules and outboxes on one simulated shard, with a queue that the test controls."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator, Sequence
from copy import copy
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import pytest
from worker_agent.tasks.blob_holders import released_holders
from worker_agent.tasks.journal.collector import NO_RECORD
from worker_agent.tasks.journal.store import Journals
from worker_agent.tasks.timers.host import Timers
from worker_agent.tasks.timers.layout import DEFINITION, turn_mutations
from worker_agent.tasks.timers.outbox import forward
from worker_agent.tasks.timers.scheduler import claim_replay, write_rows

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.blob_pb2 import BlobHolder
from coordinator.api.v1.catalog_pb2 import Catalog, TaskDefinition
from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition, ScheduleTiming
from coordinator.api.v1.state_pb2 import Mutation, WriteRequest
from coordinator.api.v1.task_pb2 import SubmitOutcome, Task, TaskSubmission
from coordinator.common.model.errors import (
    CoordinatorError,
    Forbidden,
    InvalidArguments,
    InvalidRequest,
    QueueFull,
    TaskNotFound,
    TooManySchedules,
    UserErased,
)
from coordinator.common.model.keys import SCHEDULES_MAX, TIMER_PREFIX
from coordinator.features.schedules.model import define, time_after
from coordinator.features.tasks import model
from coordinator.features.tasks.settings import TaskSettings
from tests.sim.journal.network import Network, Process
from tests.support.drivers.dispatcher import CATALOG, PARTITION
from tests.support.fakes.grants import KEYS, make_grants
from tests.support.fakes.state import FakeHost, FakeShard, LocalState, Rows
from worker_agent.tasks.owner.admission import admit
from worker_agent.tasks.rpc.arguments.checker import ArgumentChecker
from worker_agent.tasks.rpc.callers import Caller
from worker_agent.tasks.state_access import check_access
from worker_agent.users.rows import erase_step

TASK_ID = f"{PARTITION}.{24 * '0'}"
PARENT = TaskAssignment(task_id="parent")


class Primary:
    """Timers whose runs have ended when they are first looked up."""

    def __init__(self) -> None:
        self.network = Network(lambda _: 0)
        self.clock = self.network.clock
        self.catalog = SimpleNamespace(get=mock.AsyncMock(return_value=CATALOG))
        self.shard = FakeShard(Rows())
        self.state = LocalState(FakeHost(self.shard))
        self.journals = Journals(self.state.send, self.clock)
        self.queued: list[TaskSubmission] = []
        self.refusal: CoordinatorError | None = None
        self.first_outcome = task_pb2.TASK_STATE_SUCCEEDED
        self.records: dict[str, Task] = {}
        """Overrides what `get` returns."""
        self.start()

    def start(self) -> None:
        self.process = Process(self.network, "primary")
        timers = Timers(FakeHost(self.shard), self.journals, cast(Any, self), lambda: KEYS.task_id_key)
        self.state.core.on_write = timers.on_write
        self.process.spawn(timers.run)

    def run(self, seconds: float) -> None:
        self.network.run(seconds)
        assert not self.network.errors

    def write(self, mutations: list[Mutation]) -> None:
        self.process.spawn(lambda: write_rows(self.journals, "ann", mutations))
        self.run(0.01)

    def schedule(self, arguments: dict[str, int] | None = None, **options: Any) -> None:
        self.write(turn_mutations(PARENT, {"beat": define("work", arguments, **options)}, [], self.clock.wall_ms()))

    def run_until_due(self, every_s: float) -> None:
        now_ms = self.clock.wall_ms()
        self.run((time_after("ann", "beat", define("work", None, every_s=every_s).timing, now_ms) - now_ms) / 1000 + 1)

    async def submit_many(self, submissions: Sequence[TaskSubmission]) -> list[SubmitOutcome | CoordinatorError]:
        self.queued += [] if self.refusal else submissions
        return [self.refusal or SubmitOutcome() for _ in submissions]

    def claim_replay(self, task: Task) -> bool:
        outcomes = []

        async def claim() -> None:
            outcomes.append(await claim_replay(self.journals, cast(Any, self), task))

        self.process.spawn(claim)
        self.run(0.01)
        return outcomes[0]

    def dead_run(self) -> Task:
        """Make the first run a dead letter, and return its record."""
        run = self.queued[0]
        task = self.records[run.id] = Task(id=run.id, user="ann", schedule=run.schedule)
        task.state, task.finished_unix_ms = task_pb2.TASK_STATE_FAILED, self.clock.wall_ms()
        return task

    async def get(self, task_id: str) -> Task:
        if task_id in self.records:
            return self.records[task_id]
        if all(each.id != task_id for each in self.queued):
            raise TaskNotFound(task_id)
        state = self.first_outcome if task_id == self.queued[0].id else task_pb2.TASK_STATE_SUCCEEDED
        return Task(state=state, finished_unix_ms=self.clock.wall_ms())


@pytest.fixture
def primary() -> Iterator[Primary]:
    yield (created := Primary())
    created.network.close()


def test_a_schedule_runs_once_after_an_outage(primary: Primary) -> None:
    """A new primary finds it, and ten missed times count as one."""
    primary.schedule(every_s=3600)
    primary.process.freeze(math.inf)
    primary.run_until_due(3600)
    primary.run(9 * 3600)
    primary.start()
    primary.run(3000)
    assert len(primary.queued) == 1
    primary.run(3600)
    assert len(primary.queued) == 2


def test_repeating_the_call_postpones_nothing(primary: Primary) -> None:
    """Turns come more often than the schedule is due."""
    for _ in range(30):
        primary.schedule(every_s=100)
        primary.run(10)
    assert len(primary.queued) == 3


def test_a_refused_run_is_submitted_later_with_the_newest_definition(primary: Primary) -> None:
    """A full queue costs neither the run nor a replacement made meanwhile."""
    primary.refusal = QueueFull("full")
    primary.schedule({"n": 1}, every_s=3600)
    primary.run_until_due(3600)
    primary.schedule({"n": 2}, every_s=3600)
    primary.refusal = None
    primary.run(60)
    assert [each.arguments for each in primary.queued] == ['{"n":2}']


def test_a_deleted_schedule_does_not_submit_its_refused_run(primary: Primary) -> None:
    """Its rows go too."""
    primary.refusal = QueueFull("full")
    primary.schedule(every_s=60)
    primary.run(100)
    primary.write([Mutation(key=DEFINITION + "beat", delete=True)])
    primary.refusal = None
    primary.run(100)
    assert not primary.queued
    assert not primary.shard.rows.keys("ann", 10, TIMER_PREFIX)


def test_invalid_arguments_fail_one_run_only(primary: Primary) -> None:
    """A deployment may be rolled back."""
    primary.refusal = InvalidArguments("no")
    primary.schedule(every_s=3600)
    primary.run_until_due(3600)
    primary.refusal = None
    primary.run(3000)
    assert not primary.queued
    primary.run(1000)
    assert len(primary.queued) == 1


def test_a_run_that_expired_unstarted_is_submitted_again(primary: Primary) -> None:
    """The pool was down for longer than the time to live."""
    primary.first_outcome = task_pb2.TASK_STATE_EXPIRED
    primary.schedule(every_s=86_400)
    primary.run_until_due(86_400)
    primary.run(3600)
    assert len({each.id for each in primary.queued}) == 2


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_replayed_run_holds_back_its_schedule(primary: Primary, is_deleted: bool) -> None:
    """From the claim on, while the record is still dead, and even if the name is created again afterwards."""
    primary.schedule(every_s=10)
    primary.run(25)
    if is_deleted:
        primary.write([Mutation(key=DEFINITION + "beat", delete=True)])
        primary.run(10)
    task = primary.dead_run()
    assert primary.claim_replay(task)
    runs = len(primary.queued)
    primary.schedule(every_s=10)
    primary.run(25)
    task.state, task.finished_unix_ms = task_pb2.TASK_STATE_RUNNING, 0
    primary.run(500)
    assert len(primary.queued) == runs
    task.state, task.finished_unix_ms = task_pb2.TASK_STATE_SUCCEEDED, primary.clock.wall_ms()
    primary.run(30)
    assert len(primary.queued) > runs


async def test_a_replay_does_not_bring_back_an_erased_schedule() -> None:
    """The dispatcher still has the dead run."""
    shard, clock = FakeShard(Rows()), SimpleNamespace(wall_ms=lambda: 1000)
    journals = Journals(LocalState(FakeHost(shard)).send, cast(Any, clock))
    while not await erase_step(journals, "ann", 0):
        pass
    with pytest.raises(UserErased):
        await claim_replay(journals, cast(Any, None), Task(id=TASK_ID, user="ann", schedule="beat"))
    assert not shard.rows.scan("ann", "", TIMER_PREFIX, 1)


def test_a_replay_is_refused_beside_an_unfinished_run(primary: Primary) -> None:
    """It is allowed as soon as that has ended, before the scheduler has noticed."""
    primary.schedule(every_s=3600)
    primary.run_until_due(3600)
    primary.run(10)
    dead = primary.dead_run()
    while len(primary.queued) < 2:
        primary.run(0.25)
    primary.records[primary.queued[1].id] = Task(state=task_pb2.TASK_STATE_RUNNING)
    primary.run(100)
    assert not primary.claim_replay(dead)
    del primary.records[primary.queued[1].id]
    assert primary.claim_replay(dead)


def test_a_replay_that_never_happens_frees_its_schedule(primary: Primary) -> None:
    """The dispatcher died after the claim."""
    primary.schedule(every_s=10)
    primary.run(25)
    assert primary.claim_replay(primary.dead_run())
    runs = len(primary.queued)
    primary.run(90)
    assert len(primary.queued) > runs


def test_replaying_a_one_time_run_does_not_renew_its_schedule(primary: Primary) -> None:
    """Not even if a turn repeats the call meanwhile."""
    at = datetime.fromtimestamp(primary.clock.wall_ms() // 1000, UTC)
    primary.schedule(at=at)
    primary.run(10)
    assert primary.claim_replay(primary.dead_run())
    primary.schedule(at=at)
    primary.run(500)
    assert len(primary.queued) == 1


@pytest.mark.parametrize("name", ["work", "removed"])
async def test_a_child_that_a_deployment_made_invalid_is_still_queued(name: str) -> None:
    """It keeps its id, and then fails or expires where operators can see it."""
    catalog, submitted = copy(CATALOG), mock.AsyncMock(return_value=[SubmitOutcome()])
    catalog.tasks["work"].arguments_schema = '{"type": "object", "required": ["new"]}'
    child = TaskSubmission(name=name, user="ann", parent_id="parent", idempotency_key="k", delay_s=500)
    child.id = model.new_task_id(child, PARTITION, KEYS.task_id_key)
    queues = SimpleNamespace(catalog=SimpleNamespace(get=mock.AsyncMock(return_value=catalog)), submit_many=submitted)
    journals = Journals(LocalState(FakeHost(FakeShard(Rows()))).send, mock.Mock(wall_ms=lambda: 0))
    await write_rows(journals, "ann", rows := turn_mutations(PARENT, {}, [child], 0))
    await forward(journals, cast(Any, queues), "ann", rows[0].key, KEYS.task_id_key)
    (submission,) = submitted.call_args.args[0]
    submission.id = submission.id or model.new_task_id(submission, PARTITION, KEYS.task_id_key)
    assert await ArgumentChecker(1 << 20, mock.Mock()).screen([submission], catalog, False) == [None]
    task = admit(submission, PARTITION, catalog, TaskSettings(), 0)
    assert (task.id, task.due_unix_ms) == (child.id, 500_000)


@pytest.mark.parametrize("submission", [TaskSubmission(is_committed=True), TaskSubmission(schedule="beat")])
def test_a_caller_cannot_pose_as_the_timers(submission: TaskSubmission) -> None:
    """It would skip validation, or hold up a schedule."""
    with pytest.raises(Forbidden):
        Caller("token", "token/web").check_origin(submission)


def test_only_children_with_a_dispatchers_id_are_forwarded(primary: Primary) -> None:
    """They wait for room in the queue, and that time counts towards their delay."""
    child = TaskSubmission(name="work", user="ann", parent_id="parent", idempotency_key="k", delay_s=500)
    child.id = model.new_task_id(child, PARTITION, KEYS.task_id_key)
    forged = copy(child)
    forged.user, primary.refusal = "bob", QueueFull("full")
    primary.write(turn_mutations(PARENT, {}, [child, forged], primary.clock.wall_ms()))
    primary.run(100)
    primary.refusal = None
    primary.run(100)
    assert [(each.user, 370 <= each.delay_s <= 400) for each in primary.queued] == [("ann", True)]
    assert not primary.shard.rows.keys("ann", 10, TIMER_PREFIX)


def test_an_instances_outbox_cannot_start_a_cross_user_task(primary: Primary) -> None:
    """It may have read the child's id in the journal of an attempt that ran on a shard worker."""
    child = TaskSubmission(name="work", user="ann", parent_id="parent", idempotency_key="k")
    child.id = model.new_task_id(child, PARTITION, KEYS.task_id_key)
    grants = make_grants(primary.clock)
    request = WriteRequest(user="ann", mutations=turn_mutations(PARENT, {}, [child], primary.clock.wall_ms()))
    request.grant = grants.issue(PARENT.task_id, Task(user="ann", priority_max=PARENT.priority_max), "s1")
    check_access(grants, request, "s1")
    primary.write(list(request.mutations))
    primary.run(100)
    catalog = Catalog(tasks={"work": TaskDefinition(name="work", cross_user=True)})
    with pytest.raises(InvalidRequest, match="cross_user_instances"):
        Caller("shard worker", "w1").restrict(primary.queued[0], PARTITION, catalog, TaskSettings())


def test_a_child_that_is_cancelled_in_the_outbox_is_never_queued(primary: Primary) -> None:
    """Until the outbox is empty, the parent also keeps its blobs, which may be the children's arguments."""
    children = [TaskSubmission(name="work", user="ann", parent_id=TASK_ID, idempotency_key=key) for key in "ab"]
    for child in children:
        child.id = model.new_task_id(child, PARTITION, KEYS.task_id_key)
    primary.refusal = QueueFull("full")
    primary.write(turn_mutations(TaskAssignment(task_id=TASK_ID), {}, children, primary.clock.wall_ms()))
    closing = Task(id=children[0].id, user="ann", closing_state=task_pb2.TASK_STATE_CANCELLED)
    queues = mock.Mock(states=mock.AsyncMock(return_value={TASK_ID: NO_RECORD}))
    released: list[list[int]] = []

    async def collect() -> None:
        released.append(
            await released_holders(queues, primary.journals, [BlobHolder(task_id=TASK_ID, task_user="ann")])
        )

    primary.process.spawn(lambda: primary.journals.seal(closing))
    for refusal in (primary.refusal, None):
        primary.refusal = refusal
        primary.run(100)
        primary.process.spawn(collect)
        primary.run(1)
    assert [each.idempotency_key for each in primary.queued] == ["b"]
    assert released == [[], [0]]


async def test_concurrent_commits_cannot_exceed_the_rate() -> None:
    """Nor can a replacement. A schedule can still be repeated, and slow ones added."""
    journals = Journals(LocalState(FakeHost(FakeShard(Rows()))).send, cast(Any, None))

    async def put(name: str, every_s: int) -> None:
        definition = ScheduleDefinition(timing=ScheduleTiming(every_ms=1000 * every_s))
        await write_rows(journals, "ann", [Mutation(key=DEFINITION + name, put=definition.SerializeToString())])

    outcomes = await asyncio.gather(*(put(name, 1) for name in "aabcd"), return_exceptions=True)
    assert [type(each) for each in outcomes if each] == [TooManySchedules]
    await put("slow", 60)
    with pytest.raises(TooManySchedules, match="182 times a minute"):
        await put("slow", 30)


async def test_concurrent_commits_cannot_exceed_the_limit() -> None:
    """The shard counts the schedules of pending writes."""
    journals = Journals(LocalState(FakeHost(FakeShard(Rows()))).send, cast(Any, None))
    writes = [[Mutation(key=f"{DEFINITION}{number}", put=b"")] for number in range(SCHEDULES_MAX + 1)]
    outcomes = await asyncio.gather(*(write_rows(journals, "ann", each) for each in writes), return_exceptions=True)
    assert [type(each) for each in outcomes if each] == [TooManySchedules]
