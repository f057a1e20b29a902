"""TaskService and DispatchService. A request that `is_routed` is answered here; any other is passed on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator, Sized
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from coordinator.api.v1 import dispatch_pb2, dispatch_pb2_grpc, task_pb2, task_pb2_grpc
from coordinator.api.v1.connection_pb2 import OAuthGrant
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.apps.connections.model import turn_of_state
from coordinator.apps.threads.model import PHONE_THREAD, check_title
from coordinator.common.metrics.slices import REQUEST_S_MAX
from coordinator.common.model.errors import (
    CoordinatorError,
    Forbidden,
    InvalidRequest,
    NotPrimary,
    RefusalReason,
    Refused,
    WorkerUnreachable,
)
from coordinator.common.model.keys import SECRET_PREFIX, key_hash
from coordinator.common.model.scope import Scope
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.common.runtime.grpc.handlers import Context
from coordinator.common.runtime.shielding import shield
from coordinator.common.tls import audit
from coordinator.common.tls.authorization import STATE_CONTENTS
from coordinator.common.tls.interceptor import audit_call, auditing_unknown_outcome, caller_of, constraints_of_caller
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.questions import STAFF_QUESTIONS_VERSION
from coordinator.fleet.tasks.redaction import for_reader
from coordinator.fleet.tasks.router import TaskRouter
from coordinator.fleet.tasks.waits import check_signal, set_sender
from worker_agent.cluster.state.writes import check_user
from worker_agent.common.oauth_http import revoke
from worker_agent.tasks.load.unserved import Unserved
from worker_agent.tasks.owner import listing, resident_admin, scheduler, views
from worker_agent.tasks.owner.host import Owners, ranges_of
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.secrets import Reencryption
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.rpc.arguments.digests import digest_value
from worker_agent.tasks.rpc.attachment import InstanceStream
from worker_agent.tasks.rpc.callers import Caller, Callers, check_user_access
from worker_agent.tasks.rpc.constraints import confine_hello
from worker_agent.tasks.rpc.dead_letters import Resolution
from worker_agent.tasks.rpc.descendants import total_tokens
from worker_agent.tasks.rpc.following import FollowStream
from worker_agent.tasks.rpc.intake import Intake
from worker_agent.tasks.rpc.refusals import count_refusals

OUTAGE_S_MAX = 10.0
"""How long a client's stream waits for a task's owner. It outlasts a failover, but this worker may be cut off."""

_PHONE_CALL_METHODS = ("CancelTask", "SignalTask", "ReadThread", "UpdateThread")
"""The methods that a gateway may call without a token for a phone call, besides submitting and following.

Each is limited to the phone call's thread.
"""

REENCRYPTED_TOGETHER = 50
"""The number of users whose secrets are re-encrypted in one event loop iteration."""
PARSED_HERE_BYTES = 2 << 10
"""The size of the largest signal that is validated on the event loop. A larger one is validated in a thread."""


@dataclass(frozen=True)
class _Search:
    """An authorized thread search: the stored rows of the user to search, and the caller's scope."""

    tenant: Tenant
    scope: Scope


class TaskService(task_pb2_grpc.TaskServiceServicer, dispatch_pb2_grpc.DispatchServiceServicer):
    """The gRPC interface of a worker's owners. The methods are documented in task.proto and dispatch.proto.

    `instance_weight` returns the weight that the masters have for an instance.
    """

    def __init__(
        self,
        owners: Owners,
        router: TaskRouter,
        callers: Callers,
        intake: Intake,
        instance_weight: Callable[[str], float],
        unserved: Unserved,
        *,
        has_session_lease: Callable[[], bool],
    ) -> None:
        self._has_session_lease = has_session_lease
        self._unserved = unserved
        self._owners = owners
        self._driver = owners.driver
        self._router = router
        self._callers = callers
        self._intake = intake
        self._instance_weight = instance_weight
        self._listing: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._follow_streams: dict[bytes, FollowStream] = {}
        """The open streams, by their keys."""

    async def _caller(self, request: Any, context: Context, method: str) -> Caller:
        _check_not_routed(request, [request.credential])
        is_for_call = request.credential.is_webhook and method in _PHONE_CALL_METHODS
        constraints = constraints_of_caller(context) if is_for_call else None
        (caller,) = await self._callers.identify_each(
            caller_of(context), [request.credential], method, constraints, audits=False
        )
        if isinstance(caller, CoordinatorError):
            raise caller
        return caller

    async def _with_task[T](
        self, caller: Caller, task_id: str, action: Callable[[Owner, Tenant, TaskRow], T], *, is_change: bool = False
    ) -> T:
        """Call `action` on a task within the caller's scope, and return its result once the task's state is durable."""
        owner = await self._owners.at(model.task_hash(task_id))
        if is_change:
            self._owners.check_writable(owner)
        tenant = self._driver.apply(owner.table.gate_of, task_id)
        return await self._driver.ask(tenant, lambda: action(owner, *caller.find(owner, task_id)), is_change=is_change)

    async def SubmitTasks(self, request: task_pb2.SubmitTasksRequest, context: Context) -> task_pb2.SubmitTasksResponse:
        _check_count(request.tasks)
        if request.is_routed:
            peer = caller_of(context)
            constraints = constraints_of_caller(context)
            loop = asyncio.get_running_loop()
            started_s = loop.time()
            stream = self._follow_streams.get(request.stream_key) if request.tasks else None
            subscription = _subscription_in(request) if stream else None  # Before the intake removes the credential.
            try:
                outcomes = await self._intake.submit(request, peer, constraints, context.time_remaining())
            finally:  # What cannot be deferred may have arguments that take long to validate.
                if request.may_defer and loop.time() > started_s + REQUEST_S_MAX:
                    self._unserved.note(started_s)
            if stream and subscription and outcomes[0].id:
                subscription.id = outcomes[0].id
                await stream.add(subscription)
            accepts_reports = self._owners.node.context.cluster_version() >= model.THROTTLING_VERSION
            return task_pb2.SubmitTasksResponse(outcomes=outcomes, accepts_refusal_reports=accepts_reports)
        _check_not_routed(request, (each.credential for each in request.tasks))
        caller = await self._callers.identify(caller_of(context), task_pb2.TaskCredential(), "SubmitTasks")
        tasks = list(request.tasks)
        for submission in tasks:
            caller.check_origin(submission)
        return task_pb2.SubmitTasksResponse(
            outcomes=[
                task_pb2.SubmitOutcome(error=encode_error(each)) if isinstance(each, CoordinatorError) else each
                for each in await self._router.submit_many(tasks)
            ]
        )

    async def ReportRefusals(
        self, request: task_pb2.ReportRefusalsRequest, context: Context
    ) -> task_pb2.ReportRefusalsResponse:
        _check_count(request.users)
        constraints = constraints_of_caller(context)
        (caller,) = await self._callers.identify_each(
            caller_of(context), [request.credential], "SubmitTasks", constraints, audits=False
        )
        if isinstance(caller, CoordinatorError):
            raise caller
        owner = await self._owners.at(request.key_hash)
        if request.users:
            self._driver.apply(count_refusals, owner, request, caller)
        return task_pb2.ReportRefusalsResponse()

    async def GetTask(self, request: task_pb2.GetTaskRequest, context: Context) -> task_pb2.GetTaskResponse:
        caller = await self._caller(request, context, "GetTask")
        if not request.is_routed:
            return await self._router.call(request.id, "GetTask", request)  # type: ignore[no-any-return]

        def describe(owner: Owner, tenant: Tenant, row: TaskRow) -> task_pb2.TaskInfo:
            stage = row if request.is_stage else owner.table.current(tenant, row)
            info = views.publish(owner.queries.describe(tenant, stage, request.id))
            info.open_questions.extend(owner.queries.describe_questions(tenant, stage.task, request.id))
            return info

        task = await self._with_task(caller, request.id, describe)
        if request.adds_descendants:
            task.tokens, task.output_tokens = await total_tokens(self._owners, self._router, request.id)
        return task_pb2.GetTaskResponse(task=caller.redact(task))

    async def ReadJournal(self, request: task_pb2.ReadJournalRequest, context: Context) -> task_pb2.ReadJournalResponse:
        caller = await self._caller(request, context, "ReadJournal")

        def read(owner: Owner, tenant: Tenant, row: TaskRow) -> task_pb2.ReadJournalResponse:
            if caller.scope.user is not None:  # They hold the application's prompts, tool results and tracebacks.
                raise Forbidden("a user's token may not read steps and logs; use a service token")
            return owner.queries.read_journal(tenant, row, log=request.log, after=request.after)

        if request.is_routed:
            page = await self._with_task(caller, request.id, read)
        else:
            page = await self._router.read_journal(request.id, request.log, request.after)
        if request.credential.WhichOneof("kind") or not _may_read_state(context):
            for entry in page.entries:
                if entry.kind in ("inputs", "read", "value"):  # Copies of state, which this caller may not read.
                    entry.value = ""
        return page

    async def CancelTask(self, request: task_pb2.CancelTaskRequest, context: Context) -> task_pb2.CancelTaskResponse:
        caller = await self._caller(request, context, "CancelTask")

        def cancel(owner: Owner, tenant: Tenant, row: TaskRow) -> task_pb2.TaskInfo:
            caller.check_thread(row.task.thread)
            owner.cancel(tenant, row)
            return views.publish(owner.queries.describe(tenant, owner.table.current(tenant, row), request.id))

        # A worker that passes the call on records it too, because the owner sees only that worker as the caller.
        details = f"id={request.id}"
        with auditing_unknown_outcome(context, caller=caller.name, action=audit.CANCEL_ACTION, details=details):
            if request.is_routed:
                task = await self._with_task(caller, request.id, cancel, is_change=True)
            else:
                task = await self._router.cancel(request.id)
        if task.cancel_requested or task.state == task_pb2.TASK_STATE_CANCELLED:  # Otherwise it had already ended.
            details += f" name={task.name} user={task.user}"
            audit_call(context, caller=caller.name, action=audit.CANCEL_ACTION, details=details)
        return task_pb2.CancelTaskResponse(task=caller.redact(task))

    async def SignalTask(self, request: task_pb2.SignalTaskRequest, context: Context) -> task_pb2.SignalTaskResponse:
        caller = await self._caller(request, context, "SignalTask")
        if request.signal.ByteSize() > PARSED_HERE_BYTES:
            await asyncio.to_thread(check_signal, request.signal)
            digest = await asyncio.to_thread(digest_value, request.signal.value)
        else:
            check_signal(request.signal)
            digest = digest_value(request.signal.value)
        signal = request.signal
        if caller.kind != "shard worker" or not signal.sender:  # A worker that passes a call on has named its caller.
            set_sender(signal, caller.sender)

        def send(owner: Owner, tenant: Tenant, row: TaskRow) -> str:
            caller.check_thread(row.task.thread)
            owner.signal(tenant, row, signal, digest)
            return tenant.user

        if request.is_routed:
            user = await self._with_task(caller, request.id, send, is_change=True)
            details = f"id={request.id} name={signal.name} user={user} sender={signal.sender}"
            audit.record(caller.name, audit.SIGNAL_ACTION, "ok", details)
        else:
            await self._router.signal(request.id, request.signal)
        return task_pb2.SignalTaskResponse()

    async def FollowTasks(  # type: ignore[override]  # The generated types do not allow `context.write` handlers.
        self, request_iterator: AsyncIterator[task_pb2.FollowTasksRequest], context: Context
    ) -> None:
        identify = partial(self._callers.identify_each, caller_of(context), constraints=constraints_of_caller(context))
        stream = FollowStream(self._owners, identify, self._has_session_lease)
        self._follow_streams[stream.key] = stream
        try:
            await stream.serve(request_iterator, context.write)
        finally:
            del self._follow_streams[stream.key]

    async def WaitTasks(
        self, request: task_pb2.WaitTasksRequest, context: Context
    ) -> AsyncIterator[task_pb2.WaitTasksResponse]:
        _check_count(request.ids)
        await self._callers.identify(caller_of(context), task_pb2.TaskCredential(), "WaitTasks")

        async def wait(task_id: str) -> task_pb2.WaitTasksResponse:
            try:
                return task_pb2.WaitTasksResponse(tasks=[await self._router.wait(task_id, outage_s_max=OUTAGE_S_MAX)])
            except WorkerUnreachable:
                raise  # The caller must go on elsewhere. An entry in `errors` would look final.
            except CoordinatorError as error:
                return task_pb2.WaitTasksResponse(errors={task_id: encode_error(error)})

        waits = [asyncio.create_task(wait(task_id)) for task_id in set(request.ids)]
        try:
            for each in asyncio.as_completed(waits):
                yield await each
        finally:
            for task in waits:
                task.cancel()
            await asyncio.gather(*waits, return_exceptions=True)

    async def StreamTask(
        self, request: task_pb2.StreamTaskRequest, context: Context
    ) -> AsyncGenerator[task_pb2.StreamTaskResponse]:
        await self._callers.identify(caller_of(context), task_pb2.TaskCredential(), "StreamTask")
        async with aclosing(self._router.stream(request.id, request.after, outage_s_max=OUTAGE_S_MAX)) as updates:
            async for update in updates:
                task = update.task if update.HasField("task") else None
                yield task_pb2.StreamTaskResponse(output=update.output, task=task, waiting_reason=update.waiting_reason)

    async def ListTasks(self, request: task_pb2.ListTasksRequest, context: Context) -> task_pb2.ListTasksResponse:
        caller = await self._caller(request, context, "ListTasks")
        if request.is_routed:
            async with self._listing_for(caller, request.user) as owners:
                page = await self._list(owners, request, caller)
        else:
            page = await self._router.list_tasks(request)
        if caller.is_reader:
            for task in page.tasks:
                task.CopyFrom(for_reader(task))
        return page

    @asynccontextmanager
    async def _listing_for(self, caller: Caller, user: str) -> AsyncGenerator[list[Owner]]:
        """Admit a caller's listing for one user, or for all, and yield the owners to read."""
        if caller.scope.user in (None, user):  # A user learns nothing about another.
            await check_user_access(self._owners, caller, user)
        owners = await self._owners_of(user)
        if caller.scope.user is None:
            yield owners
            return
        # A listing can read thousands of records, so one user gets one at a time.
        async with self._listing.setdefault(caller.scope.user, asyncio.Lock()):
            yield owners

    async def ListQuestions(
        self, request: task_pb2.ListQuestionsRequest, context: Context
    ) -> task_pb2.ListQuestionsResponse:
        caller = await self._caller(request, context, "ListQuestions")
        if self._owners.node.context.cluster_version() < STAFF_QUESTIONS_VERSION:
            raise Refused(
                RefusalReason.PRECONDITION,
                f"listing questions needs cluster version {STAFF_QUESTIONS_VERSION}; "
                "upgrade every master and worker (see `clusterctl status`)",
            )
        if caller.kind != "shard worker" or not request.sender:  # A worker that passes a call on has named its caller.
            request.sender = caller.sender
        if not request.is_routed:
            return await self._router.list_questions(request)
        async with self._listing_for(caller, request.user) as owners:
            page = task_pb2.ListQuestionsResponse(ranges=ranges_of(owners))
            steps = listing.list_questions(owners, request, scope=caller.scope, sender=request.sender, page=page)
            await self._fill_page(owners, steps, lambda: [each.task_id for each in page.questions])
        return page

    async def _owners_of(self, user: str) -> list[Owner]:
        """Return the owner of a user's shard, or all owners on this worker if `user` is empty."""
        if user:
            return [await self._owners.at(key_hash(user))]
        return await self._owners.confirmed()

    async def _list(
        self, owners: list[Owner], request: task_pb2.ListTasksRequest, caller: Caller
    ) -> task_pb2.ListTasksResponse:
        page = task_pb2.ListTasksResponse(ranges=ranges_of(owners))
        steps = listing.list_tasks(owners, request, scope=caller.scope, page=page)
        await self._fill_page(owners, steps, lambda: [task.id for task in page.tasks])
        if caller.scope.user is not None:
            for task in page.tasks:
                task.CopyFrom(views.for_user(task))
        return page

    async def _fill_page(self, owners: list[Owner], steps: Iterator[None], task_ids: Callable[[], list[str]]) -> None:
        """Run a listing's `steps`, yielding to the event loop between them.

        Return once the listed tasks are durable.
        """

        def run_step() -> bool:
            # Each row would begin a transaction, which costs as much as reading it. Several shards have few rows each.
            with owners[0].shard.reader().transaction() if len(owners) == 1 else nullcontext():
                return next(steps, True) is None

        while self._driver.apply(run_step):
            await asyncio.sleep(0)
            if any(each.is_closed for each in owners):
                raise NotPrimary("a shard has got another owner during the listing")
        places = set(map(model.task_hash, task_ids()))
        tenants = {each.tenants.gate for each in owners}
        for owner in owners:
            tenants.update(owner.tenants.writing_at(places))
        await asyncio.gather(*map(self._driver.settle, tenants))

    async def ListResidents(
        self, request: task_pb2.ListResidentsRequest, context: Context
    ) -> task_pb2.ListResidentsResponse:
        if request.is_routed:
            owners = await self._owners_of(request.user)
            page = task_pb2.ListResidentsResponse(ranges=ranges_of(owners))
            steps = resident_admin.list_residents(owners, request, page)
            await self._fill_page(owners, steps, lambda: [each.task_id for each in page.residents if each.task_id])
        else:
            page = await self._router.list_residents(request)
        if not _may_read_state(context):
            for each in page.residents:
                each.error = ""
                each.reason = ""  # It may quote an error.
        return page

    async def RestartResident(
        self, request: task_pb2.RestartResidentRequest, context: Context
    ) -> task_pb2.RestartResidentResponse:
        def restart(owner: Owner, tenant: Tenant, _: Scope) -> task_pb2.RestartResidentResponse:
            resident_admin.restart(owner, tenant, request.name)
            return task_pb2.RestartResidentResponse()

        return await self._with_tenant(request, context, "RestartResident", restart, is_change=True)

    async def RunResidentCommand(
        self, request: task_pb2.RunResidentCommandRequest, context: Context
    ) -> task_pb2.RunResidentCommandResponse:
        def run(owner: Owner, tenant: Tenant, _: Scope) -> task_pb2.RunResidentCommandResponse:
            return task_pb2.RunResidentCommandResponse(task_id=resident_admin.run_command(owner, tenant, request))

        return await self._with_tenant(request, context, "RunResidentCommand", run, is_change=True)

    async def _with_tenant[T](
        self,
        request: Any,
        context: Context,
        method: str,
        action: Callable[[Owner, Tenant, Scope], T],
        *,
        is_change: bool = False,
        audit_action: str = "",
        audit_field: str = "name",
    ) -> T:
        """Authorize a request, call `action` on its user's `Tenant`, and return the result once it is durable.

        A request without `is_routed` is forwarded to the user's owner instead. With `audit_action`, write the caller
        and the request's `user` and `audit_field` to the audit log.
        """
        caller = await self._caller(request, context, method)
        check_user(request.user)
        caller.scope.check(request.user)

        async def serve() -> T:
            if not request.is_routed:
                forwarded: T = await self._router.call_at(key_hash(request.user), method, request)
                return forwarded
            owner = await self._owners.at(key_hash(request.user))
            if is_change:
                self._owners.check_writable(owner)
            tenant = self._driver.apply(owner.tenant, request.user)
            caller.check_access(tenant)
            return await self._driver.ask(tenant, partial(action, owner, tenant, caller.scope), is_change=is_change)

        if not audit_action:
            return await serve()
        details = f"{audit_field}={getattr(request, audit_field)} user={request.user}"
        with auditing_unknown_outcome(context, caller=caller.name, action=audit_action, details=details):
            result = await serve()
        audit_call(context, caller=caller.name, action=audit_action, details=details)
        return result

    async def ListThreads(self, request: task_pb2.ListThreadsRequest, context: Context) -> task_pb2.ListThreadsResponse:
        def list_threads(owner: Owner, tenant: Tenant, scope: Scope) -> task_pb2.ListThreadsResponse:
            return task_pb2.ListThreadsResponse(page=owner.threads.list_threads(tenant, request.range, scope))

        return await self._with_tenant(request, context, "ListThreads", list_threads)

    async def ReadThread(self, request: task_pb2.ReadThreadRequest, context: Context) -> task_pb2.ReadThreadResponse:
        if request.credential.is_webhook and request.range.thread != PHONE_THREAD:
            raise Forbidden(f"without a token, a gateway may only read the thread {PHONE_THREAD!r}")

        def read(owner: Owner, tenant: Tenant, scope: Scope) -> task_pb2.ReadThreadResponse:
            return task_pb2.ReadThreadResponse(page=owner.threads.read(tenant, request.range, scope))

        return await self._with_tenant(request, context, "ReadThread", read)

    async def SearchThreads(
        self, request: task_pb2.SearchThreadsRequest, context: Context
    ) -> task_pb2.SearchThreadsResponse:
        def prepare(owner: Owner, tenant: Tenant, scope: Scope) -> task_pb2.SearchThreadsResponse | _Search:
            return _Search(tenant, scope)

        # After this, every earlier change can be read from the store.
        prepared = await self._with_tenant(request, context, "SearchThreads", prepare)
        if not isinstance(prepared, _Search):  # Another worker has answered.
            return prepared
        page = await self._owners.search(prepared.tenant, request.search, prepared.scope)
        return task_pb2.SearchThreadsResponse(page=page)

    async def UpdateThread(
        self, request: task_pb2.UpdateThreadRequest, context: Context
    ) -> task_pb2.UpdateThreadResponse:
        is_heard_in_call = request.thread == PHONE_THREAD and request.HasField("heard")
        if request.credential.is_webhook and not is_heard_in_call:
            raise Forbidden(f"without a token, a gateway may only report what was heard in the thread {PHONE_THREAD!r}")

        def update(owner: Owner, tenant: Tenant, scope: Scope) -> task_pb2.UpdateThreadResponse:
            head = owner.threads.get(tenant, request.thread, scope)
            if request.HasField("rewind"):
                owner.rewinds.request(tenant, head, request.rewind, request.id)
            elif request.HasField("heard"):
                owner.transcripts.add_heard(tenant, head, request.heard)
            else:
                owner.transcripts.set_title(tenant, head, check_title(request.title))
            head = owner.threads.get(tenant, request.thread, scope)
            return task_pb2.UpdateThreadResponse(thread=owner.threads.describe(tenant, head))

        return await self._with_tenant(request, context, "UpdateThread", update, is_change=True)

    async def DeleteThread(
        self, request: task_pb2.DeleteThreadRequest, context: Context
    ) -> task_pb2.DeleteThreadResponse:
        def delete(owner: Owner, tenant: Tenant, scope: Scope) -> task_pb2.DeleteThreadResponse:
            if owner.threads.find(tenant, request.thread, scope):
                owner.thread_deletion.start(tenant, request.thread)
            return task_pb2.DeleteThreadResponse()

        return await self._with_tenant(
            request,
            context,
            "DeleteThread",
            delete,
            is_change=True,
            audit_action=audit.DELETE_THREAD_ACTION,
            audit_field="thread",
        )

    async def SetSecret(self, request: task_pb2.SetSecretRequest, context: Context) -> task_pb2.SetSecretResponse:
        def put(owner: Owner, tenant: Tenant, scope: Scope) -> task_pb2.SetSecretResponse:
            _check_may_use_secrets(scope)
            owner.secrets.put(tenant, request.name, request.value)
            return task_pb2.SetSecretResponse()

        return await self._with_tenant(
            request, context, "SetSecret", put, is_change=True, audit_action=audit.SET_SECRET_ACTION
        )

    async def ListSecrets(self, request: task_pb2.ListSecretsRequest, context: Context) -> task_pb2.ListSecretsResponse:
        def list_secrets(owner: Owner, tenant: Tenant, scope: Scope) -> task_pb2.ListSecretsResponse:
            _check_may_use_secrets(scope)
            return task_pb2.ListSecretsResponse(secrets=owner.secrets.list_secrets(tenant))

        return await self._with_tenant(request, context, "ListSecrets", list_secrets)

    async def DeleteSecret(
        self, request: task_pb2.DeleteSecretRequest, context: Context
    ) -> task_pb2.DeleteSecretResponse:
        def delete(owner: Owner, tenant: Tenant, scope: Scope) -> task_pb2.DeleteSecretResponse:
            _check_may_use_secrets(scope)
            owner.secrets.delete(tenant, request.name)
            return task_pb2.DeleteSecretResponse()

        return await self._with_tenant(
            request, context, "DeleteSecret", delete, is_change=True, audit_action=audit.DELETE_SECRET_ACTION
        )

    async def ReencryptSecrets(
        self, request: task_pb2.ReencryptSecretsRequest, context: Context
    ) -> task_pb2.ReencryptSecretsResponse:
        counts = Reencryption()
        owners = await self._owners.confirmed()
        for owner in owners:
            if owner.secrets.newest_key_number() < request.key_number:
                raise NotPrimary(f"worker {self._owners.worker_id} has not received the new key yet")
            # A secret that arrives from now on is written with the new key.
            for group in self._driver.in_groups(owner.tenants.having(SECRET_PREFIX), REENCRYPTED_TOGETHER):
                self._owners.check_writable(owner)
                changes = [
                    self._driver.ask(tenant, partial(owner.secrets.reencrypt, tenant, counts)) for tenant in group
                ]
                await asyncio.gather(*changes)
        return task_pb2.ReencryptSecretsResponse(
            ranges=ranges_of(owners), reencrypted=counts.reencrypted, unreadable=counts.unreadable
        )

    async def ListConnections(
        self, request: task_pb2.ListConnectionsRequest, context: Context
    ) -> task_pb2.ListConnectionsResponse:
        def list_connections(owner: Owner, tenant: Tenant, scope: Scope) -> task_pb2.ListConnectionsResponse:
            _check_may_use_secrets(scope)
            return task_pb2.ListConnectionsResponse(
                connections=[each.info for each in owner.connections.grants(tenant)]
            )

        return await self._with_tenant(request, context, "ListConnections", list_connections)

    async def DeleteConnection(
        self, request: task_pb2.DeleteConnectionRequest, context: Context
    ) -> task_pb2.DeleteConnectionResponse:
        deleted = OAuthGrant()  # It stays empty on a worker that only passes the call on.

        def delete(owner: Owner, tenant: Tenant, scope: Scope) -> task_pb2.DeleteConnectionResponse:
            _check_may_use_secrets(scope)
            deleted.CopyFrom(owner.connections.delete(tenant, request.name))
            return task_pb2.DeleteConnectionResponse()

        response = await self._with_tenant(
            request, context, "DeleteConnection", delete, is_change=True, audit_action=audit.DELETE_CONNECTION_ACTION
        )
        if deleted.HasField("revocation"):
            response.revocation_problem = await shield(revoke(deleted))
        return response

    async def ReceiveAuthorization(
        self, request: task_pb2.ReceiveAuthorizationRequest, context: Context
    ) -> task_pb2.ReceiveAuthorizationResponse:
        if not request.is_routed or not request.credential.is_webhook:
            raise InvalidRequest("ReceiveAuthorization needs `is_routed` and a gateway's credential")
        constraints = constraints_of_caller(context)
        caller = await self._callers.identify(
            caller_of(context), request.credential, "ReceiveAuthorization", constraints
        )

        def receive(owner: Owner, tenant: Tenant, row: TaskRow) -> task_pb2.ReceiveAuthorizationResponse:
            return owner.connections.receive(tenant, row.task, request)

        return await self._with_task(caller, turn_of_state(request.state), receive, is_change=True)

    async def ResolveDeadLetters(
        self, request: task_pb2.ResolveDeadLettersRequest, context: Context
    ) -> task_pb2.ResolveDeadLettersResponse:
        caller = await self._caller(request, context, "ResolveDeadLetters")
        if not request.is_routed:
            return task_pb2.ResolveDeadLettersResponse(count=await self._router.resolve_dead_letters(request))
        resolution = Resolution(self._owners, request)
        for task_id in request.ids:
            await self._with_task(caller, task_id, resolution.resolve, is_change=True)
        if request.all:
            await resolution.resolve_all()
        return resolution.finish()

    async def GetPoolStats(
        self, request: task_pb2.GetPoolStatsRequest, context: Context
    ) -> task_pb2.GetPoolStatsResponse:
        if not request.is_routed:
            return await self._router.stats(request.pool)
        ranges = ranges_of([each for each in await self._owners.confirmed() if each.tenants.is_counted])
        pools = [each for each in self._owners.stats() if request.pool in ("", each.pool)]
        return task_pb2.GetPoolStatsResponse(pools=pools, ranges=ranges)

    async def SyncLoop(self, request: task_pb2.SyncLoopRequest, context: Context) -> task_pb2.SyncLoopResponse:
        with suppress(CoordinatorError):
            await self._owners.catalog.refresh()  # The job may have changed just now.
        owners = await self._owners.confirmed()
        counts = {each: await scheduler.sync_loop(self._driver, each, request.task) for each in owners}
        owners = [each for each in owners if not each.is_closed]
        return task_pb2.SyncLoopResponse(ranges=ranges_of(owners), users=[counts[each] for each in owners])

    async def Deliver(self, request: dispatch_pb2.DeliverRequest, context: Context) -> dispatch_pb2.DeliverResponse:
        return dispatch_pb2.DeliverResponse(
            replies=await self._intake.apply_outbox_messages(request.key_hash, request.messages)
        )

    async def GetTaskStatuses(
        self, request: dispatch_pb2.GetTaskStatusesRequest, context: Context
    ) -> dispatch_pb2.GetTaskStatusesResponse:
        _check_count(request.ids)
        return dispatch_pb2.GetTaskStatusesResponse(tasks=await self._intake.local_statuses(request.ids))

    async def Attach(  # type: ignore[override]  # The generated types do not allow `context.write` handlers.
        self, request_iterator: AsyncIterator[dispatch_pb2.InstanceFrame], context: Context
    ) -> None:
        frames = aiter(request_iterator)
        first = await anext(frames, None)
        if first is None or not first.hello.instance_id:
            raise InvalidRequest("the first frame must have a hello")
        caller = caller_of(context)
        if caller and caller.id != first.hello.instance_id:
            raise Forbidden(f"{caller.uri} may not attach as instance {first.hello.instance_id!r}")
        constraints = constraints_of_caller(context)
        confine_hello(first.hello, constraints, context.peer())
        stream = InstanceStream(self._owners, self._router.catalog, constraints, self._instance_weight)
        await stream.serve(first, frames, context.write)


def _subscription_in(request: task_pb2.SubmitTasksRequest) -> task_pb2.TaskSubscription:
    """Return the subscription to a request's first task. It is a copy, which keeps no arguments in memory."""
    sent = request.subscription
    after = sent.after if sent.HasField("after") else None
    return task_pb2.TaskSubscription(number=sent.number, after=after, credential=request.tasks[0].credential)


def _may_read_state(context: Context) -> bool:
    """Return whether the caller's certificate may see the contents of users' state."""
    peer = caller_of(context)
    return peer is None or peer.role in STATE_CONTENTS


def _check_not_routed(request: Any, credentials: Iterable[task_pb2.TaskCredential]) -> None:
    """Refuse a credential in a call that this worker would pass on with its own authority."""
    if not request.is_routed and any(each.WhichOneof("kind") for each in credentials):
        raise InvalidRequest("the request has a credential but not `is_routed`; send it to the task's owner")


def _check_may_use_secrets(scope: Scope) -> None:
    """Raise Forbidden for a token that is limited to a list of tasks, unless it is a sign-in token.

    Such a token could otherwise change the accounts that the user's other tasks use. A sign-in token always has a task
    list, but there it limits the user, and not a program that was given their token.
    """
    if scope.tasks is not None and not scope.is_sign_in:
        raise Forbidden("a token that is limited to certain tasks may not use secrets; use one without a task list")


def _check_count(items: Sized) -> None:
    if len(items) > model.BATCH_TASKS_MAX:
        raise InvalidRequest(f"the request has {len(items)} tasks; send at most {model.BATCH_TASKS_MAX} per call")
