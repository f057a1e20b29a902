"""Run one partition's `DispatchMachine` against its shard.

A single loop takes everything that has arrived, applies it, commits once, and only then answers callers and executors.
The exception is a success that is already in its journal: callers learn of it first, and its record can share the next
turn's commit.

Memory is ahead of storage during a commit, so any storage error ends the dispatcher, and the next one recovers from
storage exactly as after a failover.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Container, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, Protocol, TypeVar

from coordinator.api.v1 import catalog_pb2, task_pb2
from coordinator.api.v1.dispatch_pb2 import DispatcherFrame, ExecutorFrame
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.metrics_pb2 import PartitionSamples
from coordinator.api.v1.task_pb2 import SubmitOutcome, Task, TaskSubmission
from coordinator.api.v1.user_pb2 import EraseUserTasksResponse
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import Clock
from coordinator.common.model.errors import (
    CoordinatorError,
    NotPrimary,
    OutcomeUnknown,
    Overloaded,
    TaskFinished,
    TaskNotFound,
    TooFewReplicas,
    TooManySignals,
    UserErased,
)
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.backoff import Backoff
from coordinator.common.runtime.grpc.errors import encode_error, log_internal_error
from coordinator.features.auth.keys.grants import Grants
from coordinator.features.tasks import model
from worker_agent.state.embedded import RecordStore
from worker_agent.tasks.dispatcher.children import Descendants, Relatives
from worker_agent.tasks.dispatcher.decisions import failures, lifecycle, messages
from worker_agent.tasks.dispatcher.decisions.admission import admit, interrupts
from worker_agent.tasks.dispatcher.decisions.load import LoadMeter
from worker_agent.tasks.dispatcher.decisions.machine import DispatchMachine
from worker_agent.tasks.dispatcher.decisions.queues import Phase
from worker_agent.tasks.dispatcher.decisions.table import Turn
from worker_agent.tasks.dispatcher.erasure import Erasures
from worker_agent.tasks.dispatcher.holders import Holders
from worker_agent.tasks.dispatcher.records import DONE, EXPIRED_INDEX, OPEN, PAGE_ROWS, Records
from worker_agent.tasks.dispatcher.suspended import Children, ChildWatch
from worker_agent.tasks.journal import taken
from worker_agent.tasks.journal.layout import Address
from worker_agent.tasks.journal.store import Journals

T = TypeVar("T")
Listener = Callable[[Task | None], None]
"""Called with a task's final record, or with None after new output or when the dispatcher stops."""

FINISH_DELAY_S = 0.01
"""How long the record of a journaled success waits for another change to share its commit."""
SWEEP_S_MAX = 60.0
INBOX_EVENTS_MAX = 10_000
SEALS_MAX = 200
"""Concurrent seals. A whole backlog can expire at once."""
CANCEL_WAIT_S = 1.0
"""How long a cancellation waits for the seal, so that it normally returns the final state."""
REWIND_CHECK_S = 1.0
"""The pause after each page of suspended tasks whose journals a new dispatcher checks."""
CHECKED_LINEAGE = "checked_lineage"
"""The row with the shard's lineage as of the last complete check."""

_log = logging.getLogger(__name__)


class NextStage(Children, Relatives, taken.BlobRouter, Protocol):
    """The part of the router that forwards pipeline items, follows and cancels children, and holds results."""

    async def submit(self, submission: TaskSubmission) -> SubmitOutcome: ...

    async def signal(self, task_id: str, signal: task_pb2.TaskSignal) -> None: ...


class _Event(NamedTuple):
    apply: Callable[[], Any]
    task_ids: Sequence[str] = ()
    """The tasks whose records it needs."""
    reply: asyncio.Future[Any] | None = None


@dataclass(eq=False, slots=True)
class Attachment:
    """One executor stream. An error in the outbox ends it."""

    instance_id: str
    outbox: asyncio.Queue[DispatcherFrame | CoordinatorError] = field(default_factory=asyncio.Queue)
    renew_at_s: float = -math.inf
    """When the grants of its attempts are due. A new stream may bring attempts from an earlier dispatcher."""


class Dispatcher:
    """One tenure of a partition's dispatcher. It starts when created; await `ready` before using it."""

    machine: DispatchMachine
    records: Records

    def __init__(
        self,
        partition: str,
        partitions: int,
        config: ClusterConfig,
        home: RecordStore,
        next_stage: NextStage,
        journals: Journals,
        clock: Clock,
        grants: Grants,
        observe: Callable[[Turn], None] = lambda _: None,
        user_weight: Callable[[str], float] = lambda _: 1,
        primary_of: Callable[[str], str] = lambda _: "",
        has_moved: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self.partition = partition
        self.clock = clock
        self.journals = journals
        self.is_loaded = False
        self.failure: CoordinatorError | None = None
        """Why it stopped; None while it runs."""
        self._partitions = partitions
        self._config = config
        self._home = home
        self._grants = grants
        self._next_stage = next_stage
        self._observe = observe
        self._meter = LoadMeter(clock.monotonic())
        self._user_weight = user_weight
        self._primary_of = primary_of
        self._has_moved = has_moved
        self.answered: dict[str, Task] = {}
        """The successes, by id, that callers have been told of and that are not stored yet."""
        self._finish_at_s = math.inf
        self._inbox: deque[_Event] = deque()
        self._applying: list[_Event] = []
        self._committing = Turn()
        self._turn_ms = 0
        self._wake = asyncio.Event()
        self._started = asyncio.Event()
        self._attachments: dict[str, Attachment] = {}
        """The current stream of each instance, as the machine knows it."""
        self._streams: set[Attachment] = set()
        self._listeners: dict[str, list[Listener]] = {}
        self._erasing: list[str] = []
        """Unfinished tasks of erased users, oldest first. Each turn ends a page of them."""
        self._sealing = asyncio.Semaphore(SEALS_MAX)
        self._tasks = BackgroundTasks(self._on_task_error)
        self._tasks.spawn(self._run())

    async def ready(self) -> None:
        """Wait until the stored tasks are loaded. Raises `failure`."""
        await self._started.wait()
        self.check_running()

    def check_running(self) -> None:
        """Raise `failure` if the dispatcher has stopped."""
        if self.failure is not None:
            raise copy(self.failure)

    def stop(self, cause: CoordinatorError) -> None:
        """Fail all calls and streams, so that they are retried on the next dispatcher. Idempotent."""
        if self.failure is not None:
            return
        _log.log(logging.INFO if self.is_loaded else logging.DEBUG, "dispatcher %s stopped: %s", self.partition, cause)
        message = f"dispatcher {self.partition} stopped: {cause}"
        self.failure = cause if isinstance(cause, NotPrimary) else NotPrimary(message)
        self._started.set()
        for event in self._applying:
            _reply(event, OutcomeUnknown(message))
        for event in self._inbox:
            _reply(event, copy(self.failure))
        for stream in self._streams:
            stream.outbox.put_nowait(copy(self.failure))
        for listener in {listener for listeners in self._listeners.values() for listener in listeners}:
            listener(None)
        self._tasks.cancel()

    async def close(self) -> None:
        """Stop, and wait for the background work to end."""
        self.stop(NotPrimary("the worker is shutting down"))
        await self._tasks.wait()

    # Requests

    async def submit(
        self, submissions: Sequence[TaskSubmission], catalog: catalog_pb2.Catalog, promised: Container[str] = ()
    ) -> list[SubmitOutcome]:
        """Durably queue tasks whose arguments have been checked. Return the outcome of each.

        `promised` has the ids of those that were accepted earlier. See `DispatchMachine.submit`.
        """
        if len(self._inbox) >= INBOX_EVENTS_MAX:
            raise Overloaded(f"dispatcher {self.partition} has {len(self._inbox)} requests waiting; try again later")
        new_nonces: set[str] = set()

        def submit_one(submission: TaskSubmission) -> SubmitOutcome:
            try:
                task = admit(submission, self.partition, catalog, self._config.tasks, self._turn_ms)
                is_promised = submission.is_committed or task.id in promised
                is_in_order = not submission.after_nonce or submission.after_nonce in new_nonces
                is_new = self.machine.submit(
                    task, interrupts(submission, catalog), is_promised=is_promised, is_in_order=is_in_order
                )
                if is_new:
                    new_nonces.add(submission.nonce)
                return SubmitOutcome(id=task.id, is_duplicate=not is_new)
            except CoordinatorError as error:
                return SubmitOutcome(error=encode_error(error))

        task_ids = [each.id for each in submissions]
        for user in {each.user for each in submissions if interrupts(each, catalog)}:
            task_ids += self.machine.table.turn_ids(user)
        return await self._request(lambda: list(map(submit_one, submissions)), task_ids)

    async def await_earlier_requests(self, task_ids: Sequence[str]) -> None:
        """Return once all earlier requests about these tasks are durable."""
        await self._request(lambda: None, task_ids)

    async def cancel(self, task_id: str) -> Task:
        """Durably cancel a task. Raises TaskNotFound."""
        final: asyncio.Queue[Task] = asyncio.Queue()
        with self.listen([task_id], lambda task: final.put_nowait(task) if task else None):
            task = await self._request(lambda: copy(self.machine.cancel(task_id)), [task_id])
            if task.state == lifecycle.SEALING:
                with suppress(TimeoutError):
                    return copy(await asyncio.wait_for(final.get(), CANCEL_WAIT_S))
        return task

    async def signal(self, task_id: str, signal: task_pb2.TaskSignal) -> str:
        """Durably buffer a valid signal. See `DispatchMachine.signal`."""
        if len(self._inbox) >= INBOX_EVENTS_MAX:
            raise Overloaded(f"dispatcher {self.partition} has {len(self._inbox)} requests waiting; try again later")
        return await self._request(partial(self.machine.signal, task_id, signal), [task_id])

    async def take_pending(self, task_id: str, request: task_pb2.TakePendingRequest) -> list[task_pb2.PendingTask]:
        """Durably reserve messages for a running attempt. Raises TaskNotFound if it is no longer current."""
        table = self.machine.table

        def take() -> tuple[str, list[task_pb2.PendingTask]]:
            if (found := messages.take(table, task_id, request)) is None:
                raise TaskNotFound(f"attempt {request.attempt} of task {task_id} is no longer running")
            return table.entries[task_id].user, found

        user, found = await self._request(take, messages.candidate_ids(table, task_id, request))
        return await taken.without_journal(self.journals, user, found)

    async def resolve_dead(self, task_ids: Sequence[str], drop: bool) -> int:
        """Replay or drop dead letters and expired tasks, and return how many."""
        count = 0
        for start in range(0, len(task_ids), PAGE_ROWS):
            page = task_ids[start : start + PAGE_ROWS]
            count += await self._request(partial(self.machine.resolve_dead, page, drop), page)
        return count

    async def replay_claimed(self, task_id: str, until_ms: int) -> int:
        """Replay a schedule's run, and return 1, or 0 if it is no longer dead. Raises Overloaded after `until_ms`."""

        def replay() -> int:
            if self._turn_ms > until_ms:
                raise Overloaded(f"timed out replaying task {task_id}; try again in a minute")
            return self.machine.resolve_dead([task_id], drop=False)

        return await self._request(replay, [task_id])

    async def erase_user(self, user: str, generation: int, wait_s: float) -> EraseUserTasksResponse:
        """End a user's tasks of earlier generations, and wait for a while until their records are deleted."""
        generations = self.machine.generations
        if generations.of(user) < generation <= generations.start:
            return EraseUserTasksResponse(generation_in_use=generations.start)
        await self._erase(user, generation)
        with suppress(TimeoutError):
            await asyncio.wait_for(self._erasures.is_purged.wait(), wait_s)
        self.check_running()
        return EraseUserTasksResponse(is_done=self._erasures.is_purged.is_set() and not self._erasing)

    async def _erase(self, user: str, generation: int) -> None:
        def begin() -> None:
            if generation > self.machine.generations.of(user):
                self._erasures.add(user, generation)
                self._erasing += [entry.id for entry in self.machine.table.entries.values() if entry.user == user]

        await self._request(begin)

    async def read(self, query: Awaitable[T]) -> T:
        """Await a query on `records`. A storage error stops the dispatcher."""
        try:
            return await query
        except CoordinatorError as error:
            self.stop(error)
            self.check_running()
            raise

    @contextmanager
    def listen(self, task_ids: Sequence[str], listener: Listener) -> Iterator[None]:
        """Notify `listener` of the tasks' progress within the block."""
        self.check_running()
        for task_id in task_ids:
            self._listeners.setdefault(task_id, []).append(listener)
        try:
            yield
        finally:
            for task_id in task_ids:
                self._listeners[task_id].remove(listener)
                if not self._listeners[task_id]:
                    del self._listeners[task_id]

    def uncommitted(self) -> dict[str, Task]:
        """Return the tasks, by id, whose state in memory is ahead of storage."""
        return self._committing.changed | self.machine.table.turn.changed

    def stats(self) -> task_pb2.PartitionStats:
        """Return the partition's statistics."""
        stats = self.machine.stats(self.clock.monotonic(), self.clock.wall_ms())
        stats.index = model.split_partition(self.partition)[1]
        return stats

    def samples(self) -> PartitionSamples:
        """Return the partition's metrics for the leader."""
        return self._meter.report(self.partition, self.machine, self.clock.monotonic(), self.clock.wall_ms())

    # Executors

    def attach(self, first: ExecutorFrame) -> Attachment:
        """Open an executor's stream with the frame that has its hello. The caller must `detach` it."""
        self.check_running()
        stream = Attachment(first.hello.instance_id)
        self._streams.add(stream)

        def apply() -> None:
            self._end_stream(stream.instance_id, "the instance opened another stream")
            self._attachments[stream.instance_id] = stream
            self.machine.on_frame(stream.instance_id, first)
            if first.hello.address:
                self._tasks.spawn(self._holders.verify(first.hello))

        self._post(_Event(apply))
        return stream

    def receive(self, stream: Attachment, frame: ExecutorFrame) -> None:
        """Queue a later frame of a stream."""

        def apply() -> None:
            if self._attachments.get(stream.instance_id) is stream:
                self.machine.on_frame(stream.instance_id, frame)

        frame.ClearField("hello")
        self._post(_Event(apply))

    def detach(self, stream: Attachment) -> None:
        """Report that a stream has ended."""

        def apply() -> None:
            if self._attachments.get(stream.instance_id) is stream:
                del self._attachments[stream.instance_id]
                self.machine.on_disconnect(stream.instance_id)

        self._streams.discard(stream)
        self._post(_Event(apply))

    def _end_stream(self, instance_id: str, reason: str) -> None:
        if stream := self._attachments.pop(instance_id, None):
            stream.outbox.put_nowait(OutcomeUnknown(reason))

    # Startup

    async def _load(self) -> None:
        # The fence is also the first generation of new tasks, and generations are times.
        fence = max(await self._home.stored_fence() + 1, self.clock.wall_ms())
        await self._home.open(fence)
        rng = random.Random()
        self.records = await Records.load(self._home, self._config.tasks.history_bytes_max)
        self.machine = DispatchMachine(
            self._config.tasks,
            model.split_partition(self.partition)[0],
            rng,
            partitions=self._partitions,
            user_weight=self._user_weight,
            primary_of=self._primary_of,
        )
        self.machine.generations.start = fence
        self._erasures = Erasures(self._home, self.records, self.machine)
        await self._erasures.load()
        table = self.machine.table
        async for task in self.records.unfinished():
            self.machine.recover(task)
        lease_s = self._config.tasks.lease_s
        self._holders = Holders(
            self._home, self.machine, self.clock, lease_s, self._tasks, lambda apply: self._post(_Event(apply))
        )
        await self._holders.load()
        for task_id, letter in (await self.records.dead_letters()).items():
            table.add_dead(task_id, letter)
        for _ in range(0, len(table.entries), model.BATCH_TASKS_MAX):
            table.place_recovered(self.clock.wall_ms(), model.BATCH_TASKS_MAX)
            await asyncio.sleep(0)

    # The loop

    async def _run(self) -> None:
        await self._load()
        self.is_loaded = True
        self._started.set()
        _log.info("dispatcher %s started with %d unfinished tasks", self.partition, len(self.machine.table.entries))
        self._tasks.spawn(self._restore_replays())
        self._tasks.spawn(self._wake_rewound())
        self._children = ChildWatch(self.machine.table.parents, self._next_stage, self._wake_task)
        self._tasks.spawn(self._children.run())
        loop, settings = asyncio.get_running_loop(), self._config.tasks
        sweep_s = min(SWEEP_S_MAX, settings.result_ttl_s / 2, settings.dead_letter_ttl_s / 2)
        sweep_at_s = self.clock.monotonic() + sweep_s
        while True:
            self._wake.clear()
            await self._turn()
            if self.clock.monotonic() >= sweep_at_s or self.records.history_bytes > settings.history_bytes_max:
                sweep_at_s = self.clock.monotonic() + (0 if await self._sweep() else sweep_s)
            is_erasing = bool(self._erasing) or await self._erasures.purge_page()
            wake_at_s = min(self.machine.wake_at_s, self._holders.wake_at_s, sweep_at_s, self._finish_at_s)
            delay_s = wake_at_s - self.clock.monotonic()
            if self._inbox or is_erasing or delay_s <= 0:
                await asyncio.sleep(0)
                continue
            timer = loop.call_later(max(delay_s, 0.001), self._wake.set)
            try:
                await self._wake.wait()
            finally:
                timer.cancel()

    async def _turn(self) -> None:
        machine = self.machine
        # Read the clock first: every heartbeat that has arrived by now is applied before leases are checked.
        self._turn_ms = self.clock.wall_ms()
        machine.begin(self.clock.monotonic(), self._turn_ms)
        events = self._select_events()
        await self._supply([task_id for event in events for task_id in event.task_ids])
        self._applying = [self._inbox.popleft() for _ in events]
        replies = [_apply(event) for event in events]
        self._answer_early()
        if erased := self._erasing[-PAGE_ROWS:]:
            del self._erasing[-PAGE_ROWS:]
            await self._supply(erased)
            machine.erase(erased)
        await self._erasures.save()
        while missing := machine.advance():
            await self._supply([entry.id for entry in missing])
        await self._holders.update()
        if self._may_defer(events):
            self._applying = []
            return
        turn = machine.table.take_turn()
        if turn.changed or turn.removed_dead or turn.removed_expired:
            self._committing = turn
            await self.records.commit(turn, self._turn_ms)
            self._committing, self.answered, self._finish_at_s = Turn(), {}, math.inf
        elif events:  # A deposed dispatcher must not renew leases. A commit would have been fenced.
            await self._home.confirm()
        self._perform(turn)
        for event, reply in zip(events, replies, strict=True):
            _reply(event, reply)
        self._applying = []

    def _answer_early(self) -> None:
        for task_id, task in self.machine.table.turn.journaled.items():
            if task_id not in self.answered:
                self.answered[task_id] = task
                self._finish_at_s = min(self._finish_at_s, self.clock.monotonic() + FINISH_DELAY_S)
                for listener in self._listeners.get(task_id, ()):
                    listener(task)

    def _may_defer(self, events: list[_Event]) -> bool:
        """Return whether the turn can stay open, because nobody waits for its commit."""
        return (
            bool(self.answered)
            and self.clock.monotonic() < self._finish_at_s
            and self.machine.table.turn.changed.keys() <= self.answered.keys()
            and not any(event.reply for event in events)
        )

    def _select_events(self) -> list[_Event]:
        """Move this turn's events to the front of the inbox: all executor frames, and a bounded number of requests."""
        selected: list[_Event] = []
        deferred: list[_Event] = []
        tasks = 0
        for event in self._inbox:
            (deferred if event.task_ids and tasks >= model.BATCH_TASKS_MAX else selected).append(event)
            tasks += len(event.task_ids)
        if deferred:
            self._inbox = deque(selected + deferred)
        return selected

    async def _supply(self, task_ids: Sequence[str]) -> None:
        entries = self.machine.table.entries
        evicted = [each for each in task_ids if each in entries and entries[each].record is None]
        keys = [OPEN + each for each in evicted] + [DONE + each for each in task_ids if each not in entries]
        found = await self.records.read(keys)
        if any(each not in found for each in evicted):
            raise NotPrimary("the shard no longer has the record of a waiting task")
        self.machine.supply(found.values())

    def _perform(self, turn: Turn) -> None:
        for instance_id in turn.disconnects:
            self._end_stream(instance_id, "the instance was silent for too long")
        for instance_id, frame in turn.frames.items():
            if stream := self._attachments.get(instance_id):
                self._add_grants(stream, frame)
                for part in _split_frame(frame):
                    stream.outbox.put_nowait(part)
        for task_id in turn.emitted:
            for listener in self._listeners.get(task_id, ()):
                listener(None)
        for task_id, task in turn.changed.items():
            if task_id in self._listeners and task.state in model.FINAL_STATES:
                for listener in self._listeners[task_id]:
                    listener(task)
        for task in turn.forwards:
            self._tasks.spawn(self._forward(task))
        for task in turn.seals:
            self._tasks.spawn(self._seal(task))
        for task in turn.overdue:
            self._tasks.spawn(self._check_overdue(task))
        for task in turn.checks.values():
            self._tasks.spawn(self._check_taken(task))
        self._children.update(turn.parents)
        self._observe(turn)
        self._meter.observe(turn, self.clock.monotonic())

    def _add_grants(self, stream: Attachment, frame: DispatcherFrame) -> None:
        """Sign the frame's assignments, and renew the grants of the instance's other attempts once per lease."""
        instance_id, now_s = stream.instance_id, self.clock.monotonic()
        for assignment in frame.assignments:
            assignment.grant = self._grants.issue(assignment.task_id, assignment, instance_id)
            assignment.user_key = self._grants.user_key(assignment)
            if self._has_moved(assignment.name) and (entry := self.machine.table.entries.get(assignment.task_id)):
                assignment.has_moved = entry.is_serial and not entry.stage
        if now_s >= stream.renew_at_s and (instance := self.machine.instances.get(instance_id)):
            stream.renew_at_s = now_s + self._config.tasks.lease_s
            for task_id, entry in instance.running.items():
                frame.grants[task_id] = self._grants.issue(task_id, entry.task, instance_id)

    async def _sweep(self) -> bool:
        """Delete a batch of records that are too old or over the budget. Return whether more may be due."""
        settings, now_ms = self._config.tasks, self.clock.wall_ms()
        dead_ms = now_ms - round(settings.dead_letter_ttl_s * 1000)
        result_ms = now_ms - round(settings.result_ttl_s * 1000)
        dead = [each for each, letter in self.machine.table.dead.items() if letter.finished_ms <= dead_ms][:PAGE_ROWS]
        if dead:
            self._post(_Event(partial(self.machine.resolve_dead, dead, drop=True), dead))
        return await self.records.trim(result_ms) or bool(dead)

    async def _forward(self, task: Task) -> None:
        """Submit a pipeline item to its next stage until the machine has recorded an outcome."""
        backoff = Backoff(0.02, 0.25)
        while True:
            try:
                accepted = await self._next_stage.submit(lifecycle.next_stage(task, self.clock.wall_ms()))
                if is_cancelled := task.cancel_requested:
                    await self._next_stage.cancel(accepted.id)
                for signal in (signals := list(task.signals)):
                    with suppress(TaskFinished, TooManySignals):  # The latter only if it was sent beyond the limit.
                        await self._next_stage.signal(accepted.id, signal)
                report = partial(self.machine.on_forwarded, task.id, accepted.id, is_cancelled, len(signals))
            except CoordinatorError as error:
                report = partial(self.machine.on_forward_failed, task.id, error)
            if await self._request(partial(self._unless_erased, task, report)):
                return
            await asyncio.sleep(backoff.next_s())

    async def _seal(self, task: Task) -> None:
        """Seal a task's journal, however long its shard is unavailable, and report the outcome to the machine."""

        async def seal() -> JournalHead | None:
            try:
                return await self.journals.seal(
                    task, lambda: self.read(self._home.confirm()), partial(failures.has_attempts_left, task)
                )
            except UserErased:  # The erasure has not come here yet, or was interrupted.
                if (generation := await self.journals.generation(task.user)).is_erasing:
                    raise
            await self._erase(task.user, generation.number)
            return None

        if (head := await self._call_journal(seal)) is None:
            return
        if head.state == lifecycle.CANCELLED and (head.steps or task.pipeline.stage):
            await Descendants(self._next_stage, self.journals, self._grants.keys().task_id_key).cancel(task)
        self._post(_Event(partial(self._unless_erased, task, partial(self.machine.on_sealed, task.id, head))))

    async def _check_overdue(self, task: Task) -> None:
        head, _ = await self._call_journal(partial(self.journals.head, Address.of(task.id, task.user)))
        if head.state == lifecycle.SUCCEEDED:
            self._post(_Event(partial(self._unless_erased, task, partial(self.machine.on_committed, task.id))))

    def _unless_erased(self, task: Task, report: Callable[[], object]) -> bool:
        """Report on background work and return whether it is over. The task's id may be gone, or be another task's."""
        return self.machine.generations.is_erased(task) or bool(report())

    async def _check_taken(self, task: Task) -> None:
        """Tell the machine what the journals say about a taken message, until it needs no further check."""
        backoff = Backoff(0.5, SWEEP_S_MAX)

        def report(heads: tuple[JournalHead, JournalHead], was_released: bool) -> bool:
            return messages.on_checked(self.machine.table, task.id, *heads, self._turn_ms, was_released=was_released)

        while True:
            was_released = messages.is_released(self.machine.table, task.id)
            heads = await self._call_journal(partial(taken.settle, self.journals, self._next_stage, task))
            if await self._request(partial(self._unless_erased, task, partial(report, heads, was_released))):
                return
            await asyncio.sleep(backoff.next_s())

    async def _restore_replays(self) -> None:
        """Find replays that only a journal remembers, because a backup is not one cut across shards."""
        task_ids = [*self.machine.table.dead, *await self.records.newest_ids(EXPIRED_INDEX, sys.maxsize)]
        for start in range(0, len(task_ids), PAGE_ROWS):
            for task in (await self.records.find(task_ids[start : start + PAGE_ROWS])).values():
                head, _ = await self._call_journal(partial(self.journals.head, Address.of(task.id, task.user)))
                if head.run_unix_ms > task.run_unix_ms:
                    self._post(_Event(partial(self.machine.restore_replay, task.id, head), [task.id]))
                await asyncio.sleep(0)

    async def _wake_rewound(self) -> None:
        """Wake the tasks whose records wait for a signal that, by their journals, they have already had.

        That reads each task's journal, so it is skipped unless a restore or a recovery may have rewound the shard.
        """
        lineage = (await self._home.lineage()).encode()
        if await self._home.read([CHECKED_LINEAGE]) == [lineage]:
            return
        task_ids = [entry.id for entry in self.machine.table.entries.values() if entry.phase is Phase.SUSPENDED]
        for start in range(0, len(task_ids), PAGE_ROWS):
            for task in (await self.records.find(task_ids[start : start + PAGE_ROWS])).values():
                if task.wait.signals:
                    head, _ = await self._call_journal(partial(self.journals.head, Address.of(task.id, task.user)))
                    if head.steps != task.wait.steps or head.state:
                        await self._request(partial(self.machine.wake, task.id), [task.id])
            await asyncio.sleep(REWIND_CHECK_S)
        with suppress(TooFewReplicas):  # The next dispatcher checks again.
            await self._home.commit({CHECKED_LINEAGE: lineage})

    def _wake_task(self, task_id: str) -> None:
        self._post(_Event(partial(self.machine.wake, task_id), [task_id]))

    async def _call_journal(self, call: Callable[[], Awaitable[T]]) -> T:
        backoff = Backoff(0.05, 5.0)
        while True:
            with suppress(CoordinatorError):
                async with self._sealing:
                    return await call()
            await asyncio.sleep(backoff.next_s())

    def _post(self, event: _Event) -> None:
        if self.failure is None:
            self._inbox.append(event)
            self._wake.set()

    async def _request(self, apply: Callable[[], T], task_ids: Sequence[str] = ()) -> T:
        self.check_running()
        reply: asyncio.Future[T | CoordinatorError] = asyncio.get_running_loop().create_future()
        self._post(_Event(apply, task_ids, reply))
        if isinstance(outcome := await reply, CoordinatorError):
            raise outcome
        return outcome

    def _on_task_error(self, name: str, error: BaseException) -> None:
        where = f"dispatcher {self.partition}"
        self.stop(error if isinstance(error, CoordinatorError) else log_internal_error(error, where))


def _apply(event: _Event) -> Any:
    try:
        return event.apply()
    except CoordinatorError as error:
        return error


def _reply(event: _Event, outcome: object) -> None:
    if event.reply is not None and not event.reply.done():
        event.reply.set_result(outcome)


def _split_frame(frame: DispatcherFrame) -> list[DispatcherFrame]:
    """Move the assignments of an oversized frame into further frames."""
    if frame.ByteSize() <= model.BATCH_BYTES:
        return [frame]
    groups = model.batches(frame.assignments, lambda assignment: assignment.ByteSize())
    parts = [DispatcherFrame(assignments=group) for group in groups]
    frame.ClearField("assignments")
    return [frame, *parts]
