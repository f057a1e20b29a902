"""ScheduleService: read and change a user's schedules for a client or a gateway."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import islice
from typing import Any

from coordinator.api.v1 import schedule_pb2, schedule_pb2_grpc
from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.schedule_pb2 import ScheduleCount, ScheduleDefinition, ScheduleKey
from coordinator.api.v1.state_pb2 import Mutation, WriteRequest
from coordinator.api.v1.task_pb2 import Task, TaskCredential, TaskSubmission
from coordinator.apps.schedules import model
from coordinator.apps.schedules import status as decide
from coordinator.apps.schedules.counts import PAGE_SCHEDULES, add_up
from coordinator.apps.schedules.status import Rows
from coordinator.common.model.errors import Forbidden, InvalidRequest, VersionConflict
from coordinator.common.model.keys import JOURNAL_PREFIX, SCHEDULE_PREFIX, key_hash
from coordinator.common.model.scope import Scope
from coordinator.common.rpc.errors import error_of_detail
from coordinator.common.rpc.fingerprints import request_fingerprint
from coordinator.common.rpc.masters import new_request_id
from coordinator.common.runtime.grpc.handlers import Context
from coordinator.common.tls.interceptor import caller_of
from coordinator.fleet.tasks.model import RECURRING_PRIORITY, defines_all, parse_priority
from coordinator.fleet.tasks.router import TaskRouter
from worker_agent.cluster.state.generation import being_erased
from worker_agent.cluster.state.walks import WalkThrottle
from worker_agent.cluster.state.writes import check_user
from worker_agent.cluster.storage.key_index import IndexedKey
from worker_agent.tasks.owner import validation
from worker_agent.tasks.owner.host import Owners
from worker_agent.tasks.owner.loops import follow_job
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.scheduler import calculate
from worker_agent.tasks.owner.schedules import names_of, replace_rows
from worker_agent.tasks.rpc.arguments.checker import ArgumentChecker
from worker_agent.tasks.rpc.callers import Callers, check_class_not_raised, check_user_access

_NO_ROW = f"{JOURNAL_PREFIX}none"


class ScheduleService(schedule_pb2_grpc.ScheduleServiceServicer):
    """Implements ScheduleService, which schedule.proto documents. `send` makes a State API request on this worker."""

    def __init__(
        self,
        owners: Owners,
        send: Callable[[Any], Awaitable[Any]],
        router: TaskRouter,
        callers: Callers,
        *,
        arguments: ArgumentChecker,
    ) -> None:
        self._owners = owners
        self._send = send
        self._router = router
        self._callers = callers
        self._arguments = arguments

    async def _scope(self, user: str, token: str, context: Context) -> Scope:
        """Authorize a call. A token that may submit tasks may also see, pause and delete their schedules."""
        caller = await self._callers.identify(caller_of(context), _credential(token), "SubmitTasks")
        check_user(user)
        caller.scope.check(user)
        await check_user_access(self._owners, caller, user)
        return caller.scope

    async def PutSchedule(
        self, request: schedule_pb2.PutScheduleRequest, context: Context
    ) -> schedule_pb2.PutScheduleResponse:
        user = request.user
        name = request.name
        sent = request.definition
        scope = await self._scope(user, request.token, context)
        scope.check_may_schedule("create or replace a schedule")
        model.check_name(name)
        definition = ScheduleDefinition(
            task=sent.task, arguments=sent.arguments or "{}", timing=sent.timing, priority=sent.priority
        )
        definition.DiscardUnknownFields()
        await calculate(definition.timing, model.check_definition, definition)
        if definition.timing.is_loop and name != definition.task:
            raise InvalidRequest(f"a loop's schedule is named after its task; use {definition.task!r}, not {name!r}")
        # Check the submission that a run would make, as if the caller made it now.
        check = decide.submission(user, name, definition)
        check.is_check = True
        check.idempotency_key = ""
        check.schedule = ""
        await self._router.on_behalf_of(lambda: _credential(request.token)).submit(check)
        is_recurring = not definition.timing.at_unix_ms
        if is_recurring and scope.user is not None:  # Its runs have a lower default class than that submission.
            catalog = await self._router.catalog.get(lambda each: defines_all(each, [check]))
            check_class_not_raised(check, catalog, default=RECURRING_PRIORITY)
        definition.priority_max = parse_priority(scope.priority_max)
        while True:
            ((old, _),) = await self._read(user, name)
            if old.definition is not None and not scope.lists(old.definition.task):
                raise Forbidden(f"schedule {name!r} runs a task that the token does not list; use another name")
            definition.changed_unix_ms = self._owners.node.dispatcher.clock.wall_ms()
            if old.definition is None:  # A turn may have deleted it just now.
                decide.adopt(user, old)
            new = follow_job(
                old._replace(definition=definition), self._owners.catalog.current, definition.changed_unix_ms
            )
            await calculate(definition.timing, decide.adopt, user, new)
            new.status.is_paused |= request.pause
            with suppress(VersionConflict):
                await self._write(request, replace_rows(old, definition, new.status), [name])
                return schedule_pb2.PutScheduleResponse(schedule=_describe(new, scope))

    async def ListSchedules(
        self, request: schedule_pb2.ListSchedulesRequest, context: Context
    ) -> schedule_pb2.ListSchedulesResponse:
        scope = await self._scope(request.user, request.token, context)
        found = await self._find(request.user, request.name, scope)
        return schedule_pb2.ListSchedulesResponse(schedules=[_describe(each, scope) for each in found])

    async def ChangeSchedules(
        self, request: schedule_pb2.ChangeSchedulesRequest, context: Context
    ) -> schedule_pb2.ChangeSchedulesResponse:
        user = request.user
        scope = await self._scope(user, request.token, context)
        if bool(request.name) == request.all:
            raise InvalidRequest("select schedules either by name or with `all`")
        if not request.action or request.action not in schedule_pb2.ScheduleAction.values():
            raise InvalidRequest(f"invalid action {request.action}; use DELETE, PAUSE or RESUME")
        if request.action == schedule_pb2.SCHEDULE_ACTION_RESUME:
            scope.check_may_schedule("resume a schedule")
        while True:
            found = await self._find(user, request.name, scope)
            if request.action != schedule_pb2.SCHEDULE_ACTION_DELETE:
                found = [each for each in found if each.definition is not None]
            mutations = [mutation for each in found for mutation in await self._change(user, each, request.action)]
            with suppress(VersionConflict):
                # Write even if nothing matched. The request id then keeps a late copy from changing a newer schedule.
                mutations = mutations or [Mutation(key=_NO_ROW, delete=True)]
                await self._write(request, mutations, [each.name for each in found])
                return schedule_pb2.ChangeSchedulesResponse(count=len(found))

    async def CountSchedules(
        self, request: schedule_pb2.CountSchedulesRequest, context: Context
    ) -> schedule_pb2.CountSchedulesResponse:
        owner = await self._owners.at(request.first_hash)
        driver = self._owners.driver
        after = IndexedKey(SCHEDULE_PREFIX + request.after.name, request.after.user)
        entries = owner.tenants.walk(SCHEDULE_PREFIX, after=after)
        page = driver.apply(lambda: list(islice(entries, PAGE_SCHEDULES)))
        tasks = set(request.tasks)
        throttle = WalkThrottle()
        found = []
        for entry in page:
            definition = driver.apply(_read_definition, owner, entry)
            is_named = definition and definition.task in tasks and key_hash(entry.user) >= request.first_hash
            if definition and is_named and await self._would_break(_key_of(entry), definition, request.planned):
                is_loop = definition.timing.is_loop
                found.append(ScheduleCount(task=definition.task, is_loop=is_loop, count=1, example=_key_of(entry)))
            await throttle.step()
        await driver.settle(owner.tenants.gate)  # Raises unless this worker is still the shard's only primary.
        return schedule_pb2.CountSchedulesResponse(
            counts=add_up(found),
            last_hash=owner.last_hash,
            next=_key_of(page[-1]) if len(page) == PAGE_SCHEDULES else None,
        )

    async def _would_break(self, key: ScheduleKey, definition: ScheduleDefinition, planned: Catalog) -> bool:
        """Return whether the planned definitions lack a schedule's task, or refuse runs that are accepted now."""
        if definition.task not in planned.tasks and definition.task not in planned.pipelines:
            return True
        run = decide.submission(key.user, key.name, definition)
        return not await self._accepts(planned, run) and await self._accepts(self._owners.catalog.current, run)

    async def _accepts(self, catalog: Catalog, run: TaskSubmission) -> bool:
        """Return whether a run is valid for a catalog. Raises Overloaded if its arguments cannot be checked now."""
        try:
            validation.admit(run, catalog=catalog, settings=self._owners.node.context.settings, now_ms=0)
            (refusal,) = await self._arguments.screen([run], catalog, may_defer=False)
            if refusal:
                raise error_of_detail(refusal.error)
        except InvalidRequest:
            return False
        return True

    async def _change(self, user: str, rows: Rows, action: schedule_pb2.ScheduleAction.ValueType) -> list[Mutation]:
        status = rows.status
        if action == schedule_pb2.SCHEDULE_ACTION_DELETE:
            decide.adopt(user, rows._replace(definition=None))
            return replace_rows(rows, None, status if decide.has_open_run(status) else None)
        if action == schedule_pb2.SCHEDULE_ACTION_RESUME and status.is_paused and not status.timing.at_unix_ms:
            now_ms = self._owners.node.dispatcher.clock.wall_ms()
            status.next_unix_ms = await calculate(
                status.timing, model.time_after, user, rows.name, status.timing, now_ms
            )
        status.is_paused = action == schedule_pb2.SCHEDULE_ACTION_PAUSE
        return replace_rows(rows, rows.definition, status)

    async def _write(
        self,
        request: schedule_pb2.PutScheduleRequest | schedule_pb2.ChangeSchedulesRequest,
        mutations: list[Mutation],
        names: list[str],
    ) -> None:
        """Write through the State API, whose request ids make a retry apply once. Raises VersionConflict."""
        mutations += [Mutation(key=decide.timer_key(name, 0), put=b"") for name in names]
        write = WriteRequest(
            user=request.user,
            mutations=mutations,
            request_id=request.request_id or new_request_id(),
            fingerprint=request_fingerprint(request, without="token"),
            include_hidden=True,
        )
        await self._send(write)

    async def _read(self, user: str, name: str) -> list[tuple[Rows, Task | None]]:
        """Read a user's schedule by name, or all of their schedules if `name` is empty.

        Each comes with the final record of its run's task if the run has ended but the status still shows it as open,
        and otherwise with None.
        """
        owner = await self._owners.at(key_hash(user))
        driver = self._owners.driver
        tenant = driver.apply(owner.tenant, user)

        def read() -> list[tuple[Rows, Task | None]]:
            if tenant.generation.is_erasing:
                raise being_erased(user)
            found = [owner.schedules.read_rows(tenant, each) for each in ([name] if name else names_of(tenant))]
            return [
                (each, owner.schedules.final_record(tenant, each.status) if decide.has_open_run(each.status) else None)
                for each in found
            ]

        return await driver.ask(tenant, read)

    async def _find(self, user: str, name: str, scope: Scope) -> list[Rows]:
        """Return a user's schedules whose tasks `scope` allows: one by name, or all if `name` is empty.

        The results include the changed definitions and ended runs that the scheduler has not processed yet.
        """
        if name:
            model.check_name(name)
        found = []
        for rows, ended in await self._read(user, name):
            definition = rows.definition or rows.status.finished
            if not definition.task or not scope.lists(definition.task):
                continue
            if rows.definition is not None and not decide.is_adopted(rows):
                await calculate(rows.definition.timing, decide.adopt, user, rows)
            if ended is not None:
                await calculate(rows.status.timing, decide.finish, user, rows, ended)
            found.append(rows)
        return found


def _read_definition(owner: Owner, entry: IndexedKey) -> ScheduleDefinition | None:
    """Return the definition of the schedule that an index entry names.

    Return None if the schedule has been deleted meanwhile, or its user's rows are corrupt so that it cannot run.
    """
    tenant = owner.tenants.peek(entry.user)
    stored = tenant.get(entry.key) if tenant else None
    return ScheduleDefinition.FromString(stored) if stored else None


def _key_of(entry: IndexedKey) -> ScheduleKey:
    return ScheduleKey(user=entry.user, name=entry.key.removeprefix(SCHEDULE_PREFIX))


def _describe(rows: Rows, scope: Scope) -> schedule_pb2.ScheduleInfo:
    """Describe a schedule. For a user's token, hide the error texts, because an exception can contain anything."""
    info = decide.describe(rows)
    status = info.status
    if scope.user is not None and status.last_error:
        status.last_error = "a run has not succeeded"
        if status.last_run.error:
            status.last_run.error = f"the run has not succeeded; its id is {status.last_run.task_id}"
    return info


def _credential(token: str) -> TaskCredential:
    return TaskCredential(token=token) if token else TaskCredential()
