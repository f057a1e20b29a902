"""Route task calls to dispatchers. Used by the client, executors, the gateway and workers that forward calls.

A task's id derives from its idempotency key or from a nonce that the router adds, so retries apply once. Each partition
has one batch of submissions in flight, which keeps them in order; whatever arrives meanwhile forms the next batch. The
dispatcher defers arguments that take long to validate. They continue in a lane of their user's own, with that user's
later submissions, so that nobody else waits. Calls that name a pipeline item follow it from stage to stage and report
it under the caller's id.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from copy import copy
from functools import partial
from importlib import import_module
from itertools import count
from typing import Any, NamedTuple, TypeVar

from coordinator.api.v1 import catalog_pb2, dispatch_pb2, task_pb2
from coordinator.api.v1.task_pb2 import SubmitOutcome, Task, TaskCredential, TaskSubmission
from coordinator.common.model import check_key, errors, key_hash
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.errors import CLOSED, error_of_detail, translate_rpc_errors
from coordinator.common.rpc.masters import Masters
from coordinator.common.rpc.retry import may_retry
from coordinator.common.rpc.state.calls import StateCalls
from coordinator.common.rpc.workers import WorkerLink
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.ticks import next_tick
from coordinator.common.tls import attribution
from coordinator.features.blobs.reference import split_reference
from coordinator.features.blobs.remote import RemoteBlobs
from coordinator.features.tasks import catalog_cache, history, model

T = TypeVar("T")
Submitted = SubmitOutcome | CoordinatorError
Unsent = tuple[TaskSubmission, asyncio.Future[Submitted], float]
"""A submission, its outcome, and when its deadline passes on the event loop's clock."""
Lane = tuple[str, str | None]
"""A partition, and a user or None for the lane that all users share."""
Waiter = asyncio.Future[Task | CoordinatorError]
CredentialSource = Callable[[], TaskCredential]

RECONNECT_S = 0.2
STREAM_CHECK_S = 1.0
MAP_TIMEOUT_S = 2.0
JOURNAL_POLL_S = 0.5
STATS_TIMEOUT_S = 3.0
WAITS_TIMEOUT_S = 2.0
LARGE_TIMEOUT_S = 120.0
"""Added for each submission with large arguments, which the dispatcher downloads and validates in turn."""


def task_result(task: Task) -> str:
    """Return a finished task's result as it is stored. Raises TaskFailed, TaskCancelled or TaskExpired."""
    if task.state == task_pb2.TASK_STATE_SUCCEEDED:
        return task.result or "null"
    kinds = {task_pb2.TASK_STATE_CANCELLED: errors.TaskCancelled, task_pb2.TASK_STATE_EXPIRED: errors.TaskExpired}
    message = f"task {task.id} ({task.name}) {model.state_name(task.state)}: {task.error}"
    raise kinds.get(task.state, errors.TaskFailed)(message)


class _Waiters(NamedTuple):
    """Those who wait for one task with one credential."""

    credential: CredentialSource | None
    futures: list[Waiter]


class TaskRouter:
    """Sends task calls to the right dispatchers, with batching and retries. Bound to one event loop."""

    def __init__(self, masters: Masters, calls: StateCalls) -> None:
        self.catalog = catalog_cache.CatalogCache(masters)
        self._calls = calls
        self._timeout_s = masters.timeout_s
        self._submissions: dict[Lane, list[Unsent]] = {}
        """Unsent submissions by lane. A lane has an entry while its sender runs."""
        self._new_waiters: dict[tuple[str, int], dict[str, _Waiters]] = {}
        """Waiters that have no stream yet, by partition, stream number and task id."""
        self._credential: CredentialSource | None = None
        self._pending: set[asyncio.Future[Any]] = set()
        self._background = BackgroundTasks()

    async def close(self) -> None:
        """Fail the calls in progress."""
        for future in self._pending:
            _resolve(future, errors.IndefiniteError(CLOSED))
        self._background.cancel()
        await asyncio.gather(self.catalog.close(), *self._background, return_exceptions=True)
        self._submissions.clear()
        self._new_waiters.clear()

    def on_behalf_of(self, credential: CredentialSource) -> TaskRouter:
        """Return a view whose calls have only a credential's authority. It shares this router's batches.

        `credential` is called again when a wait reconnects, because a grant is renewed meanwhile.
        """
        view = copy(self)
        view._credential = credential
        return view

    def blobs(self, user: str) -> RemoteBlobs:
        """Return a user's blobs, which hold the large values of the user's tasks, with this router's authority."""
        return RemoteBlobs(self._calls, user, self._credential)

    def primary_of(self, user: str) -> str:
        """Return the id of a user's primary in the cached shard map, or "" if that has none."""
        return table.locate(user).primary if (table := self._calls.map.cached) else ""

    # Submitting

    async def submit(self, submission: TaskSubmission) -> SubmitOutcome:
        """Submit one task and wait until it is durable.

        Raises:
            DefiniteError: It was refused, for example with UnknownTask, InvalidArguments or QueueFull.
            IndefiniteError: It may have been accepted. Submitting again is safe with an idempotency key.
        """
        (outcome,) = await self.submit_many([submission])
        if isinstance(outcome, CoordinatorError):
            raise outcome
        return outcome

    async def submit_many(self, submissions: Sequence[TaskSubmission]) -> list[Submitted]:
        """Submit tasks in order, and return the outcome or error of each."""
        catalog = await self.catalog.get(lambda catalog: model.defines_all(catalog, submissions))
        trace_context = _current_trace_context()
        futures = [self._enqueue(submission, catalog, trace_context) for submission in submissions]
        return [await future for future in futures]

    async def requeue(self, submission: TaskSubmission, partition: str = "") -> SubmitOutcome:
        """Submit a task under the id that it already has, or else to the given partition. Raises like `submit`."""
        (outcome,) = await self._send_batch(partition or model.task_partition(submission.id), [submission])
        if isinstance(outcome, CoordinatorError):
            raise outcome
        return outcome

    def _enqueue(
        self, original: TaskSubmission, catalog: catalog_pb2.Catalog, trace_context: dict[str, str]
    ) -> asyncio.Future[Submitted]:
        future = self._new_future()
        submission = TaskSubmission()
        submission.CopyFrom(original)
        model.add_nonce(submission)
        try:
            if original.user:
                check_key(original.user, "user")
            partition = (
                model.task_partition(original.id) if original.id else model.choose_partition(submission, catalog)
            )
            # The dispatcher applies the configured limit. This one keeps a huge task from failing its whole batch.
            if (size := original.ByteSize()) > model.BATCH_BYTES:
                raise errors.PayloadTooLarge(f"the task has {size} bytes, too many for one message; send less")
        except CoordinatorError as error:
            future.set_result(error)
            return future
        if self._credential:
            submission.credential.CopyFrom(self._credential())
        if trace_context and not submission.trace_context:
            submission.trace_context.update(trace_context)
        self._append((partition, None), (submission, future, future.get_loop().time() + submission.deadline_s))
        return future

    def _append(self, lane: Lane, item: Unsent) -> None:
        if lane not in self._submissions:
            self._submissions[lane] = []
            self._background.spawn(self._send_submissions(lane))
        self._submissions[lane].append(item)

    async def _send_submissions(self, lane: Lane) -> None:
        partition, is_shared = lane[0], lane[1] is None
        while queued := self._submissions[lane]:
            self._submissions[lane] = []
            failure: CoordinatorError | None = None
            for batch in model.batches(queued, lambda item: item[0].ByteSize()):
                if is_shared:
                    batch = [item for item in batch if not self._follows_deferred(partition, item)]
                outcomes: list[Submitted] = []
                try:
                    # After a failure, do not spend another timeout on each remaining batch.
                    if batch and not failure:
                        submissions, ends_s = [item[0] for item in batch], [item[2] for item in batch]
                        outcomes = await self._send_batch(partition, submissions, ends_s, may_defer=is_shared)
                except CoordinatorError as error:
                    failure = error
                for index, (submission, future, _) in enumerate(batch):
                    outcome = failure or outcomes[index]
                    if isinstance(outcome, SubmitOutcome) and outcome.is_deferred:
                        self._append((partition, submission.user), batch[index])
                    else:
                        _resolve(future, outcome)
        del self._submissions[lane]

    def _follows_deferred(self, partition: str, item: Unsent) -> bool:
        """Move a submission to its user's own lane if that is in use. Tasks without a user have no order to keep."""
        if is_moved := bool(user := item[0].user) and (partition, user) in self._submissions:
            self._append((partition, user), item)
        return is_moved

    async def _send_batch(
        self,
        partition: str,
        submissions: list[TaskSubmission],
        ends_s: Sequence[float] = (),
        *,
        may_defer: bool = False,
    ) -> list[Submitted]:
        request = task_pb2.SubmitTasksRequest(
            tasks=submissions, partition=partition, instance_id=self.catalog.instance_id, may_defer=may_defer
        )
        may_be_applied = False

        async def attempt(link: WorkerLink, timeout_s: float) -> task_pb2.SubmitTasksResponse:
            nonlocal may_be_applied
            for submission, end_s in zip(request.tasks, ends_s, strict=False):
                if submission.deadline_s > 0 and not submission.delay_s:  # Time spent here, as in a failover, counts.
                    submission.deadline_s = max(0.001, round(end_s - asyncio.get_running_loop().time(), 2))
            try:
                with translate_rpc_errors(link.address):
                    return await link.tasks.SubmitTasks(request, timeout=timeout_s)
            except (errors.IndefiniteError, asyncio.CancelledError):
                # Another lane would not know this, and might report a definite failure.
                may_be_applied, request.may_defer = True, False
                raise

        def qualify(error: CoordinatorError) -> CoordinatorError:
            if may_be_applied and not isinstance(error, errors.InvalidRequest | errors.QueueFull):
                return errors.OutcomeUnknown(f"the task may have been accepted: {error}")
            return error

        large = 0 if may_defer else sum(split_reference(each.arguments) is not None for each in submissions)
        timeout_s = self._timeout_s + large * LARGE_TIMEOUT_S
        try:
            response = await self._calls.call_primary(_partition_hash(partition), attempt, timeout_s)
        except CoordinatorError as error:
            raise qualify(error) from None
        return [qualify(error_of_detail(each.error)) if each.HasField("error") else each for each in response.outcomes]

    # One task

    async def get(self, task_id: str) -> Task:
        """Return a task's record. Raises TaskNotFound."""
        return await self._follow(task_id, self._get_stage)

    async def total_tokens(self, task_id: str) -> tuple[float, float]:
        """Return the model tokens of a task and its descendants, and the generated part. Raises TaskNotFound."""
        task = await self._task_call("GetTask", task_pb2.GetTaskRequest(id=task_id, adds_descendants=True))
        return task.tokens, task.output_tokens

    async def stages(self, task_id: str) -> list[Task]:
        """Return the retained records of a pipeline item's stages in order, or a plain task's. Raises TaskNotFound."""
        stages = [await self._get_stage(task_id)]
        while stages[-1].next_task_id:
            stages.append(await self._get_stage(stages[-1].next_task_id))
        with suppress(errors.TaskNotFound):  # Earlier stages can expire first.
            while stages[0].pipeline.stage:
                stages.insert(0, await self._get_stage(stages[0].parent_id))
        return stages

    async def read_journal(self, task_id: str, log: str, after: int = 0) -> task_pb2.ReadJournalResponse:
        """Return the next page of one stage's "steps" or "lines"; empty at the end. Raises TaskNotFound."""
        request = task_pb2.ReadJournalRequest(id=task_id, log=log, after=after)
        response: task_pb2.ReadJournalResponse = await self._call(model.task_partition(task_id), "ReadJournal", request)
        return response

    async def journal(
        self, task_id: str, log: str, after: tuple[int, int] = (0, 0), *, follow: bool = False
    ) -> AsyncGenerator[tuple[int, list[task_pb2.JournalEntry]], None]:
        """Yield the "steps" or "lines" of all stages as (stage, page), without internal entries. Raises TaskNotFound.

        Args:
            after: Start after this stage and index.
            follow: Continue until the task has finished, waiting through outages without a time limit.
        """

        async def call(fetch: Callable[[], Awaitable[T]]) -> T:
            while True:
                try:
                    return await fetch()
                except CoordinatorError as error:
                    if not follow or not may_retry(error):
                        raise
                await asyncio.sleep(RECONNECT_S)

        await self._calls.map.table(self._timeout_s)  # Fail if the cluster has never been reachable.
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

    async def cancel(self, task_id: str) -> Task:
        """Request cancellation and return the task, which may still be running. Raises TaskNotFound."""
        return await self._follow(
            task_id, lambda id_: self._task_call("CancelTask", task_pb2.CancelTaskRequest(id=id_))
        )

    async def signal(self, task_id: str, signal: task_pb2.TaskSignal) -> None:
        """Buffer a signal for a task. Raises TaskNotFound, TaskFinished or TooManySignals."""
        while task_id:
            request = task_pb2.SignalTaskRequest(id=task_id, signal=signal)
            task_id = (await self._call(model.task_partition(task_id), "SignalTask", request)).next_task_id

    async def take_pending(self, task_id: str, request: task_pb2.TakePendingRequest) -> Sequence[task_pb2.PendingTask]:
        """Reserve messages for the running task whose grant this router has, waiting through outages."""
        while True:
            try:
                return list((await self._call(model.task_partition(task_id), "TakePending", request)).tasks)
            except CoordinatorError as error:
                if not may_retry(error):
                    raise
            await asyncio.sleep(RECONNECT_S)

    async def wait(self, task_id: str) -> Task:
        """Return a task's final record, waiting through outages without a time limit. Raises TaskNotFound."""
        return await self._follow(task_id, self._wait_for_stage)

    async def stream(
        self, task_id: str, after: task_pb2.TaskOutput | None = None
    ) -> AsyncGenerator[task_pb2.StreamTaskResponse, None]:
        """Yield a task's output after the given position. The last response has the final record."""
        stage_id = task_id

        def open_call(link: WorkerLink) -> Any:
            return link.tasks.StreamTask(self._address(task_pb2.StreamTaskRequest(id=stage_id, after=after), partition))

        while stage_id:
            partition = model.task_partition(stage_id)
            async with aclosing(self._read_stream(partition, open_call)) as responses:
                async for response in responses:
                    after = response.output[-1] if response.output else after
                    if is_last := response.HasField("task"):
                        stage_id, response.task.id = response.task.next_task_id, task_id
                        if stage_id:
                            response.ClearField("task")
                    yield response
                    if is_last:
                        break

    @staticmethod
    async def _follow(task_id: str, fetch: Callable[[str], Awaitable[Task]]) -> Task:
        task = await fetch(task_id)
        while task.next_task_id:
            task = copy(await fetch(task.next_task_id))  # Waiters share the record.
            task.id = task_id
        return task

    async def _get_stage(self, task_id: str) -> Task:
        return await self._task_call("GetTask", task_pb2.GetTaskRequest(id=task_id))

    async def _task_call(self, method: str, request: task_pb2.GetTaskRequest | task_pb2.CancelTaskRequest) -> Task:
        task: Task = (await self._call(model.task_partition(request.id), method, request)).task
        return task

    async def _wait_for_stage(self, task_id: str) -> Task:
        partition = model.task_partition(task_id)
        if not self._new_waiters:
            asyncio.get_running_loop().call_soon(self._open_wait_streams)
        waiter: Waiter = self._new_future()
        for number in count():  # A stream answers once per task, so another credential needs another stream.
            by_task = self._new_waiters.setdefault((partition, number), {})
            if by_task.setdefault(task_id, _Waiters(self._credential, [])).credential is self._credential:
                by_task[task_id].futures.append(waiter)
                break
        if isinstance(outcome := await waiter, CoordinatorError):
            raise outcome
        return outcome

    def _open_wait_streams(self) -> None:
        for (partition, _), waiters in self._new_waiters.items():
            for batch in model.batches(waiters.items(), len):
                reader = self._background.spawn(self._read_results(partition, dict(batch)))
                _cancel_when_abandoned(reader, (waiter for _, group in batch for waiter in group.futures))
        self._new_waiters.clear()

    async def _read_results(self, partition: str, waiters: dict[str, _Waiters]) -> None:
        def open_call(link: WorkerLink) -> Any:
            request = task_pb2.WaitTasksRequest(ids=list(waiters), partition=partition)
            if any(each.credential for each in waiters.values()):
                request.credentials.extend((each.credential or TaskCredential)() for each in waiters.values())
            return link.tasks.WaitTasks(request)

        def finish(task_id: str, outcome: Task | CoordinatorError) -> None:
            for waiter in waiters.pop(task_id).futures if task_id in waiters else ():
                _resolve(waiter, outcome)

        try:
            async for response in self._read_stream(partition, open_call):
                for task in response.tasks:
                    finish(task.id, task)
                for task_id, detail in response.errors.items():
                    finish(task_id, error_of_detail(detail))
        except CoordinatorError as error:
            for task_id in list(waiters):
                finish(task_id, error)

    # Many partitions

    async def list_tasks(self, request: task_pb2.ListTasksRequest) -> task_pb2.ListTasksResponse:
        """Return the newest matching tasks of all partitions."""
        pages = await self._call_all(await self._partitions(request.pool), "ListTasks", request)
        tasks = sorted((task for page in pages for task in page.tasks), key=lambda task: -task.submitted_unix_ms)
        limit = request.limit or model.LIST_TASKS_DEFAULT
        is_truncated = len(tasks) > limit or any(page.is_truncated for page in pages)
        return task_pb2.ListTasksResponse(tasks=tasks[:limit], is_truncated=is_truncated)

    async def resolve_dead_letters(self, request: task_pb2.ResolveDeadLettersRequest) -> int:
        """Replay or drop dead letters, and return how many. Raises TaskNotFound for an unknown id."""
        if bool(request.ids) == request.all:
            raise errors.InvalidRequest("select dead letters either by id or with `all`")
        request = copy(request)
        for index in range(len(request.ids)):
            while next_id := (await self._get_stage(request.ids[index])).next_task_id:
                request.ids[index] = next_id
        partitions = set(map(model.task_partition, request.ids)) or await self._partitions(request.pool)
        return sum(response.count for response in await self._call_all(partitions, "ResolveDeadLetters", request))

    async def find_moved(self, partition: str, tasks: Iterable[TaskSubmission]) -> Sequence[dispatch_pb2.MovedTask]:
        """Ask a former partition of some submissions what it has of each. For workers only."""
        request = dispatch_pb2.FindMovedTasksRequest(partition=partition)
        for task in tasks:
            request.tasks.add(
                name=task.name,
                user=task.user,
                parent_id=task.parent_id,
                idempotency_key=task.idempotency_key,
                nonce=task.nonce,
            )
        response: dispatch_pb2.FindMovedTasksResponse = await self._calls.call_primary(
            _partition_hash(partition),
            lambda link, attempt_s: link.dispatch.FindMovedTasks(request, timeout=attempt_s),
            STATS_TIMEOUT_S,
        )
        return response.tasks

    async def get_line(self, request: dispatch_pb2.GetLineRequest) -> dispatch_pb2.GetLineResponse:
        """Ask a partition about a user's serial tasks. For workers only."""
        return await self._calls.call_primary(
            _partition_hash(request.partition),
            lambda link, attempt_s: link.dispatch.GetLine(request, timeout=attempt_s),
            STATS_TIMEOUT_S,
        )

    async def ask_for_turn(self, task_id: str) -> str:
        """Return why the attempt whose grant this router has must wait for another pool, or "" if it may run."""
        return str((await self._call(model.task_partition(task_id), "AskForTurn", task_pb2.AskForTurnRequest())).reason)

    async def states(self, task_ids: Iterable[str]) -> dict[str, task_pb2.TaskState.ValueType]:
        """Return each task's own state, which is unspecified if it has no record. For workers only.

        Tasks whose dispatcher cannot tell are left out, so that one unavailable pool does not hold up the others.
        """
        by_partition: dict[str, list[str]] = {}
        states = {}
        for task_id in set(task_ids):
            try:
                by_partition.setdefault(model.task_partition(task_id), []).append(task_id)
            except errors.TaskNotFound:
                states[task_id] = task_pb2.TASK_STATE_UNSPECIFIED

        async def fetch(request: dispatch_pb2.GetTaskStatesRequest) -> None:
            with suppress(CoordinatorError):
                response = await self._calls.call_primary(
                    _partition_hash(request.partition),
                    lambda link, attempt_s: link.dispatch.GetTaskStates(request, timeout=attempt_s),
                    STATS_TIMEOUT_S,
                )
                states.update(
                    {each: response.states.get(each, task_pb2.TASK_STATE_UNSPECIFIED) for each in request.ids}
                )

        for partition, ids in by_partition.items():
            for batch in model.batches(ids, len):
                await fetch(dispatch_pb2.GetTaskStatesRequest(ids=batch, partition=partition))
        return states

    async def stats(self, pool: str = "") -> list[task_pb2.PartitionStats]:
        """Return the statistics of each partition. One whose dispatcher does not answer has `problem` set."""

        async def fetch(partition: str) -> task_pb2.PartitionStats:
            try:
                response: task_pb2.GetPoolStatsResponse = await self._call(
                    partition, "GetPoolStats", task_pb2.GetPoolStatsRequest(), STATS_TIMEOUT_S
                )
            except CoordinatorError as error:
                name, index = model.split_partition(partition)
                return task_pb2.PartitionStats(pool=name, index=index, problem=str(error))
            return response.partitions[0]

        return await asyncio.gather(*map(fetch, await self._partitions(pool)))

    async def waits(self, task_ids: Iterable[str]) -> dict[str, task_pb2.TaskWaits]:
        """Return, by id, the tasks that wait for other tasks. Those whose dispatcher does not answer are left out."""

        async def fetch(partition: str, ids: list[str]) -> Iterable[task_pb2.TaskWaits]:
            with suppress(CoordinatorError):
                request = task_pb2.GetTaskWaitsRequest(ids=ids)
                return list((await self._call(partition, "GetTaskWaits", request, WAITS_TIMEOUT_S)).tasks)
            return []

        by_partition: dict[str, list[str]] = {}
        for task_id in task_ids:
            with suppress(errors.TaskNotFound):
                by_partition.setdefault(model.task_partition(task_id), []).append(task_id)
        calls = (fetch(name, batch) for name, ids in by_partition.items() for batch in model.batches(ids, len))
        return {task.id: task for page in await asyncio.gather(*calls) for task in page}

    async def _partitions(self, pool: str) -> list[str]:
        counts = (await self.catalog.get(lambda catalog: pool in catalog.partitions)).partitions
        if pool and pool not in counts:
            message = f"unknown pool {pool!r}; see `clusterctl pools list`"
            raise errors.Refused(errors.RefusalReason.NOT_FOUND, message)
        pools = [pool] if pool else sorted(counts)
        return [partition for name in pools for partition in model.pool_partitions(name, counts[name])]

    # Transport

    async def connect(self, partition: str, failure: CoordinatorError | None = None) -> WorkerLink:
        """Make one attempt to connect to a partition's dispatcher. Pass the previous attempt's error to re-route."""
        deadline = self._calls.clock(self._timeout_s)
        table = await self._calls.map.table(self._timeout_s)
        if isinstance(failure, errors.NotPrimary) and failure.primary_address:
            self._calls.map.start_fetch()
            return await self._calls.connect(failure.primary_address, deadline)
        if failure is not None:
            table = await self._calls.refresh_or_keep(deadline, table)
        if not (address := table.locate_hash(_partition_hash(partition)).address):
            raise errors.NotPrimary(f"the shard of partition {partition} has no primary at the moment")
        return await self._calls.connect(address, deadline)

    def _address(self, request: Any, partition: str) -> Any:
        request.partition = partition
        if self._credential:
            request.credential.CopyFrom(self._credential())
        return request

    async def _call(self, partition: str, method: str, request: Any, timeout_s: float = 0) -> Any:
        self._address(request, partition)
        return await self._calls.call_primary(
            _partition_hash(partition),
            lambda link, attempt_s: getattr(link.tasks, method)(
                request, timeout=attempt_s, **attribution.call_options()
            ),
            timeout_s or self._timeout_s,
        )

    async def _call_all(self, partitions: Iterable[str], method: str, request: Any) -> list[Any]:
        return await asyncio.gather(*(self._call(partition, method, copy(request)) for partition in partitions))

    async def _read_stream(self, partition: str, open_call: Callable[[WorkerLink], Any]) -> AsyncGenerator[Any, None]:
        """Yield the responses of a streaming call, opening it again after each transient failure."""
        await self._calls.map.table(self._timeout_s)  # Fail if the cluster has never been reachable.
        failure: CoordinatorError | None = None
        while True:
            try:
                link = await self.connect(partition, failure)
                call = open_call(link)
                link.streams += 1
                watch = self._background.spawn(self._cancel_when_moved(call, partition, link.address))
                try:
                    with translate_rpc_errors(link.address):
                        async for response in call:
                            yield response
                    return
                except CoordinatorError:
                    if watch.done() and not watch.cancelled():
                        raise errors.NotPrimary(f"{link.address} no longer hosts partition {partition}") from None
                    raise
                finally:
                    link.streams -= 1
                    watch.cancel()
                    call.cancel()
            except CoordinatorError as error:
                if not may_retry(error):
                    raise
                await asyncio.sleep(RECONNECT_S if failure else 0)
                failure = error

    async def _cancel_when_moved(self, call: Any, partition: str, address: str) -> None:
        """Cancel a stream once its partition has another primary. A frozen or cut-off worker cannot end it."""
        # All streams wake together, so they share one fetch of the shard map.
        await self.until_moved(partition, address, partial(next_tick, STREAM_CHECK_S))
        call.cancel()

    async def until_moved(self, partition: str, address: str, pause: Callable[[], Awaitable[object]]) -> None:
        """Return once the masters name a primary other than `address` for a partition. Checks after each `pause`."""
        primary = address
        older = await self._calls.map.table(self._timeout_s)  # The stream may have followed a newer redirect.
        while primary in ("", address):
            await pause()
            with suppress(CoordinatorError):
                if (table := await self._calls.map.poll(MAP_TIMEOUT_S)) is not older:
                    primary = table.locate_hash(_partition_hash(partition)).address

    def _new_future(self) -> asyncio.Future[Any]:
        future = asyncio.get_running_loop().create_future()
        self._pending.add(future)
        future.add_done_callback(self._pending.discard)
        return future


def _partition_hash(partition: str) -> int:
    return key_hash(model.partition_key(partition))


def _resolve(future: asyncio.Future[T], value: T) -> None:
    if not future.done():
        future.set_result(value)


def _cancel_when_abandoned(reader: asyncio.Task[None], waiters: Iterable[Waiter]) -> None:
    """Cancel a stream's reader once no waiter is left. If none of them gave up, the stream ends by itself."""

    def on_done(outcomes: asyncio.Future[list[Any]]) -> None:
        if any(isinstance(outcome, asyncio.CancelledError) for outcome in outcomes.result()):
            reader.cancel()

    asyncio.gather(*waiters, return_exceptions=True).add_done_callback(on_done)


def _current_trace_context() -> dict[str, str]:
    """Return the caller's W3C trace context. A process that has not imported OpenTelemetry has none."""
    carrier: dict[str, str] = {}
    if "opentelemetry.trace" in sys.modules:
        import_module("opentelemetry.propagate").inject(carrier)
    return carrier
