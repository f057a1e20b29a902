"""Route task calls to their owners. Used by the client, the gateway and workers that pass calls on.

A task's id derives from its idempotency key or from a nonce that the router adds, so retries apply once.

Submissions wait in send queues, normally one per shard. Each has one batch in flight, which keeps the
order; whatever arrives meanwhile forms the next batch. The owner defers a submission whose arguments take long to
validate. The router then resends it, and that user's later submissions, in a separate queue, so others do not wait.

An interactive turn may wait for admission at its owner. Only the later messages of its thread share its queue.
While an owner refuses turns, the router refuses most of them itself (turn_gate.py).
A turn that is submitted through `following` carries its subscription, so the owner gets both in one call.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from copy import copy
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple, Self

from google.protobuf.message import Message

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0, TASK_PRIORITY_UNSPECIFIED
from coordinator.api.v1.task_pb2 import SubmitOutcome, TaskCredential, TaskInfo, TaskSubmission, TaskSubscription
from coordinator.common.model import check_key, errors, key_hash
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.findings import describe_silent
from coordinator.common.model.unset_lists import join_unset
from coordinator.common.rpc.errors import client_closed, error_of_detail, translate_rpc_errors
from coordinator.common.rpc.masters import Masters
from coordinator.common.rpc.outcomes import CallOutcome
from coordinator.common.rpc.retry import may_retry
from coordinator.common.rpc.shard_map import ShardTable, Target
from coordinator.common.rpc.state.calls import StateCalls
from coordinator.common.rpc.workers import WorkerLink
from coordinator.common.runtime.background import BackgroundTasks, start_eagerly
from coordinator.common.tls import attribution
from coordinator.features.blobs.reference import split_reference
from coordinator.features.blobs.remote import RemoteBlobs
from coordinator.fleet.tasks import catalog_cache, history, model
from coordinator.fleet.tasks.following import UNREAD_BYTES_MAX, EarlySubscription, FollowStream, Subscription
from coordinator.fleet.tasks.questions import answer_to, asking_task_id
from coordinator.fleet.tasks.throttle import TurnKind
from coordinator.fleet.tasks.turn_gate import Hold, Passage, TurnGate

Submitted = SubmitOutcome | CoordinatorError


class Sender(NamedTuple):
    """The key of a group of submissions that must be sent in order: those of one user, or of one conversation."""

    tenant: str
    """The user, or the system key for tasks without one, under which the tasks are stored. See `model.tenant_of`."""
    conversation: str = ""
    """An interactive turn's thread id, or else its nonce or idempotency key. Empty for other tasks."""


QueueKey = int | Sender
"""The key of a send queue of submissions: a shard's id, or a `Sender` that has a queue of its own."""
CredentialSource = Callable[[], TaskCredential]
Meter = Callable[[Message | None], Awaitable[None]]
"""Receives what an owner has sent, before the caller does, and may delay it. For a call about a blob, it gets None."""
METERED_UPDATE_BYTES_MIN = 4 << 10
"""A smaller update passes no meter. It is news, such as the next words of a reply, and no backlog."""
METERED_UNREAD_BYTES_MAX = 128 << 10
"""What a metered subscription buffers. It is far less than a page, so the next page is read once the last is taken."""
RECONNECT_S = 0.2
REPORT_TIMEOUT_S = 2.0
JOURNAL_POLL_S = 0.5
GATHER_TIMEOUT_S = 3.0
"""How long a request for stats, task statuses or a list that may be partial waits for a shard to answer."""
LIST_S_PER_ROW = 0.003
"""The time added to a list request's timeout per row of its limit. An overloaded worker has needed 15 s for 10,000."""
LARGE_TIMEOUT_S = 120.0
"""The time added to a batch's timeout per submission with large arguments, which the owner downloads and validates."""
IN_DOUBT_S = 50.0
"""The extra time for which a worker retries submissions whose outcome is unknown. Its HTTP callers could not retry them
safely, because only the worker knows their nonces."""


def waiting_line(task_id: str, update: task_pb2.TaskUpdate) -> str:
    """Say why a task is waiting."""
    return f"task {task_id} is waiting: {update.waiting_reason}"


def task_result(task: task_pb2.Task | TaskInfo) -> str:
    """Return a finished task's result as it is stored. Raises TaskFailed, TaskCancelled or TaskExpired."""
    if task.state == task_pb2.TASK_STATE_SUCCEEDED:
        return task.result or "null"
    kinds = {task_pb2.TASK_STATE_CANCELLED: errors.TaskCancelled, task_pb2.TASK_STATE_EXPIRED: errors.TaskExpired}
    message = f"task {task.id} ({task.name}) {model.state_name(task.state)}: {task.error}"
    raise kinds.get(task.state, errors.TaskFailed)(message)


def result_with_unset(task: task_pb2.Task | TaskInfo) -> str:
    """Like `task_result`, but joined with the list of its unset fields."""
    return join_unset(task_result(task), task.unset_fields)


@dataclass(slots=True)
class _Unsent:
    submission: TaskSubmission
    sender: Sender
    future: asyncio.Future[Submitted]
    ends_s: float
    """When its deadline passes, on the event loop's clock."""
    early_subscription: EarlySubscription | None = None
    may_be_applied: bool = False
    is_answered: bool = False


@dataclass(slots=True)
class _Unanswered:
    """The number of one sender's unanswered submissions, and their send queue, which its later ones must also use."""

    queue_key: QueueKey
    count: int


class TaskRouter:
    """Sends task calls to the right owners, with batching and retries. Bound to one event loop."""

    def __init__(self, masters: Masters, calls: StateCalls) -> None:
        self.catalog = catalog_cache.CatalogCache(masters)
        self.calls = calls
        self.meter: Meter | None = None
        self._timeout_s = masters.timeout_s
        self._submissions: dict[QueueKey, list[_Unsent]] = {}
        """The unsent submissions in each send queue. An entry exists while the queue's asyncio task runs."""
        self._queue_tasks: dict[QueueKey, asyncio.Task[None]] = {}
        self._unanswered: dict[Sender, _Unanswered] = {}
        self._streams: dict[str, FollowStream] = {}
        self._credential: CredentialSource | None = None
        self._hold: Hold = asyncio.sleep
        self._priority_max: model.Priority = TASK_PRIORITY_UNSPECIFIED
        self._is_throttled = True
        self._passage: Passage | None = None
        """In a view from `permit_turn`, the passage that the next turn uses."""
        self._early_subscription: EarlySubscription | None = None
        """In a view from `following`, the subscription that goes with its turn."""
        self._pending: set[asyncio.Future[Any]] = set()
        self._background = BackgroundTasks()
        self._gate = TurnGate(self._report_refusals, self._background)

    async def close(self) -> None:
        """Fail the calls in progress."""
        for future in self._pending:
            _resolve(future, client_closed())
        self._background.cancel()
        await asyncio.gather(self.catalog.close(), *self._background, return_exceptions=True)
        self._submissions.clear()

    def on_behalf_of(
        self,
        credential: CredentialSource,
        hold: Hold = asyncio.sleep,
        meter: Meter | None = None,
        priority_max: model.Priority = TASK_PRIORITY_UNSPECIFIED,
    ) -> Self:
        """Return a view of this router that authorizes its calls with `credential`. The two share their batches.

        `credential` is called for each request, because a grant is renewed.
        `hold` delays the refusal of an early retry.
        `meter` sees the calls about tasks, threads and blobs, and the updates of subscriptions.
        `priority_max` is the credential's limit, so that the refusals of its turns throttle no more urgent ones.
        """
        return self._view(_credential=credential, _hold=hold, meter=meter, _priority_max=priority_max)

    def unthrottled(self) -> Self:
        """Return a view whose turns always reach their owner, because they may be repeats or answers."""
        return self._view(_is_throttled=False)

    def following(self, *, wants_output: bool | None) -> Self:
        """Return a view for one turn, which the caller submits and then passes to `wait` or `stream`.

        `wants_output` is True for `stream`, and None if the caller cannot know.
        """
        early = EarlySubscription(wants_output=wants_output, unread_bytes_max=self._unread_bytes_max)
        return self._view(_early_subscription=early)

    @property
    def _unread_bytes_max(self) -> int:
        return METERED_UNREAD_BYTES_MAX if self.meter else UNREAD_BYTES_MAX

    def _view(self, **changes: object) -> Self:
        view = object.__new__(type(self))  # `copy` is slow, and the gateway needs a view for each request.
        view.__dict__ = self.__dict__ | changes
        return view

    def blobs(self, user: str) -> RemoteBlobs:
        """Return the store for a user's blobs and large values. It uses this router's credential."""
        before_call = partial(self.meter, None) if self.meter else None
        return RemoteBlobs(self.calls, user, self._credential, before_call=before_call)

    # Submitting

    async def submit(self, submission: TaskSubmission) -> SubmitOutcome:
        """Submit one task and wait until it is durable.

        Raises:
            DefiniteError: It was refused, for example with UnknownTask, InvalidArguments or QueueFull.
            IndefiniteError: It may have been accepted. Submitting again is safe with an idempotency key.
        """
        table = await self.calls.map.table(self._timeout_s)
        if submission.is_interactive:
            outcome = await self._submit_turn(submission, table)
        else:
            outcome = await self._enqueue(submission, table, _current_trace_context())
            if isinstance(outcome, SubmitOutcome):
                self._gate.remember_key(submission)
        if isinstance(outcome, CoordinatorError):
            try:
                raise outcome
            finally:
                del outcome  # The traceback has this frame. Under overload, collecting those cycles stalls the loop.
        return outcome

    @asynccontextmanager
    async def permit_turn(self, turn: TaskSubmission) -> AsyncIterator[Self]:
        """Throttle a turn before the work of preparing it, and yield a view that submits it without a second check.

        `turn` needs only its name, user, class, thread and idempotency key. If it has neither a user nor a key, it is
        given its nonce, which selects its owner.

        Raises:
            TooBusy: The turn is refused.
        """
        passage = await self._open_passage(turn, await self.calls.map.table(self._timeout_s))
        try:
            yield self._view(_passage=passage)
        finally:
            self._gate.close(passage)

    async def _open_passage(self, turn: TaskSubmission, table: ShardTable) -> Passage:
        if turn.user:
            check_key(turn.user, "user")
        else:
            model.add_nonce(turn)
        owner = table.locate(model.tenant_of(turn)).address if len(table) else ""
        kind = TurnKind(owner, turn.name, turn.priority, self._priority_max)
        priority = turn.priority or model.declared_priority(self.catalog.current, turn.name)
        is_critical = priority == TASK_PRIORITY_P0 and self._priority_max <= TASK_PRIORITY_P0
        passage = self._gate.open(turn, kind, is_exempt=is_critical or not self._is_throttled)
        if passage.is_open:
            return passage
        refusal = self._gate.refuse(turn, kind, self._credential() if self._credential else None)
        await self._gate.hold_if_early(passage, self._hold, self._timeout_s)
        try:
            raise refusal
        finally:
            del refusal  # As in `submit`.

    async def _submit_turn(self, turn: TaskSubmission, table: ShardTable) -> Submitted:
        loop = asyncio.get_running_loop()
        until_s = loop.time() + self._timeout_s
        passage = self._passage
        if passage is None or not passage.is_open:
            turn = turn if turn.user else copy(turn)  # The caller's submission must not keep the nonce.
            passage = await self._open_passage(turn, table)
        outcome: Submitted = errors.OutcomeUnknown("the caller has left")
        try:
            outcome = await self._enqueue(turn, table, _current_trace_context())
        finally:
            self._gate.close(passage, outcome)
            if self._early_subscription and isinstance(outcome, SubmitOutcome):
                self._early_subscription.keep_for(outcome.id)
            elif self._early_subscription:
                self._early_subscription.close()
        if isinstance(outcome, errors.TooBusy):
            await self._gate.hold_if_early(passage, self._hold, until_s - loop.time())
        return outcome

    async def _report_refusals(self, request: task_pb2.ReportRefusalsRequest) -> None:
        with suppress(CoordinatorError):  # If the overload lasts, the next report says so.
            await self.calls.call_primary(
                request.key_hash,
                lambda link, attempt_s: link.tasks.ReportRefusals(request, timeout=attempt_s),
                REPORT_TIMEOUT_S,
                request=request,
            )

    async def submit_with_retries(self, submission: TaskSubmission) -> SubmitOutcome:
        """Like `submit`, but try again after TooBusy, for as long as the timeout allows."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + self._timeout_s
        while True:
            try:
                return await self.submit(submission)
            except errors.TooBusy as refusal:
                if loop.time() + refusal.retry_after_s > until_s:
                    raise
                await asyncio.sleep(refusal.retry_after_s)

    async def submit_many(self, submissions: Sequence[TaskSubmission]) -> list[Submitted]:
        """Submit tasks in order, and return the outcome or error of each."""
        table, trace_context = await self.calls.map.table(self._timeout_s), _current_trace_context()
        futures = [self._enqueue(submission, table, trace_context) for submission in submissions]
        return [await future for future in futures]

    def _enqueue(
        self, original: TaskSubmission, table: ShardTable, trace_context: dict[str, str]
    ) -> asyncio.Future[Submitted]:
        future = self._new_future()
        submission = TaskSubmission()
        submission.CopyFrom(original)
        model.add_nonce(submission)
        try:
            if original.user:
                check_key(original.user, "user")
            tenant = model.tenant_of(submission)
            # The owner applies the configured limit. This one keeps a huge task from failing its whole batch.
            if (size := original.ByteSize()) > model.BATCH_BYTES:
                raise errors.PayloadTooLarge(f"the task has {size} bytes, too many for one message; send less")
        except CoordinatorError as error:
            future.set_result(error)
            return future
        if self._credential:
            submission.credential.CopyFrom(self._credential())
        if trace_context and not submission.trace_context:
            submission.trace_context.update(trace_context)
        queue_key: QueueKey
        if submission.is_interactive:
            sender = Sender(tenant, submission.thread or submission.nonce or submission.idempotency_key)
            queue_key = sender
        else:
            sender = Sender(tenant)
            queue_key = table.locate(tenant).shard_id if len(table) else 0
        unanswered = self._unanswered.setdefault(sender, _Unanswered(queue_key, count=0))
        unanswered.count += 1
        queue_key = unanswered.queue_key
        item = _Unsent(submission, sender, future, ends_s=future.get_loop().time() + submission.deadline_s)
        if submission.is_interactive:
            item.early_subscription = self._early_subscription
        self._append(queue_key, item)
        if submission.is_interactive:
            future.add_done_callback(partial(self._withdraw_if_cancelled, item))
        return future

    def _withdraw_if_cancelled(self, item: _Unsent, future: asyncio.Future[Submitted]) -> None:
        """Cancel the submission RPC of a turn whose caller has cancelled, so that it stops competing for admission.

        The turn may be stored already.
        """
        if not future.cancelled() or item.is_answered:
            return
        unanswered = self._unanswered[item.sender]
        if unanswered.count == 1:  # Otherwise the thread's other messages may be in the same call.
            del self._unanswered[item.sender]
            self._submissions.pop(unanswered.queue_key, None)
            self._queue_tasks.pop(unanswered.queue_key).cancel()

    def _append(self, queue_key: QueueKey, item: _Unsent) -> None:
        if queue_key in self._submissions:
            self._submissions[queue_key].append(item)
            return
        self._submissions[queue_key] = [item]
        # A turn's queue serves only its thread, so a batch would rarely form.
        start = start_eagerly if item.submission.is_interactive else asyncio.create_task
        sending = start(self._send_submissions(queue_key))
        if not sending.done():
            self._queue_tasks[queue_key] = sending
            self._background.add(sending)

    async def _send_submissions(self, queue_key: QueueKey) -> None:
        while queued := self._submissions[queue_key]:
            self._submissions[queue_key] = []
            failure: CoordinatorError | None = None
            for batch in model.batches(queued, lambda item: item.submission.ByteSize()):
                batch = [item for item in batch if not self._has_left(queue_key, item)]
                outcomes: list[Submitted] = []
                if failure and not failure.DEFINITE:
                    failure = errors.Overloaded(f"not sent, because earlier tasks got no answer: {failure}", 1.0)
                try:
                    if batch and not failure:  # After a failure, do not spend another timeout on each remaining batch.
                        outcomes = await self._send_batch(batch, may_defer=isinstance(queue_key, int))
                except CoordinatorError as error:
                    failure = error
                for index, item in enumerate(batch):
                    outcome = failure or outcomes[index]
                    # After a split, a batch can span two shards.
                    if isinstance(outcome, errors.NotPrimary) and not failure and index:
                        self._move(item)
                    elif isinstance(outcome, SubmitOutcome) and outcome.is_deferred:
                        self._move(item)
                    else:
                        self._answer(item, outcome)
        del self._submissions[queue_key]
        self._queue_tasks.pop(queue_key, None)  # It is not there if this has never waited.

    def _move(self, item: _Unsent) -> None:
        """Requeue a submission in a separate send queue for its sender, which the sender's later ones will also use."""
        self._unanswered[item.sender].queue_key = item.sender
        self._append(item.sender, item)

    def _has_left(self, queue_key: QueueKey, item: _Unsent) -> bool:
        """Move a submission to its sender's separate send queue if there is one by now, and return whether it moved."""
        has_left = self._unanswered[item.sender].queue_key != queue_key
        if has_left:
            self._append(item.sender, item)
        return has_left

    def _answer(self, item: _Unsent, outcome: Submitted) -> None:
        item.is_answered = True
        unanswered = self._unanswered[item.sender]
        unanswered.count -= 1
        if not unanswered.count:
            del self._unanswered[item.sender]
        is_certain = not isinstance(outcome, CoordinatorError) or isinstance(
            outcome, errors.InvalidRequest | errors.QueueFull | errors.TooBusy
        )
        if item.may_be_applied and not is_certain:
            outcome = errors.OutcomeUnknown(f"the task may have been accepted: {outcome}")
        _resolve(item.future, outcome)

    async def _send_batch(self, batch: list[_Unsent], *, may_defer: bool) -> list[Submitted]:
        request = task_pb2.SubmitTasksRequest(
            tasks=[each.submission for each in batch],
            is_routed=True,
            instance_id=self.catalog.instance_id,
            may_defer=may_defer,
        )
        loop = asyncio.get_running_loop()
        until_s = loop.time() + self._timeout_s
        first = batch[0]
        place = key_hash(first.sender.tenant)

        async def attempt(link: WorkerLink, timeout_s: float) -> task_pb2.SubmitTasksResponse:
            if first.submission.is_interactive:  # The usual half of the time is too short to wait for admission.
                timeout_s = max(timeout_s, until_s - loop.time())
            if first.early_subscription:
                stream = None if first.future.done() else self._usable_stream(link.address)
                first.early_subscription.add_to(request, stream, place)
            for submission, item in zip(request.tasks, batch, strict=True):
                if submission.deadline_s > 0 and not submission.delay_s:  # Time spent here, as in a failover, counts.
                    submission.deadline_s = max(0.001, round(item.ends_s - loop.time(), 2))
            try:
                with translate_rpc_errors(link.address):
                    return await link.tasks.SubmitTasks(request, timeout=timeout_s)
            except errors.IndefiniteError, asyncio.CancelledError:
                for item in batch:
                    item.may_be_applied = True
                raise

        large = 0 if may_defer else sum(split_reference(each.submission.arguments) is not None for each in batch)
        timeout_s = self._timeout_s + large * LARGE_TIMEOUT_S
        try:
            response = await self.calls.call_primary(place, attempt, timeout_s, request=request)
        except CoordinatorError:
            if not (request.instance_id and any(each.may_be_applied for each in batch)):
                raise
            response = await self.calls.call_primary(place, attempt, timeout_s + IN_DOUBT_S, request=request)
        self._gate.may_throttle = response.accepts_refusal_reports
        return [error_of_detail(each.error) if each.HasField("error") else each for each in response.outcomes]

    # One task

    async def call(self, task_id: str, method: str, request: Any) -> Any:
        """Make a TaskService call on a task's owner. Raises TaskNotFound for a malformed id."""
        return await self.call_at(model.task_hash(task_id), method, request)

    async def get(self, task_id: str) -> TaskInfo:
        """Return a task's record. Raises TaskNotFound."""
        return await self._task_call("GetTask", task_pb2.GetTaskRequest(id=task_id))

    async def total_tokens(self, task_id: str) -> tuple[float, float]:
        """Return the model tokens of a task and its descendants, as (total, output). Raises TaskNotFound."""
        task = await self._task_call("GetTask", task_pb2.GetTaskRequest(id=task_id, adds_descendants=True))
        return task.tokens, task.output_tokens

    async def stages(self, task_id: str) -> list[TaskInfo]:
        """Return the records of a pipeline item's stages in order, or a plain task's. Raises TaskNotFound."""
        stages = [await self._get_stage(task_id)]
        while stages[-1].next_task_id:
            stages.append(await self._get_stage(stages[-1].next_task_id))
        while stages[0].pipeline.stage:
            stages.insert(0, await self._get_stage(stages[0].parent_id))
        return stages

    async def read_journal(self, task_id: str, log: str, after: int = 0) -> task_pb2.ReadJournalResponse:
        """Return the next page of one stage's "steps" or "lines"; empty at the end. Raises TaskNotFound."""
        request = task_pb2.ReadJournalRequest(id=task_id, log=log, after=after)
        response: task_pb2.ReadJournalResponse = await self.call(task_id, "ReadJournal", request)
        return response

    async def journal(
        self, task_id: str, log: str, after: tuple[int, int] = (0, 0), *, follow: bool = False
    ) -> AsyncGenerator[tuple[int, list[task_pb2.JournalEntry]]]:
        """Yield the "steps" or "lines" of all stages as (stage, page), without internal entries. Raises TaskNotFound.

        Args:
            after: Start after this stage and index.
            follow: Continue until the task has finished, waiting through outages without a time limit.
        """

        async def call[T](fetch: Callable[[], Awaitable[T]]) -> T:
            while True:
                try:
                    return await fetch()
                except CoordinatorError as error:
                    if not follow or not may_retry(error):
                        raise
                await asyncio.sleep(RECONNECT_S)

        await self.calls.map.table(self._timeout_s)  # Fail if the cluster has never been reachable.
        task = (await call(partial(self.stages, task_id)))[0]
        while True:
            stage = task.pipeline.stage
            after = max(after, (stage, 0))
            # The record was read first, so if it is final, these pages are complete.
            while after[0] == stage:
                if not (page := (await call(partial(self.read_journal, task.id, log, after[1]))).entries):
                    break
                after = stage, page[-1].index
                if entries := [entry for entry in page if history.is_shown(entry)]:
                    yield stage, entries
            if not task.next_task_id:
                if not follow or task.state in model.FINAL_STATES:
                    return
                await asyncio.sleep(JOURNAL_POLL_S)
            task = await call(partial(self._get_stage, task.next_task_id or task.id))

    async def overview(self, task_id: str) -> history.Overview:
        """Return a task's first steps and each attempt's last log lines. Raises TaskNotFound."""
        overview = history.Overview()
        async with aclosing(self.journal(task_id, "steps")) as pages:
            async for stage, entries in pages:
                overview.add_steps(stage, entries)
                if overview.has_more_steps:
                    break
        async for stage, entries in self.journal(task_id, "lines"):
            overview.add_lines(stage, entries)
        return overview

    async def cancel(self, task_id: str) -> TaskInfo:
        """Request cancellation and return the task, which may still be running. Raises TaskNotFound."""
        return await self._task_call("CancelTask", task_pb2.CancelTaskRequest(id=task_id))

    async def signal(self, task_id: str, signal: task_pb2.TaskSignal) -> None:
        """Buffer a signal for a task. Raises TaskNotFound, TaskFinished or TooManySignals."""
        await self.call(task_id, "SignalTask", task_pb2.SignalTaskRequest(id=task_id, signal=signal))

    async def answer(self, question_id: str, value: object, signal: str = "") -> None:
        """Answer an open question. Raises Refused if it is no longer open, and the errors of `signal`."""
        task = await self.get(asking_task_id(question_id))
        await self.signal(task.id, answer_to(task, question_id, value, signal))

    async def wait(
        self, task_id: str, on_waiting: Callable[[str], object] = lambda _: None, *, outage_s_max: float | None = None
    ) -> TaskInfo:
        """Return a task's final record, waiting through outages.

        Raises:
            TaskNotFound: There is no such task.
            WorkerUnreachable: Its owner could not be followed for `outage_s_max`, if that is given.
        """
        follow = _Follow(self, model.task_hash(task_id), TaskSubscription(id=task_id), outage_s_max=outage_s_max)
        try:
            while not (update := await follow.next()).HasField("task"):
                on_waiting(waiting_line(task_id, update))
            return update.task
        finally:
            follow.close()

    async def stream(
        self, task_id: str, after: task_pb2.TaskOutput | None = None, *, outage_s_max: float | None = None
    ) -> AsyncGenerator[task_pb2.TaskUpdate]:
        """Yield a task's output after the given position. The last update has the final record. Raises like `wait`."""
        wanted = TaskSubscription(id=task_id, after=after or task_pb2.TaskOutput())
        follow = _Follow(self, model.task_hash(task_id), wanted, outage_s_max=outage_s_max)
        try:
            while not (update := await follow.next()).HasField("task"):
                yield update
            yield update
        finally:
            follow.close()

    async def follow_thread(self, cursor: task_pb2.ThreadCursor) -> AsyncGenerator[task_pb2.TaskUpdate]:
        """Yield a thread's events after a position, and its drafts. Raises Refused once it is deleted."""
        follow = _Follow(self, key_hash(cursor.user), TaskSubscription(thread=cursor))
        try:
            while True:
                yield await follow.next()
        finally:
            follow.close()

    async def subscribe(self, place: int, wanted: TaskSubscription, failure: CoordinatorError | None) -> Subscription:
        """Make one attempt to subscribe at the owner of a key hash. Pass the previous attempt's error to re-route."""
        early = self._early_subscription.take(wanted) if self._early_subscription else None
        if early:
            return early
        table = await self.calls.map.table(self._timeout_s)
        if failure is not None and not isinstance(failure, errors.Overloaded):
            table = await self.calls.refresh_or_keep(self.calls.clock(self._timeout_s), table)
        address = table.locate_hash(place).address
        if not address:
            raise errors.NotPrimary("the task's shard has no primary at the moment")
        stream = self._usable_stream(address) or await self._open_stream(address)
        credential = self._credential() if self._credential else None
        return stream.subscribe(wanted, place, credential=credential, unread_bytes_max=self._unread_bytes_max)

    def _usable_stream(self, address: str) -> FollowStream | None:
        stream = self._streams.get(address)
        if stream and stream.is_open and not stream.link.is_bypassed:
            return stream
        return None

    async def _open_stream(self, address: str) -> FollowStream:
        link = await self.calls.connect(address, self.calls.clock(self._timeout_s))
        stream = self._usable_stream(address)  # Another subscription may have opened one in the meantime.
        if stream is None:
            stream = FollowStream(link, self.calls)
            self._streams[address] = stream
            self._background.spawn(stream.run())
        return stream

    async def _get_stage(self, task_id: str) -> TaskInfo:
        return await self._task_call("GetTask", task_pb2.GetTaskRequest(id=task_id, is_stage=True))

    async def _task_call(self, method: str, request: task_pb2.GetTaskRequest | task_pb2.CancelTaskRequest) -> TaskInfo:
        task: TaskInfo = (await self.call(request.id, method, request)).task
        return task

    # All owners

    async def list_tasks(
        self, request: task_pb2.ListTasksRequest, *, needs_all: bool = False
    ) -> task_pb2.ListTasksResponse:
        """Return the newest matching tasks, and the shards that did not answer. See `_list` for `needs_all`."""
        await self._pools(request.pool)
        pages, silent = await self._list("ListTasks", request, needs_all=needs_all)
        tasks = sorted(
            {task.id: task for page in pages for task in page.tasks}.values(), key=lambda task: -task.sequence
        )
        limit = request.limit or model.LIST_TASKS_DEFAULT
        is_truncated = len(tasks) > limit or any(page.is_truncated for page in pages)
        return task_pb2.ListTasksResponse(tasks=tasks[:limit], is_truncated=is_truncated, silent_shards=silent)

    async def list_questions(
        self, request: task_pb2.ListQuestionsRequest, *, needs_all: bool = False
    ) -> task_pb2.ListQuestionsResponse:
        """Return the newest questions that the caller may answer, and the shards that did not answer."""
        pages, silent = await self._list("ListQuestions", request, needs_all=needs_all)
        by_id = {each.id: each for page in pages for each in page.questions}
        found = sorted(by_id.values(), key=lambda each: -each.asked_unix_ms)
        limit = request.limit or model.LIST_TASKS_DEFAULT
        is_truncated = len(found) > limit or any(page.is_truncated for page in pages)
        return task_pb2.ListQuestionsResponse(questions=found[:limit], is_truncated=is_truncated, silent_shards=silent)

    async def list_residents(
        self, request: task_pb2.ListResidentsRequest, *, needs_all: bool = False
    ) -> task_pb2.ListResidentsResponse:
        """Return a page of the matching residents, and the shards that did not answer."""
        pages, silent = await self._list("ListResidents", request, needs_all=needs_all)
        found = {(each.user, each.name): each for page in pages for each in page.residents}
        keys = sorted(found)[: request.limit or model.LIST_TASKS_DEFAULT]
        after = model.RESIDENT_CURSOR_SEPARATOR.join(keys[-1]) if len(found) > len(keys) else ""
        return task_pb2.ListResidentsResponse(residents=[found[key] for key in keys], next=after, silent_shards=silent)

    async def resolve_dead_letters(self, request: task_pb2.ResolveDeadLettersRequest) -> int:
        """Redrive or drop dead letters, and return how many.

        Raises:
            TaskNotFound: An id is unknown.
            OutcomeUnknown: With `all`, some shards did not answer. The others' have been resolved.
        """
        if bool(request.ids) == request.all:
            raise errors.InvalidRequest("select dead letters either by id or with `all`")
        if request.paused and (request.expired or request.drop):
            raise errors.InvalidRequest("`paused` does not go with `expired` or `drop`; select one kind of task")
        if request.all:
            await self._pools(request.pool)
            responses, silent = await self._gather("ResolveDeadLetters", request, self._timeout_s, is_cumulative=True)
            if silent:
                count = sum(each.count for each in responses)
                raise errors.OutcomeUnknown(f"{describe_silent(silent)}; {count} tasks of the others were handled")
        else:
            by_hash: dict[int, task_pb2.ResolveDeadLettersRequest] = {}
            for task_id in dict.fromkeys(request.ids):
                await self._get_stage(task_id)  # Change nothing if one is unknown.
                part = type(request)(drop=request.drop, paused=request.paused, keep_replies=request.keep_replies)
                by_hash.setdefault(model.task_hash(task_id), part).ids.append(task_id)
            responses = await asyncio.gather(
                *(self.call_at(place, "ResolveDeadLetters", each) for place, each in by_hash.items())
            )
        return sum(each.count for each in responses)

    async def stats(self, pool: str = "") -> task_pb2.GetPoolStatsResponse:
        """Return the statistics of each pool in each dispatcher, and the shards that did not answer."""
        if not (names := await self._pools(pool)):
            return task_pb2.GetPoolStatsResponse()
        responses, silent = await self._gather(
            "GetPoolStats", task_pb2.GetPoolStatsRequest(pool=pool), GATHER_TIMEOUT_S
        )
        found = [each for response in responses for each in response.pools]
        found += [task_pb2.PoolStats(pool=name) for name in {*names} - {each.pool for each in found}]
        found.sort(key=lambda each: (each.pool, each.dispatcher_id))
        return task_pb2.GetPoolStatsResponse(pools=found, silent_shards=silent)

    async def sync_loop(self, task: str, timeout_s: float) -> int:
        """Update the per-user schedules of the cron job that fans out `task` to match that job.

        Returns the number of users for which the job runs. Raises Unreachable.
        """
        responses, silent = await self._gather("SyncLoop", task_pb2.SyncLoopRequest(task=task), timeout_s)
        if silent:
            raise errors.Unreachable(describe_silent(silent))
        # Two workers may have answered for a shard that was moving.
        counts = {at.first: users for each in responses for at, users in zip(each.ranges, each.users, strict=True)}
        return sum(counts.values())

    async def reencrypt_secrets(self, key_number: int, timeout_s: float) -> list[task_pb2.ReencryptSecretsResponse]:
        """Have every shard's secrets encrypted with this key, or a newer one. Raises OutcomeUnknown."""
        request = task_pb2.ReencryptSecretsRequest(key_number=key_number)
        responses, silent = await self._gather("ReencryptSecrets", request, timeout_s, is_cumulative=True)
        if silent:
            raise errors.OutcomeUnknown(
                f"some secrets may still have the old key, so rotate it again: {describe_silent(silent)}"
            )
        return responses

    async def _pools(self, pool: str) -> list[str]:
        """Return `[pool]`, or the names of all pools if `pool` is empty. Raises Refused if it is unknown."""
        names = (await self.catalog.get(lambda catalog: pool in catalog.pools)).pools
        if pool and pool not in names:
            raise errors.Refused(errors.RefusalReason.NOT_FOUND, f"unknown pool {pool!r}; see `clusterctl pools list`")
        return [pool] if pool else list(names)

    async def _list(self, method: str, request: Any, *, needs_all: bool) -> tuple[list[Any], list[int]]:
        """Call a list method on all primaries, or only on the request's user's. Return responses and missing shard ids.

        A caller that `needs_all` shards has no use for an early answer, so it waits out a failover like any other call.
        """
        if not request.user:
            rows = min(request.limit, model.LIST_TASKS_MAX)
            timeout_s = max(self._timeout_s, GATHER_TIMEOUT_S) if needs_all else GATHER_TIMEOUT_S
            return await self._gather(method, request, timeout_s, work_s=rows * LIST_S_PER_ROW)
        check_key(request.user, "user")
        return [await self.call_at(key_hash(request.user), method, copy(request))], []

    async def _gather(
        self, method: str, request: Any, timeout_s: float, *, is_cumulative: bool = False, work_s: float = 0
    ) -> tuple[list[Any], list[int]]:
        """Call the primaries until every shard is covered or time runs out. Return the responses and missing shard ids.

        A worker's later response replaces its earlier one, unless the call `is_cumulative`. A worker that is
        reached gets `work_s` longer to answer, but one that is down is not tried for longer.
        """
        deadline, responses = self.calls.clock(timeout_s + work_s), dict[object, Any]()
        request = self._address(copy(request))
        outcome = CallOutcome(request)

        async def ask(address: str) -> None:
            try:
                link = await self.calls.connect(address, deadline)
                with translate_rpc_errors(address):
                    call = getattr(link.tasks, method)(request, timeout=deadline.left_s(), **attribution.call_options())
                    responses[object() if is_cumulative else address] = await call
            except CoordinatorError as error:
                outcome.record(error)
                if not may_retry(error):
                    raise outcome.final(error) from None
                if isinstance(error, errors.TimedOut):
                    self.calls.on_silent(address)

        table = await self.calls.map.table(self._timeout_s)
        missing = [target for _, _, target in table.targets()]
        while True:
            await asyncio.gather(*map(ask, {each.address for each in missing} - {""}))
            missing = _uncovered(table, [each for response in responses.values() for each in response.ranges])
            if not missing or deadline.left_s() < work_s + 2 * RECONNECT_S:
                return list(responses.values()), [each.shard_id for each in missing]
            await asyncio.sleep(RECONNECT_S)
            table = await self.calls.refresh_or_keep(deadline, table)

    # For owners

    async def deliver(
        self, place: int, messages: Sequence[dispatch_pb2.OutboxMessage]
    ) -> Sequence[dispatch_pb2.AttemptReply]:
        """Deliver outbox messages, which one task sends to another, to the owner of the key hash `place`."""
        request = dispatch_pb2.DeliverRequest(key_hash=place, messages=messages)
        response: dispatch_pb2.DeliverResponse = await self.calls.call_primary(
            place,
            lambda link, attempt_s: link.dispatch.Deliver(request, timeout=attempt_s),
            self._timeout_s,
            request=request,
        )
        return response.replies

    async def statuses(self, task_ids: Iterable[str]) -> dict[str, dispatch_pb2.TaskStatus]:
        """Return the statuses of tasks by id. Those whose owners do not answer are left out, and hold up no others."""
        found: dict[str, dispatch_pb2.TaskStatus] = {}
        by_shard: dict[int, list[str]] = {}

        async def fetch(ids: list[str]) -> None:
            request = dispatch_pb2.GetTaskStatusesRequest(ids=ids)
            with suppress(CoordinatorError):
                response = await self.calls.call_primary(
                    model.task_hash(ids[0]),
                    lambda link, attempt_s: link.dispatch.GetTaskStatuses(request, timeout=attempt_s),
                    GATHER_TIMEOUT_S,
                    request=request,
                )
                found.update({each.id: each for each in response.tasks})

        for task_id in set(task_ids):
            try:
                place = model.task_hash(task_id)
                table = self.calls.map.cached or await self.calls.map.table(GATHER_TIMEOUT_S)
                by_shard.setdefault(table.locate_hash(place).shard_id, []).append(task_id)
            except errors.TaskNotFound:
                found[task_id] = dispatch_pb2.TaskStatus(id=task_id)
            except CoordinatorError:
                break
        await asyncio.gather(*(fetch(batch) for ids in by_shard.values() for batch in model.batches(ids, len)))
        if any(each not in found for ids in by_shard.values() for each in ids):
            self.calls.map.start_fetch()
        return found

    # Transport

    def _address(self, request: Any) -> Any:
        request.is_routed = True
        if self._credential:
            request.credential.CopyFrom(self._credential())
        return request

    async def call_at(self, place: int, method: str, request: Any) -> Any:
        """Make a TaskService call on the owner of a key hash."""
        self._address(request)
        response = await self.calls.call_primary(
            place,
            lambda link, attempt_s: getattr(link.tasks, method)(
                request, timeout=attempt_s, **attribution.call_options()
            ),
            self._timeout_s,
            request=request,
        )
        if self.meter:
            await self.meter(response)
        return response

    def _new_future(self) -> asyncio.Future[Any]:
        future = asyncio.get_running_loop().create_future()
        self._pending.add(future)
        future.add_done_callback(self._pending.discard)
        return future


class _Follow:
    """A subscription to a task or thread that reconnects to the current owner and resumes after an outage."""

    def __init__(
        self, router: TaskRouter, place: int, wanted: TaskSubscription, *, outage_s_max: float | None = None
    ) -> None:
        self._router = router
        self._outage_s_max = outage_s_max
        self._outage_began_s: float | None = None
        self._subscribed_at_s = 0.0
        self._place = place
        self._wanted = wanted
        self._subscription: Subscription | None = None

    async def next(self) -> task_pb2.TaskUpdate:
        """Return the next update, waiting through outages unless the cluster has never been reachable."""
        failure = None
        while True:
            try:
                if self._subscription is None:
                    self._subscription = await self._router.subscribe(self._place, self._wanted, failure)
                    self._subscribed_at_s = asyncio.get_running_loop().time()
                if (update := await self._subscription.next()).output:
                    last, after = update.output[-1], self._wanted.after
                    after.stage, after.index, after.attempt = last.stage, last.index, last.attempt
                for event in update.events:
                    self._wanted.thread.after = event.position or self._wanted.thread.after
                if self._router.meter and update.ByteSize() >= METERED_UPDATE_BYTES_MIN:
                    await self._router.meter(update)
                return update
            except CoordinatorError as error:
                if not may_retry(error) or self._router.calls.map.cached is None:
                    raise
                self._check_outage(error)
                self.close()
                await asyncio.sleep(RECONNECT_S if failure else 0)
                failure = error.with_traceback(None)

    def _check_outage(self, error: CoordinatorError) -> None:
        """Record a failure. Raise WorkerUnreachable if the outage has reached its limit."""
        if self._outage_s_max is None:
            return
        now_s = asyncio.get_running_loop().time()
        # An owner does not acknowledge a subscription, so only one that has lasted shows that an outage was over.
        has_lasted = self._subscription is not None and now_s - self._subscribed_at_s >= self._outage_s_max
        if self._outage_began_s is None or has_lasted:
            self._outage_began_s = now_s
        if now_s - self._outage_began_s >= self._outage_s_max:
            raise errors.WorkerUnreachable(
                f"could not follow task {self._wanted.id} for {self._outage_s_max:g} s: {error}; call its primary again"
            )

    def close(self) -> None:
        """Unsubscribe."""
        if self._subscription:
            self._subscription.close()
            self._subscription = None


def check_complete(silent_shards: Sequence[int], what: str) -> None:
    """Raise WorkerUnreachable if a list of `what`, such as "tasks", lacks some shards."""
    if silent_shards:
        raise errors.WorkerUnreachable(
            f"cannot list all {what}: {describe_silent(silent_shards)}; try again, or see `clusterctl status`"
        )


def _uncovered(table: ShardTable, ranges: Iterable[task_pb2.HashRange]) -> list[Target]:
    """Return the shards that `ranges` do not cover completely."""
    merged: list[list[int]] = []
    for first, last in sorted((each.first, each.last) for each in ranges):
        if merged and first <= merged[-1][1] + 1:
            merged[-1][1] = max(merged[-1][1], last)
        else:
            merged.append([first, last])
    return [
        target for first, last, target in table.targets() if not any(lo <= first and last <= hi for lo, hi in merged)
    ]


def _resolve[T](future: asyncio.Future[T], value: T) -> None:
    if not future.done():
        future.set_result(value)


def _current_trace_context() -> dict[str, str]:
    """Return the caller's W3C trace context. A process that has not imported OpenTelemetry has none."""
    carrier: dict[str, str] = {}
    if "opentelemetry.trace" in sys.modules:
        import_module("opentelemetry.propagate").inject(carrier)
    return carrier
