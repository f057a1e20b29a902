"""The client namespaces for tasks, queues and pools. Routing, batching and retries are in router.py."""

import asyncio
import builtins
import json
import logging
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from copy import copy
from dataclasses import replace
from typing import Any, Required, TypedDict, Unpack, cast

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import catalog_pb2, task_pb2
from coordinator.api.v1.catalog_pb2_grpc import CatalogServiceStub
from coordinator.common.model.clock import check_period
from coordinator.common.model.errors import (
    CoordinatorError,
    Forbidden,
    InvalidArguments,
    InvalidRequest,
    TaskNotFound,
    TimedOut,
)
from coordinator.common.rpc.blocking import Blocking, blocking, blocking_iterator
from coordinator.common.rpc.connection import BlockingNamespace, Connection, Namespace
from coordinator.common.rpc.loop_thread import LoopThread
from coordinator.common.rpc.masters import new_request_id
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX, parse_reference, split_reference
from coordinator.features.blobs.transfer import load_value, store_value
from coordinator.fleet.tasks import model, router
from coordinator.fleet.tasks.arguments import arguments_to_json
from coordinator.fleet.tasks.functions import Decode, TaskFunction, check_arguments, result_decoder, task_name
from coordinator.fleet.tasks.history import LogLine, OutputDecoder, Overview, Step
from coordinator.fleet.tasks.questions import check_question_limit
from coordinator.fleet.tasks.summary import PoolSummary, QueueSummary, summarize_pools, summarize_queues
from coordinator.fleet.tasks.unset_fields import load_with_unset
from coordinator.fleet.tasks.waits import new_signal

OnWaiting = Callable[[str], object]
_log = logging.getLogger(__name__)


class TaskOptions(TypedDict, total=False):
    """The options of a submission. Defaults come from the handler's definition."""

    user: str
    """The user whose state the handler sees."""
    priority: str
    """The class, "P0" to "P6"."""
    delay_s: float
    """Do not start before this much time has passed."""
    deadline_s: float
    """Expire unless finished this long after submission. Set it to how long you will wait for the result.

    If the work ahead of the task would take too long, the submission fails with WouldMissDeadline.
    """
    timeout_s: float
    """How long the task may run without finishing a step."""
    attempts_max: int
    """The number of runs that may fail without a finished step between them."""
    idempotency_key: str
    """Submissions with the same name, user and key are one task, until `tasks.result_ttl_s` (a day) after its end.

    One with other arguments fails with IdempotencyKeyReused.
    """
    on_busy: str
    """For a serial task: "queue" behind the user's running task of the same name, or "interrupt" it."""


class TaskRequest[Returned = Any](TaskOptions, total=False):
    """One item of `submit_many`: the arguments of `submit`, as a dictionary."""

    name: Required[TaskFunction[Returned] | str]
    """The task's function, or the name of a task or pipeline."""
    arguments: Mapping[str, Any]
    """The handler's arguments by name."""


def open_router(connection: Connection) -> router.TaskRouter:
    """Create a router that closes with the connection. Pass this function to `Connection.shared`."""
    task_router = router.TaskRouter(connection.masters, connection.state_calls)
    connection.on_close(task_router.close)
    return task_router


class AsyncTaskHandle[Returned = Any]:
    """A submitted task. Its methods raise TaskNotFound once the task's record has expired."""

    def __init__(
        self, task_router: router.TaskRouter, task_id: str, is_duplicate: bool = False, decode: Decode | None = None
    ) -> None:
        self._decode = decode or json.loads
        self._router = task_router
        self.id = task_id
        self.is_duplicate = is_duplicate
        """Whether the task already existed."""

    def __repr__(self) -> str:
        return f"<task {self.id}>"

    async def result(self, timeout_s: float | None = None) -> Returned:
        """Wait for the task and return what its handler returned.

        Args:
            timeout_s: How long to wait, in seconds. By default, without limit.

        Returns:
            The result as the function's return type, or as plain JSON if the task was given by name.

        Raises:
            TaskError: It finished without a result: TaskFailed, TaskCancelled or TaskExpired.
            TimedOut: It did not finish within `timeout_s`. The task is not cancelled.
            InvalidRequest: It has succeeded, but its result does not fit the function's return type.
        """
        task = await self._wait(timeout_s, _log.warning)
        text = await load_value(self._router.blobs(task.user), router.result_with_unset(task))
        return cast(Returned, load_with_unset(text, self._decode))

    async def wait(
        self, timeout_s: float | None = None, *, load: bool = True, on_waiting: OnWaiting = _log.warning
    ) -> records.TaskInfo:
        """Wait for the task and return its final record, whatever the outcome.

        Args:
            timeout_s: How long to wait, in seconds. By default, without limit.
            load: Download large arguments and results. Otherwise they appear as `<blob ID, SIZE bytes>`.
            on_waiting: Called with a line of text when the task begins to wait for a provider, or is paused. It must
                not block. By default the line is logged as a warning.

        Raises:
            TimedOut: It did not finish within `timeout_s`. The task is not cancelled.
        """
        task = await self._wait(timeout_s, on_waiting)
        return from_proto(records.TaskInfo, await self._loaded(task) if load else task)

    async def stream(
        self, timeout_s: float | None = None, *, on_waiting: OnWaiting = _log.warning
    ) -> AsyncGenerator[Any]:
        """Yield the values passed to `ctx.emit` until the task finishes.

        A retry does not repeat output. If it or a crash makes values void that were already yielded, such as half of an
        interrupted model reply, a `Retraction` with those values is yielded.

        Args:
            timeout_s: How long to wait for the whole stream, in seconds. By default, without limit.
            on_waiting: As for `wait`.

        Raises:
            TaskError: The task finished without a result.
            TimedOut: It did not finish within `timeout_s`. The task is not cancelled.

        Examples:
            ```python
            async for value in handle.stream():
                print(value)
            ```
        """
        started_s = asyncio.get_running_loop().time()
        decoder = OutputDecoder()
        async with aclosing(self._router.stream(self.id)) as responses:
            while True:
                async with self._time_limit(timeout_s, started_s):
                    response = await anext(responses)
                for output in response.output:
                    for item in decoder.decode(output):
                        yield item
                if response.waiting_reason:
                    on_waiting(router.waiting_line(self.id, response))
                if response.HasField("task"):
                    router.task_result(response.task)
                    return

    async def steps(self) -> AsyncGenerator[Step]:
        """Yield the steps that have returned or raised so far, in all attempts and pipeline stages."""
        async with aclosing(self._router.journal(self.id, "steps")) as pages:
            async for stage, entries in pages:
                for entry in entries:
                    if parse_reference(entry.value):
                        blobs = self._router.blobs((await self._router.get(self.id)).user)
                        entry.value = await load_value(blobs, entry.value)
                    yield Step.from_entry(stage, entry)

    async def logs(self, follow: bool = False) -> AsyncGenerator[LogLine]:
        """Yield the log of all attempts and pipeline stages.

        Args:
            follow: Continue until the task has finished.
        """
        async with aclosing(self._router.journal(self.id, "lines", follow=follow)) as pages:
            async for stage, entries in pages:
                for entry in entries:
                    yield LogLine.from_entry(stage, entry)

    async def overview(self) -> Overview:
        """Return the first steps and each attempt's last log lines, shortened for display."""
        return await self._router.overview(self.id)

    async def get(self, *, load: bool = True) -> records.TaskInfo:
        """Return the task's record: its state, attempts, and why it is waiting.

        Args:
            load: Download large arguments and results. Otherwise they appear as `<blob ID, SIZE bytes>`.
        """
        task = await self._router.get(self.id)
        return from_proto(records.TaskInfo, await self._loaded(task) if load else task)

    async def cancel(self) -> records.TaskInfo:
        """Cancel the task and its children, and return its record.

        The task commits nothing more. The exception is a message that a running turn has taken: cancelling it takes
        effect only if that turn gives it back. Large values in the record are not downloaded; see `get`.
        """
        return from_proto(records.TaskInfo, await self._router.cancel(self.id))

    async def signal(self, name: str, value: Any = True, *, idempotency_key: str = "") -> None:
        """Send a value to the task's `ctx.wait_for(name)`, and return once it is durable. It may precede the wait.

        Args:
            name: The name that the handler waits for.
            value: What its `wait_for` returns.
            idempotency_key: The task takes only one signal with the same name and key. Another value fails with
                IdempotencyKeyReused.

        Raises:
            InvalidRequest: The name is invalid, or the value has no JSON form or exceeds 64 KiB.
            TaskFinished: The task has finished.
            TooManySignals: It has too many signals that it has not taken.
            IndefiniteError: It may have been accepted. Sending again is safe with an idempotency key.
        """
        await self._router.signal(self.id, new_signal(name, value, idempotency_key))

    async def _wait(self, timeout_s: float | None, on_waiting: OnWaiting) -> task_pb2.TaskInfo:
        if timeout_s is None:
            return await self._router.wait(self.id, on_waiting)
        async with self._time_limit(timeout_s, asyncio.get_running_loop().time()):
            return await self._router.wait(self.id, on_waiting)

    async def _loaded(self, task: task_pb2.TaskInfo) -> task_pb2.TaskInfo:
        if any(map(split_reference, (task.arguments, task.result, task.unset_fields))):
            task, blobs = copy(task), self._router.blobs(task.user)  # Waiters share the record.
            task.arguments, task.result = await load_value(blobs, task.arguments), await load_value(blobs, task.result)
            task.unset_fields = await load_value(blobs, task.unset_fields)
        return task

    @asynccontextmanager
    async def _time_limit(self, timeout_s: float | None, started_s: float) -> AsyncGenerator[None]:
        try:
            async with asyncio.timeout_at(None if timeout_s is None else started_s + timeout_s):
                yield
        except TimeoutError:
            raise TimedOut(
                f"timed out after {timeout_s:g} s waiting for the task; see `clusterctl tasks show {self.id}`"
            ) from None


class TaskHandle[Returned = Any](Blocking[AsyncTaskHandle[Returned]]):
    """The blocking form of `AsyncTaskHandle`."""

    def __init__(self, wrapped: AsyncTaskHandle[Returned], loop: LoopThread) -> None:
        super().__init__(wrapped, loop)
        self.id = wrapped.id
        self.is_duplicate = wrapped.is_duplicate

    def __repr__(self) -> str:
        return repr(self._wrapped)

    def result(self, timeout_s: float | None = None) -> Returned:
        """See `AsyncTaskHandle.result`."""
        return self._loop.run(self._wrapped.result(timeout_s))

    wait = blocking(AsyncTaskHandle.wait)
    stream = blocking_iterator(AsyncTaskHandle.stream)
    steps = blocking_iterator(AsyncTaskHandle.steps)
    logs = blocking_iterator(AsyncTaskHandle.logs)
    overview = blocking(AsyncTaskHandle.overview)
    get = blocking(AsyncTaskHandle.get)
    cancel = blocking(AsyncTaskHandle.cancel)
    signal = blocking(AsyncTaskHandle.signal)


class AsyncTasksClient(Namespace):
    """`cluster.tasks`: submit and inspect tasks."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self._router = connection.shared(open_router)

    async def submit[Returned = Any](
        self,
        name: TaskFunction[Returned] | str,
        arguments: Mapping[str, Any] | None = None,
        **options: Unpack[TaskOptions],
    ) -> AsyncTaskHandle[Returned]:
        """Submit a task or pipeline, and return once it is durable.

        Args:
            name: The task's function, or the name of a task or pipeline.
            arguments: The handler's arguments by name: JSON values, bytes, dataclasses or pydantic models.
            **options: See `TaskOptions`.

        Returns:
            A handle. Its result has the function's return type, or is plain JSON for a name.

        Raises:
            DefiniteError: It was refused: UnknownTask, InvalidArguments, QueueFull, WouldMissDeadline and others.
            IndefiniteError: It may have been accepted. Submitting again is safe with an idempotency key.

        Examples:
            ```python
            handle = await cluster.tasks.submit(chat, {"message": "hi"}, user="ann")
            print(await handle.result(timeout_s=30))
            ```
        """
        decode, submission = result_decoder(name), _submission(name, arguments, **options)
        return self._accepted(await self._router.submit(await self._stored(submission)), decode)

    async def submit_many[Returned = Any](
        self, requests: Iterable[TaskRequest[Returned]]
    ) -> builtins.list[AsyncTaskHandle[Returned] | CoordinatorError]:
        """Submit independent tasks in order, and return a handle or an error for each.

        Args:
            requests: The arguments of `submit` for each task.

        Raises:
            InvalidRequest: A request cannot be encoded. Nothing was submitted.

        Examples:
            ```python
            outcomes = await cluster.tasks.submit_many(TaskRequest(name=brief, user=user) for user in users)
            ```
        """
        prepared: builtins.list[task_pb2.TaskSubmission | CoordinatorError] = []
        encoded = [(_submission(**request), result_decoder(request["name"])) for request in requests]
        for submission, _ in encoded:
            try:
                prepared.append(await self._stored(submission))
            except CoordinatorError as error:
                prepared.append(error)
        sent = iter(await self._router.submit_many([each for each in prepared if not isinstance(each, Exception)]))
        outcomes = [each if isinstance(each, CoordinatorError) else next(sent) for each in prepared]
        return [
            each if isinstance(each, CoordinatorError) else self._accepted(each, decode)
            for each, (_, decode) in zip(outcomes, encoded, strict=True)
        ]

    def handle[Returned = Any](
        self, task_id: str, task: TaskFunction[Returned] | str = ""
    ) -> AsyncTaskHandle[Returned]:
        """Return a handle for a task that any client submitted, without contacting the cluster.

        Args:
            task_id: The task's id.
            task: The task's function, to get the result as its return type instead of plain JSON.

        Raises:
            UnknownTask: The function is not a task.
        """
        return AsyncTaskHandle(self._router, task_id, decode=result_decoder(task))

    async def list(
        self,
        *,
        pool: str = "",
        queue: str = "",
        name: TaskFunction | str = "",
        user: str = "",
        states: Sequence[str] = (),
        since_ms: int = 0,
        until_ms: int = 0,
        limit: int = model.LIST_TASKS_DEFAULT,
        allow_partial: bool = False,
    ) -> records.ListTasksResponse:
        """List the newest matching tasks, without payloads and errors. The period applies to their submission.

        Args:
            pool: Only this pool. By default, all.
            queue: Only this queue: "critical", "high", "normal" or "background".
            name: Only this task, given by its function or name.
            user: Only this user's tasks.
            states: Only tasks in these states, such as "waiting".
            since_ms: The start of the period, in Unix milliseconds; 0 for no limit.
            until_ms: Its end, in Unix milliseconds; 0 for no limit.
            limit: The most tasks to return, up to 10,000.
            allow_partial: Return what the other shards have if some do not answer. `silent_shards` names those.

        Raises:
            InvalidRequest: A state, the period or the limit is invalid.
            Unreachable: Some shards did not answer in time.
        """
        _check_listing(since_ms=since_ms, until_ms=until_ms, limit=limit)
        request = task_pb2.ListTasksRequest(pool=pool, queue=queue, name=task_name(name), user=user, limit=limit)
        request.since_unix_ms, request.until_unix_ms = since_ms, until_ms
        request.states.extend(map(model.parse_state, _as_list(states)))
        page = await self._router.list_tasks(request, needs_all=not allow_partial)
        if not allow_partial:
            router.check_complete(page.silent_shards, "tasks")
        return from_proto(records.ListTasksResponse, page)

    async def questions(
        self,
        *,
        staff_only: bool = False,
        name: TaskFunction | str = "",
        user: str = "",
        limit: int = model.LIST_TASKS_DEFAULT,
        allow_partial: bool = False,
    ) -> records.ListQuestionsResponse:
        """List the open questions that this client may answer, newest first.

        Args:
            staff_only: Leave out those that a task's user may answer.
            name: Only those of this task, given by its function or name.
            user: Only those of this user's tasks.
            limit: The most questions to return, up to 1,000.
            allow_partial: Return what the other shards have if some do not answer. `silent_shards` names those.

        Raises:
            InvalidRequest: The limit is invalid.
            Unreachable: Some shards did not answer in time.

        Examples:
            ```python
            for question in (await cluster.tasks.questions(staff_only=True)).questions:
                print(question.id, question.prompt)
            ```
        """
        check_question_limit(limit)
        request = task_pb2.ListQuestionsRequest(staff_only=staff_only, name=task_name(name), user=user, limit=limit)
        page = await self._router.list_questions(request, needs_all=not allow_partial)
        if not allow_partial:
            router.check_complete(page.silent_shards, "questions")
        return from_proto(records.ListQuestionsResponse, page)

    async def answer(self, question_id: str, value: Any, *, signal: str = "") -> None:
        """Answer an open question, and return once that is durable. The answer counts for no other question.

        Args:
            question_id: The question's id, from `questions` or from a task's `open_questions`.
            value: What the handler's wait returns, such as True.
            signal: The choice, if the question has several `signals`.

        Raises:
            Refused: The question has another answer, or has timed out.
            TaskFinished: Its task has finished.
            Forbidden: This client may not answer it.
            InvalidRequest: The id is invalid, or the answer does not fit. The question stays open.
            IndefiniteError: It may have been accepted. Sending the same answer again is safe.
        """
        await self._router.answer(question_id, value, signal)

    async def keep_replies(self, ids: Sequence[str] = (), *, difference: str = "") -> int:
        """Resume tasks that a changed model call or question has paused, with their recorded replies. Return how many.

        The recorded replies are accepted only for the requests that the currently deployed code makes, so a later edit
        can pause the tasks again. The call is audited, and cannot be undone.

        Args:
            ids: The ids of the tasks.
            difference: Or select all tasks that are paused with this `difference.id`. The waiting tasks of the same
                name count too: they are replayed now, and then go on waiting.

        Raises:
            InvalidRequest: Both or neither of the arguments are given.
            Refused: A task is not paused, or not by such a change. Or the pool of a waiting task does not run
                exactly one version of the app. The other tasks go on.
        """
        if bool(ids) == bool(difference):
            raise InvalidRequest("select the tasks either by their ids or by the id of their difference")
        request = task_pb2.ResolveDeadLettersRequest(
            ids=_as_list(ids), all=bool(difference), paused=True, keep_replies=True, difference_id=difference
        )
        return await self._router.resolve_dead_letters(request)

    async def catalog(self) -> records.Catalog:
        """Return the task and pipeline definitions, and the instances that run them."""
        return from_proto(records.Catalog, await self._router.catalog.refresh())

    async def undefine(self, *names: TaskFunction | str) -> None:
        """Delete task and pipeline definitions, so that new submissions fail. Queued tasks are kept.

        Args:
            *names: Their functions or names.

        Raises:
            Refused: A name is unknown, or a remaining pipeline uses it. Nothing is deleted.
        """
        request = catalog_pb2.DeleteDefinitionsRequest(names=[*map(task_name, names)], request_id=new_request_id())
        await self._masters.call(lambda link: link.stub(CatalogServiceStub).DeleteDefinitions, request)
        await self._router.catalog.refresh()

    async def _stored(self, submission: task_pb2.TaskSubmission) -> task_pb2.TaskSubmission:
        if submission.ByteSize() > PAYLOAD_INLINE_BYTES_MAX:
            blobs = self._router.blobs(submission.user)
            submission.arguments = await store_value(blobs, submission.arguments, PAYLOAD_INLINE_BYTES_MAX)
        return submission

    def _accepted(self, outcome: task_pb2.SubmitOutcome, decode: Decode | None) -> AsyncTaskHandle:
        return AsyncTaskHandle(self._router, outcome.id, outcome.is_duplicate, decode)


class TasksClient(BlockingNamespace[AsyncTasksClient]):
    """The blocking form of `AsyncTasksClient`."""

    _ASYNC = AsyncTasksClient

    list = blocking(AsyncTasksClient.list)
    questions = blocking(AsyncTasksClient.questions)
    answer = blocking(AsyncTasksClient.answer)
    keep_replies = blocking(AsyncTasksClient.keep_replies)
    catalog = blocking(AsyncTasksClient.catalog)
    undefine = blocking(AsyncTasksClient.undefine)

    def submit[Returned = Any](
        self,
        name: TaskFunction[Returned] | str,
        arguments: Mapping[str, Any] | None = None,
        **options: Unpack[TaskOptions],
    ) -> TaskHandle[Returned]:
        """See `AsyncTasksClient.submit`."""
        return TaskHandle(self._loop.run(self._wrapped.submit(name, arguments, **options)), self._loop)

    def submit_many[Returned = Any](
        self, requests: Iterable[TaskRequest[Returned]]
    ) -> builtins.list[TaskHandle[Returned] | CoordinatorError]:
        """See `AsyncTasksClient.submit_many`."""
        outcomes = self._loop.run(self._wrapped.submit_many(requests))
        return [each if isinstance(each, CoordinatorError) else TaskHandle(each, self._loop) for each in outcomes]

    def handle[Returned = Any](self, task_id: str, task: TaskFunction[Returned] | str = "") -> TaskHandle[Returned]:
        """See `AsyncTasksClient.handle`."""
        return TaskHandle(self._wrapped.handle(task_id, task), self._loop)


class AsyncQueuesClient(Namespace):
    """`cluster.queues`: the four queues of each pool, and their dead letters."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self._router = connection.shared(open_router)

    async def list(self, *, pool: str = "") -> builtins.list[QueueSummary]:
        """Return the depth of each queue.

        Args:
            pool: Only this pool. By default, all.
        """
        return summarize_queues(await self._router.stats(pool))

    async def dead(
        self,
        *,
        pool: str = "",
        queue: str = "",
        since_ms: int = 0,
        until_ms: int = 0,
        limit: int = model.LIST_TASKS_DEFAULT,
        allow_partial: bool = False,
    ) -> records.ListTasksResponse:
        """List the newest dead letters. They have their errors, unless the caller's role may not read tasks.

        Args:
            pool: Only this pool. By default, all.
            queue: Only this queue: "critical", "high", "normal" or "background".
            since_ms: The start of the period, in Unix milliseconds; 0 for no limit.
            until_ms: Its end, in Unix milliseconds; 0 for no limit.
            limit: The most tasks to return, up to 10,000.
            allow_partial: Return what the other shards have if some do not answer. `silent_shards` names those.

        Raises:
            InvalidRequest: The period or the limit is invalid.
            Unreachable: Some shards did not answer in time.
        """
        _check_listing(since_ms=since_ms, until_ms=until_ms, limit=limit)
        request = task_pb2.ListTasksRequest(
            pool=pool,
            queue=queue,
            only_dead_letters=True,
            since_unix_ms=since_ms,
            until_unix_ms=until_ms,
            limit=limit,
        )
        response = await self._router.list_tasks(request, needs_all=not allow_partial)
        if not allow_partial:
            router.check_complete(response.silent_shards, "tasks")
        page = from_proto(records.ListTasksResponse, response)
        tasks = [*page.tasks]
        with suppress(Forbidden):
            for index, task in enumerate(tasks):
                with suppress(TaskNotFound):  # It may have been dropped since.
                    tasks[index] = replace(task, error=(await self._router.get(task.id)).error)
        return replace(page, tasks=tasks)

    async def redrive(
        self,
        ids: Sequence[str] = (),
        *,
        all: bool = False,
        pool: str = "",
        queue: str = "",
        expired: bool = False,
        paused: bool = False,
    ) -> int:
        """Queue dead letters, expired or paused tasks again, and return how many. Finished steps are kept.

        Args:
            ids: The ids of the tasks.
            all: Or select all that match `pool` and `queue`.
            pool: Only this pool. By default, all.
            queue: Only this queue: "critical", "high", "normal" or "background".
            expired: Make `all` select the expired tasks, whether or not they are dead letters.
            paused: Make `all` select paused tasks instead.

        Raises:
            Refused: A task is a run of a schedule that has an unfinished run, or a turn that an edit, a regeneration
                or a reset has replaced. The other tasks were redriven.
        """
        request = task_pb2.ResolveDeadLettersRequest(
            ids=_as_list(ids), all=all, pool=pool, queue=queue, expired=expired, paused=paused
        )
        return await self._router.resolve_dead_letters(request)

    async def drop(self, ids: Sequence[str] = (), *, all: bool = False, pool: str = "", queue: str = "") -> int:
        """Delete dead letters, and return how many.

        Args:
            ids: The ids of the tasks.
            all: Or select all that match `pool` and `queue`.
            pool: Only this pool. By default, all.
            queue: Only this queue: "critical", "high", "normal" or "background".
        """
        request = task_pb2.ResolveDeadLettersRequest(ids=_as_list(ids), all=all, pool=pool, queue=queue, drop=True)
        return await self._router.resolve_dead_letters(request)


class QueuesClient(BlockingNamespace[AsyncQueuesClient]):
    """The blocking form of `AsyncQueuesClient`."""

    _ASYNC = AsyncQueuesClient

    list = blocking(AsyncQueuesClient.list)
    dead = blocking(AsyncQueuesClient.dead)
    redrive = blocking(AsyncQueuesClient.redrive)
    drop = blocking(AsyncQueuesClient.drop)


class AsyncPoolsClient(Namespace):
    """`cluster.pools`: pools and their instances."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self._router = connection.shared(open_router)

    async def list(self, *, pool: str = "") -> builtins.list[PoolSummary]:
        """Return the instances, load and problems of each pool.

        Args:
            pool: Only this pool. By default, all.
        """
        return summarize_pools(await self._router.stats(pool))


class PoolsClient(BlockingNamespace[AsyncPoolsClient]):
    """The blocking form of `AsyncPoolsClient`."""

    _ASYNC = AsyncPoolsClient

    list = blocking(AsyncPoolsClient.list)


def _submission(
    name: TaskFunction | str, arguments: Mapping[str, Any] | None = None, **options: Any
) -> task_pb2.TaskSubmission:
    check_arguments(name, arguments)
    name = task_name(name)
    if unknown := options.keys() - TaskOptions.__optional_keys__:
        raise InvalidRequest(f"unknown task option {min(unknown)!r}; pass the handler's arguments as a dictionary")
    if not isinstance(arguments, Mapping | None):
        raise InvalidArguments(f"the arguments of {name!r} must be a dictionary, got {type(arguments).__name__}")
    if not isinstance(user := options.get("user"), str | None):
        raise InvalidRequest(f"user must be a string, got {type(user).__name__} {user!r}; pass str(user)")
    options["priority"] = model.parse_priority(str(options.get("priority", "")))
    options["on_busy"] = model.parse_on_busy(str(options.get("on_busy") or ""))
    try:
        submission = task_pb2.TaskSubmission(name=name, **options)
    except (TypeError, ValueError) as error:
        raise InvalidRequest(f"invalid name or options for task {name!r}: {error}") from None
    try:
        submission.arguments = arguments_to_json(arguments or {})
    except ValueError as error:
        raise InvalidArguments(f"cannot encode the arguments of {name!r} as JSON: {error}") from None
    return submission


def _check_listing(*, since_ms: int, until_ms: int, limit: int) -> None:
    check_period(since_ms, until_ms)
    if not 1 <= limit <= model.LIST_TASKS_MAX:
        raise InvalidRequest(f"invalid limit {limit}; use 1 to {model.LIST_TASKS_MAX}")


def _as_list(values: Sequence[str]) -> list[str]:
    return [values] if isinstance(values, str) else list(values)
