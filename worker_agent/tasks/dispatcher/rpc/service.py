"""TaskService and DispatchService. A request that names a partition is answered here; any other is routed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sized
from contextlib import aclosing
from typing import Any
from weakref import WeakValueDictionary

from coordinator.api.v1 import dispatch_pb2, dispatch_pb2_grpc, task_pb2, task_pb2_grpc
from coordinator.api.v1.cluster_pb2 import ErrorDetail
from coordinator.api.v1.enrolment_types_pb2 import WorkerTerms
from coordinator.common.model.errors import CoordinatorError, Forbidden, InvalidRequest, OutcomeUnknown
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.common.runtime.grpc.handlers import Context
from coordinator.common.tls.authorization import STATE_CONTENTS
from coordinator.common.tls.certificates import Identity
from coordinator.common.tls.interceptor import caller_of, terms_of_caller
from coordinator.common.tls.terms import require_pools
from coordinator.features.tasks import model
from coordinator.features.tasks.waits import check_signal
from worker_agent.tasks.dispatcher.children import Descendants
from worker_agent.tasks.dispatcher.host import Dispatchers
from worker_agent.tasks.dispatcher.rpc import moves, queries, replays
from worker_agent.tasks.dispatcher.rpc.callers import Caller, Callers
from worker_agent.tasks.dispatcher.rpc.intake import Intake
from worker_agent.tasks.dispatcher.rpc.terms import confine_address, confine_frame

PARSED_HERE_BYTES = 2 << 10
"""A larger signal is checked off the loop that serves shards."""


class TaskService(task_pb2_grpc.TaskServiceServicer, dispatch_pb2_grpc.DispatchServiceServicer):
    """The gRPC interface of a worker's dispatchers. The methods are documented in task.proto and dispatch.proto."""

    def __init__(self, dispatchers: Dispatchers, callers: Callers, intake: Intake) -> None:
        self._dispatchers = dispatchers
        self._router = dispatchers.router
        self._callers = callers
        self._intake = intake
        self._listing: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def _caller(self, request: Any, context: Context, method: str) -> Caller:
        _check_not_routed(request, [request.credential])
        caller = await self._callers.identify(caller_of(context), request.credential, method)
        if caller.user:  # An attempt that outlived its user must leave the user's new tasks alone.
            (await self._dispatchers.get(request.partition)).machine.generations.check(caller.user, caller.generation)
        return caller

    async def SubmitTasks(self, request: task_pb2.SubmitTasksRequest, context: Context) -> task_pb2.SubmitTasksResponse:
        _check_count(request.tasks)
        if request.partition:
            outcomes = await self._intake.submit(request, caller_of(context), terms_of_caller(context))
            return task_pb2.SubmitTasksResponse(outcomes=outcomes)
        _check_not_routed(request, (each.credential for each in request.tasks))
        caller = await self._callers.identify(caller_of(context), task_pb2.TaskCredential(), "SubmitTasks")
        for submission in (tasks := list(request.tasks)):
            submission.ClearField("id")
            submission.ClearField("pipeline")
            caller.check_origin(submission)
        return task_pb2.SubmitTasksResponse(
            outcomes=[
                task_pb2.SubmitOutcome(error=encode_error(each)) if isinstance(each, CoordinatorError) else each
                for each in await self._router.submit_many(tasks)
            ]
        )

    async def GetTask(self, request: task_pb2.GetTaskRequest, context: Context) -> task_pb2.GetTaskResponse:
        caller = await self._caller(request, context, "GetTask")
        if not request.partition:
            return task_pb2.GetTaskResponse(task=await self._router.get(request.id))
        dispatcher = await self._dispatchers.get(request.partition)
        task = await queries.get_task(dispatcher, request.id, caller.scope)
        if request.adds_descendants:
            descendants = Descendants(self._router, dispatcher.journals, self._dispatchers.task_id_key())
            task = await descendants.add_tokens(task)
        return task_pb2.GetTaskResponse(task=caller.redact(task))

    async def ReadJournal(self, request: task_pb2.ReadJournalRequest, context: Context) -> task_pb2.ReadJournalResponse:
        caller = await self._caller(request, context, "ReadJournal")
        if request.partition:
            dispatcher = await self._dispatchers.get(request.partition)
            secret = self._dispatchers.grants.keys().task_id_key
            page = await queries.read_journal(dispatcher, request, caller.scope, self._router, secret)
        else:
            page = await self._router.read_journal(request.id, request.log, request.after)
        if request.credential.WhichOneof("kind") or ((peer := caller_of(context)) and peer.role not in STATE_CONTENTS):
            for entry in page.entries:
                if entry.kind in ("inputs", "value"):  # Copies of state, which this caller may not read.
                    entry.value = ""
        return page

    async def GetTaskStates(
        self, request: dispatch_pb2.GetTaskStatesRequest, context: Context
    ) -> dispatch_pb2.GetTaskStatesResponse:
        _check_count(request.ids)
        states = await queries.task_states(await self._dispatchers.get(request.partition), request.ids)
        return dispatch_pb2.GetTaskStatesResponse(states=states)

    async def FindMovedTasks(
        self, request: dispatch_pb2.FindMovedTasksRequest, context: Context
    ) -> dispatch_pb2.FindMovedTasksResponse:
        _check_count(request.tasks)
        dispatcher = await self._dispatchers.get(request.partition)
        found = await moves.find_moved(request.tasks, dispatcher, self._router, self._dispatchers.task_id_key())
        return dispatch_pb2.FindMovedTasksResponse(tasks=found)

    async def GetLine(self, request: dispatch_pb2.GetLineRequest, context: Context) -> dispatch_pb2.GetLineResponse:
        return await moves.describe_line(request, await self._dispatchers.get(request.partition), self._router)

    async def AskForTurn(self, request: task_pb2.AskForTurnRequest, context: Context) -> task_pb2.AskForTurnResponse:
        if (caller := await self._caller(request, context, "AskForTurn")).kind != "grant":
            raise Forbidden("only a running task may ask for its turn")
        dispatcher = await self._dispatchers.get(request.partition)
        return task_pb2.AskForTurnResponse(reason=await moves.hold_reason(caller.task_id, dispatcher, self._router))

    async def CancelTask(self, request: task_pb2.CancelTaskRequest, context: Context) -> task_pb2.CancelTaskResponse:
        caller = await self._caller(request, context, "CancelTask")
        if not request.partition:
            return task_pb2.CancelTaskResponse(task=await self._router.cancel(request.id))
        dispatcher = await self._dispatchers.get(request.partition)
        if caller.scope.is_limited:
            await queries.get_task(dispatcher, request.id, caller.scope)
        return task_pb2.CancelTaskResponse(task=caller.redact(await dispatcher.cancel(request.id)))

    async def SignalTask(self, request: task_pb2.SignalTaskRequest, context: Context) -> task_pb2.SignalTaskResponse:
        caller = await self._caller(request, context, "SignalTask")
        if caller.kind != "shard worker":
            request.signal.ClearField("sent_unix_ms")
        if request.signal.ByteSize() > PARSED_HERE_BYTES:
            await asyncio.to_thread(check_signal, request.signal)
        else:
            check_signal(request.signal)
        if not request.partition:
            await self._router.signal(request.id, request.signal)
            return task_pb2.SignalTaskResponse()
        dispatcher = await self._dispatchers.get(request.partition)
        if caller.scope.is_limited:
            await queries.get_task(dispatcher, request.id, caller.scope)
        request.signal.DiscardUnknownFields()
        return task_pb2.SignalTaskResponse(next_task_id=await dispatcher.signal(request.id, request.signal))

    async def WaitTasks(
        self, request: task_pb2.WaitTasksRequest, context: Context
    ) -> AsyncIterator[task_pb2.WaitTasksResponse]:
        _check_count(request.ids)
        _check_not_routed(request, request.credentials)
        if request.partition:
            responses = self._wait_here(request, caller_of(context), terms_of_caller(context))
        else:
            await self._callers.identify(caller_of(context), task_pb2.TaskCredential(), "WaitTasks")
            responses = self._route_waits(request.ids)
        async with aclosing(responses):
            async for response in responses:
                yield response

    async def _wait_here(
        self, request: task_pb2.WaitTasksRequest, peer: Identity | None, terms: WorkerTerms | None
    ) -> AsyncGenerator[task_pb2.WaitTasksResponse, None]:
        sent = request.credentials or [task_pb2.TaskCredential()] * len(request.ids)
        if len(sent) != len(request.ids):
            raise InvalidRequest(f"the request has {len(sent)} credentials; send one for each id, or none")
        dispatcher, credentials = (
            await self._dispatchers.get(request.partition),
            dict(zip(request.ids, sent, strict=True)),
        )
        callers: dict[str, Caller] = {}

        async def identify(ids: list[str]) -> dict[str, ErrorDetail]:
            found = await self._callers.identify_each(peer, [credentials[each] for each in ids], "WaitTasks", terms)
            outcomes = list(zip(ids, found, strict=True))
            callers.update((task_id, each) for task_id, each in outcomes if isinstance(each, Caller))
            return {task_id: encode_error(each) for task_id, each in outcomes if isinstance(each, CoordinatorError)}

        if errors := await identify(list(credentials)):
            yield task_pb2.WaitTasksResponse(errors=errors)
        scopes = {task_id: caller.scope for task_id, caller in callers.items()}
        async with aclosing(queries.wait_tasks(dispatcher, scopes)) as responses:
            async for response in responses:
                # A token may have been revoked during the wait. A grant is renewed, so the one sent may have expired.
                if ids := [task.id for task in response.tasks if callers[task.id].kind == "token"]:
                    errors = await identify(ids)
                    tasks = [callers[task.id].redact(task) for task in response.tasks if task.id not in errors]
                    response = task_pb2.WaitTasksResponse(tasks=tasks, errors=errors)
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
        caller = await self._caller(request, context, "StreamTask")
        if request.partition:
            dispatcher = await self._dispatchers.get(request.partition)
            responses = queries.stream_task(dispatcher, request.id, request.after, caller.scope)
        else:
            responses = self._router.stream(request.id, request.after)
        async with aclosing(responses):
            async for response in responses:
                if caller.kind == "token":
                    await self._caller(request, context, "StreamTask")  # It may have expired or been revoked.
                    if response.HasField("task"):
                        response.task.CopyFrom(caller.redact(response.task))
                yield response

    async def ListTasks(self, request: task_pb2.ListTasksRequest, context: Context) -> task_pb2.ListTasksResponse:
        caller = await self._caller(request, context, "ListTasks")
        if not request.partition:
            return await self._router.list_tasks(request)
        dispatcher = await self._dispatchers.get(request.partition)
        if caller.scope.user is None:
            return await queries.list_tasks(dispatcher, request, caller.scope)
        # A listing can read thousands of records, so one user gets one at a time.
        async with self._listing.setdefault(caller.scope.user, asyncio.Lock()):
            page = await queries.list_tasks(dispatcher, request, caller.scope)
        return task_pb2.ListTasksResponse(tasks=map(caller.redact, page.tasks), is_truncated=page.is_truncated)

    async def ResolveDeadLetters(
        self, request: task_pb2.ResolveDeadLettersRequest, context: Context
    ) -> task_pb2.ResolveDeadLettersResponse:
        caller = await self._caller(request, context, "ResolveDeadLetters")
        if not request.partition:
            return task_pb2.ResolveDeadLettersResponse(count=await self._router.resolve_dead_letters(request))
        dispatcher = await self._dispatchers.get(request.partition)
        if caller.kind == "grant" and (
            request.all
            or request.drop
            or len(request.ids) != 1
            or (await queries.get_task(dispatcher, request.ids[0], caller.scope)).caller_id != caller.task_id
        ):
            raise Forbidden("a running task may only replay one of its own children")
        if not request.all:
            task_ids = list(request.ids)
        elif request.expired:
            task_ids = await queries.expired_ids(dispatcher, request.queue)
        else:
            task_ids = queries.dead_letter_ids(dispatcher, request.queue)
        if request.drop:
            return task_pb2.ResolveDeadLettersResponse(count=await dispatcher.resolve_dead(task_ids, drop=True))
        return task_pb2.ResolveDeadLettersResponse(count=await replays.replay(dispatcher, self._router, task_ids))

    async def GetPoolStats(
        self, request: task_pb2.GetPoolStatsRequest, context: Context
    ) -> task_pb2.GetPoolStatsResponse:
        if not request.partition:
            return task_pb2.GetPoolStatsResponse(partitions=await self._router.stats(request.pool))
        stats = (await self._dispatchers.get(request.partition)).stats()
        stats.dispatcher_id = self._dispatchers.worker_id
        return task_pb2.GetPoolStatsResponse(partitions=[stats])

    async def GetTaskWaits(
        self, request: task_pb2.GetTaskWaitsRequest, context: Context
    ) -> task_pb2.GetTaskWaitsResponse:
        _check_count(request.ids)
        # The scope does not apply, because a cycle can pass through the tasks of several users.
        if (await self._caller(request, context, "GetTaskWaits")).kind == "token":
            raise Forbidden("a token may not call GetTaskWaits; use a certificate")
        if not request.partition:
            return task_pb2.GetTaskWaitsResponse(tasks=(await self._router.waits(request.ids)).values())
        dispatcher = await self._dispatchers.get(request.partition)
        return task_pb2.GetTaskWaitsResponse(tasks=await queries.task_waits(dispatcher, request.ids))

    async def TakePending(self, request: task_pb2.TakePendingRequest, context: Context) -> task_pb2.TakePendingResponse:
        _check_count([*request.recorded_ids, *request.known_ids])
        if (caller := await self._caller(request, context, "TakePending")).kind != "grant":
            raise Forbidden("only a running task may take messages; call ctx.take_pending in its handler")
        dispatcher = await self._dispatchers.get(request.partition)
        return task_pb2.TakePendingResponse(tasks=await dispatcher.take_pending(caller.task_id, request))

    async def Attach(  # type: ignore[override]  # The generated types do not allow `context.write` handlers.
        self, request_iterator: AsyncIterator[dispatch_pb2.ExecutorFrame], context: Context
    ) -> None:
        frames = aiter(request_iterator)
        first = await anext(frames, None)
        if first is None or not first.hello.instance_id or not first.HasField("status"):
            raise InvalidRequest("the first frame must have a hello and a status")
        if (caller := caller_of(context)) and caller.id != first.hello.instance_id:
            raise Forbidden(f"{caller.uri} may not attach as instance {first.hello.instance_id!r}")
        instance_id, terms = first.hello.instance_id, terms_of_caller(context)
        require_pools(instance_id, [first.hello.partition.rpartition(".")[0]], terms)
        confine_address(first.hello, terms, context.peer())
        confine_frame(first, terms, self._dispatchers.instance_weight(instance_id))
        dispatcher = await self._dispatchers.get(first.hello.partition)
        stream = dispatcher.attach(first)
        closed = OutcomeUnknown("the executor closed the stream")

        async def read() -> None:
            try:
                async for frame in frames:
                    confine_frame(frame, terms, self._dispatchers.instance_weight(instance_id))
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


def _check_not_routed(request: Any, credentials: Iterable[task_pb2.TaskCredential]) -> None:
    """Refuse a credential in a call that this worker would pass on with its own authority."""
    if not request.partition and any(each.WhichOneof("kind") for each in credentials):
        raise InvalidRequest("the request has a credential but no partition; send it to the task's dispatcher")


def _check_count(items: Sized) -> None:
    if len(items) > model.BATCH_TASKS_MAX:
        raise InvalidRequest(f"the request has {len(items)} tasks; send at most {model.BATCH_TASKS_MAX} per call")
