"""TaskService and DispatchService. A request that names a partition is answered here; any other is routed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sized
from contextlib import aclosing

from coordinator.api.v1 import dispatch_pb2, dispatch_pb2_grpc, task_pb2, task_pb2_grpc
from coordinator.common.model.errors import CoordinatorError, Forbidden, InvalidRequest, OutcomeUnknown
from coordinator.common.runtime.grpc_errors import encode_error
from coordinator.common.runtime.grpc_handlers import Context
from coordinator.common.tls.interceptor import caller_of
from coordinator.features.tasks import model
from worker_agent.tasks.dispatcher import queries
from worker_agent.tasks.dispatcher.host import Dispatchers


class TaskService(task_pb2_grpc.TaskServiceServicer, dispatch_pb2_grpc.DispatchServiceServicer):
    """The gRPC interface of a worker's dispatchers. The methods are documented in task.proto and dispatch.proto."""

    def __init__(self, dispatchers: Dispatchers) -> None:
        self._dispatchers = dispatchers
        self._router = dispatchers.router

    async def SubmitTasks(self, request: task_pb2.SubmitTasksRequest, context: Context) -> task_pb2.SubmitTasksResponse:
        _check_count(tasks := list(request.tasks))
        if request.partition:
            catalog = await self._router.catalog.get(lambda catalog: model.defines_all(catalog, tasks))
            dispatcher = await self._dispatchers.get(request.partition)
            screened = await self._dispatchers.arguments.screen(tasks, catalog, request.may_defer)
            passed = [task for task, outcome in zip(tasks, screened, strict=True) if outcome is None]
            submitted = iter(await dispatcher.submit(passed, catalog) if passed else ())
            return task_pb2.SubmitTasksResponse(outcomes=[outcome or next(submitted) for outcome in screened])
        for submission in tasks:
            submission.ClearField("pipeline")
        return task_pb2.SubmitTasksResponse(
            outcomes=[
                task_pb2.SubmitOutcome(error=encode_error(each)) if isinstance(each, CoordinatorError) else each
                for each in await self._router.submit_many(tasks)
            ]
        )

    async def GetTask(self, request: task_pb2.GetTaskRequest, context: Context) -> task_pb2.GetTaskResponse:
        if not request.partition:
            return task_pb2.GetTaskResponse(task=await self._router.get(request.id))
        dispatcher = await self._dispatchers.get(request.partition)
        return task_pb2.GetTaskResponse(task=await queries.get_task(dispatcher, request.id))

    async def ReadJournal(self, request: task_pb2.ReadJournalRequest, context: Context) -> task_pb2.ReadJournalResponse:
        if not request.partition:
            entries = await self._router.read_journal(request.id, request.log, request.after)
        else:
            entries = await queries.read_journal(await self._dispatchers.get(request.partition), request)
        return task_pb2.ReadJournalResponse(entries=entries)

    async def GetTaskStates(
        self, request: dispatch_pb2.GetTaskStatesRequest, context: Context
    ) -> dispatch_pb2.GetTaskStatesResponse:
        _check_count(request.ids)
        states = await queries.task_states(await self._dispatchers.get(request.partition), request.ids)
        return dispatch_pb2.GetTaskStatesResponse(states=states)

    async def CancelTask(self, request: task_pb2.CancelTaskRequest, context: Context) -> task_pb2.CancelTaskResponse:
        target = await self._dispatchers.get(request.partition) if request.partition else self._router
        return task_pb2.CancelTaskResponse(task=await target.cancel(request.id))

    async def WaitTasks(
        self, request: task_pb2.WaitTasksRequest, context: Context
    ) -> AsyncIterator[task_pb2.WaitTasksResponse]:
        _check_count(request.ids)
        if request.partition:
            responses = queries.wait_tasks(await self._dispatchers.get(request.partition), request.ids)
        else:
            responses = self._route_waits(request.ids)
        async with aclosing(responses):
            async for response in responses:
                yield response

    async def _route_waits(self, task_ids: Iterable[str]) -> AsyncGenerator[task_pb2.WaitTasksResponse, None]:
        async def wait(task_id: str) -> None:
            try:
                responses.put_nowait(task_pb2.WaitTasksResponse(tasks=[await self._router.wait(task_id)]))
            except CoordinatorError as error:
                responses.put_nowait(task_pb2.WaitTasksResponse(errors={task_id: encode_error(error)}))

        responses: asyncio.Queue[task_pb2.WaitTasksResponse] = asyncio.Queue()
        waits = [asyncio.create_task(wait(task_id)) for task_id in set(task_ids)]
        try:
            for _ in waits:
                yield await responses.get()
        finally:
            for each in waits:
                each.cancel()

    async def StreamTask(
        self, request: task_pb2.StreamTaskRequest, context: Context
    ) -> AsyncIterator[task_pb2.StreamTaskResponse]:
        if request.partition:
            responses = queries.stream_task(await self._dispatchers.get(request.partition), request.id, request.after)
        else:
            responses = self._router.stream(request.id, request.after)
        async with aclosing(responses):
            async for response in responses:
                yield response

    async def ListTasks(self, request: task_pb2.ListTasksRequest, context: Context) -> task_pb2.ListTasksResponse:
        if not request.partition:
            return await self._router.list_tasks(request)
        return await queries.list_tasks(await self._dispatchers.get(request.partition), request)

    async def ResolveDeadLetters(
        self, request: task_pb2.ResolveDeadLettersRequest, context: Context
    ) -> task_pb2.ResolveDeadLettersResponse:
        if not request.partition:
            return task_pb2.ResolveDeadLettersResponse(count=await self._router.resolve_dead_letters(request))
        dispatcher = await self._dispatchers.get(request.partition)
        if not request.all:
            task_ids = list(request.ids)
        elif request.expired:
            task_ids = await queries.expired_ids(dispatcher, request.queue)
        else:
            task_ids = queries.dead_letter_ids(dispatcher, request.queue)
        return task_pb2.ResolveDeadLettersResponse(count=await dispatcher.resolve_dead(task_ids, request.drop))

    async def GetPoolStats(
        self, request: task_pb2.GetPoolStatsRequest, context: Context
    ) -> task_pb2.GetPoolStatsResponse:
        if not request.partition:
            return task_pb2.GetPoolStatsResponse(
                partitions=await self._router.stats(request.pool, request.check_brokers)
            )
        stats = (await self._dispatchers.get(request.partition)).stats()
        stats.dispatcher_id = self._dispatchers.worker_id
        if request.check_brokers:
            warnings = await self._dispatchers.check_brokers()
            for queue in stats.queues:
                queue.warnings.extend(warnings[queue.name])
        return task_pb2.GetPoolStatsResponse(partitions=[stats])

    async def GetTaskWaits(
        self, request: task_pb2.GetTaskWaitsRequest, context: Context
    ) -> task_pb2.GetTaskWaitsResponse:
        _check_count(request.ids)
        if not request.partition:
            return task_pb2.GetTaskWaitsResponse(tasks=(await self._router.waits(request.ids)).values())
        dispatcher = await self._dispatchers.get(request.partition)
        return task_pb2.GetTaskWaitsResponse(tasks=await queries.task_waits(dispatcher, request.ids))

    async def Attach(  # type: ignore[override]  # The generated types do not allow `context.write` handlers.
        self, request_iterator: AsyncIterator[dispatch_pb2.ExecutorFrame], context: Context
    ) -> None:
        frames = aiter(request_iterator)
        first = await anext(frames, None)
        if first is None or not first.hello.instance_id or not first.HasField("status"):
            raise InvalidRequest("the first frame must have a hello and a status")
        if (caller := caller_of(context)) and caller.id != first.hello.instance_id:
            raise Forbidden(f"{caller.uri} may not attach as instance {first.hello.instance_id!r}")
        dispatcher = await self._dispatchers.get(first.hello.partition)
        stream = dispatcher.attach(first)
        closed = OutcomeUnknown("the executor closed the stream")

        async def read() -> None:
            try:
                async for frame in frames:
                    dispatcher.receive(stream, frame)
            except CoordinatorError as error:
                stream.outbox.put_nowait(error)
            finally:
                stream.outbox.put_nowait(closed)

        reader = asyncio.create_task(read())
        try:
            while (item := await stream.outbox.get()) is not closed:
                if isinstance(item, CoordinatorError):
                    raise item
                await context.write(item)
        finally:
            reader.cancel()
            dispatcher.detach(stream)


def _check_count(items: Sized) -> None:
    if len(items) > model.BATCH_TASKS_MAX:
        raise InvalidRequest(f"the request has {len(items)} tasks; send at most {model.BATCH_TASKS_MAX} per call")
