"""ScheduleService: read and change a user's schedules for a client or a gateway."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from coordinator.api.v1 import schedule_pb2, schedule_pb2_grpc
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition
from coordinator.api.v1.state_pb2 import Item, Mutation, ScanRequest
from coordinator.api.v1.task_pb2 import TaskCredential
from coordinator.common.model.errors import CoordinatorError, Forbidden, InvalidRequest, VersionConflict
from coordinator.common.model.keys import JOURNAL_PREFIX
from coordinator.common.model.scope import Scope
from coordinator.common.runtime.grpc.handlers import Context
from coordinator.common.tls.interceptor import caller_of
from coordinator.features.schedules import model
from coordinator.features.schedules import status as decide
from coordinator.features.schedules.status import Rows
from coordinator.features.tasks.model import parse_priority
from coordinator.features.tasks.router import TaskRouter
from worker_agent.state.writes import SCAN_ITEMS_MAX, check_user
from worker_agent.tasks.dispatcher.rpc.callers import Callers
from worker_agent.tasks.journal.store import Journals
from worker_agent.tasks.timers.layout import SCHEDULES, parse_rows, replace_rows, schedule_name
from worker_agent.tasks.timers.scheduler import calculate, final_record, read_rows, write_rows

LOOKUP_TIMEOUT_S = 1.0
"""How long a listing waits to learn whether the last runs have ended."""
_NO_ROW = f"{JOURNAL_PREFIX}none"


class ScheduleService(schedule_pb2_grpc.ScheduleServiceServicer):
    """The methods are documented in schedule.proto."""

    def __init__(self, journals: Journals, router: TaskRouter, callers: Callers) -> None:
        self._journals = journals
        self._router = router
        self._callers = callers

    async def _scope(self, user: str, token: str, context: Context) -> Scope:
        """Authorize a call. A token that may submit tasks may also manage their schedules."""
        scope = (await self._callers.identify(caller_of(context), _credential(token), "SubmitTasks")).scope
        check_user(user)
        scope.check(user)
        return scope

    async def PutSchedule(
        self, request: schedule_pb2.PutScheduleRequest, context: Context
    ) -> schedule_pb2.PutScheduleResponse:
        user, name, sent = request.user, request.name, request.definition
        scope = await self._scope(user, request.token, context)
        model.check_name(name)
        definition = ScheduleDefinition(
            task=sent.task, arguments=sent.arguments or "{}", timing=sent.timing, priority=sent.priority
        )
        definition.DiscardUnknownFields()
        await calculate(definition.timing, model.check_definition, definition)
        check = decide.submission(user, name, definition)
        check.idempotency_key, check.schedule, check.is_scheduled, check.is_check = "", "", False, True
        await self._router.on_behalf_of(lambda: _credential(request.token)).submit(check)
        definition.priority_max = parse_priority(scope.priority_max)
        while True:
            old = await read_rows(self._journals, user, name)
            if old.definition is not None and not scope.lists(old.definition.task):
                raise Forbidden(f"schedule {name!r} runs a task that the token does not list; use another name")
            definition.changed_unix_ms = self._journals.clock.wall_ms()
            if old.definition is None:  # A turn may have deleted it just now.
                decide.adopt(user, old)
            new = old._replace(definition=definition)
            await calculate(definition.timing, decide.adopt, user, new)
            new.status.is_paused |= request.pause
            with suppress(VersionConflict):
                await write_rows(self._journals, user, replace_rows(old, definition, new.status), request.request_id)
                return schedule_pb2.PutScheduleResponse(schedule=decide.describe(new))

    async def ListSchedules(
        self, request: schedule_pb2.ListSchedulesRequest, context: Context
    ) -> schedule_pb2.ListSchedulesResponse:
        user = request.user
        found = await self._find(user, request.name, await self._scope(user, request.token, context))

        async def refresh(rows: Rows) -> None:
            with suppress(CoordinatorError, TimeoutError):
                async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                    task = await final_record(self._journals, self._router, user, rows.status)
                if task:
                    await calculate(rows.status.timing, decide.finish, user, rows, task)

        # The scheduler looks at a long run rarely.
        queued = [each for each in found if decide.has_open_run(each.status) and each.status.last_run.is_queued]
        await asyncio.gather(*map(refresh, queued))
        return schedule_pb2.ListSchedulesResponse(schedules=map(decide.describe, found))

    async def ChangeSchedules(
        self, request: schedule_pb2.ChangeSchedulesRequest, context: Context
    ) -> schedule_pb2.ChangeSchedulesResponse:
        user = request.user
        scope = await self._scope(user, request.token, context)
        if bool(request.name) == request.all:
            raise InvalidRequest("select schedules either by name or with `all`")
        if not request.action or request.action not in schedule_pb2.ScheduleAction.values():
            raise InvalidRequest(f"invalid action {request.action}; use DELETE, PAUSE or RESUME")
        while True:
            found = await self._find(user, request.name, scope)
            if request.action != schedule_pb2.SCHEDULE_ACTION_DELETE:
                found = [each for each in found if each.definition is not None]
            mutations = [mutation for each in found for mutation in await self._change(user, each, request.action)]
            with suppress(VersionConflict):
                # Write even if nothing matched. The request id then keeps a late copy from changing a newer schedule.
                mutations = mutations or [Mutation(key=_NO_ROW, delete=True)]
                await write_rows(self._journals, user, mutations, request.request_id)
                return schedule_pb2.ChangeSchedulesResponse(count=len(found))

    async def _change(self, user: str, rows: Rows, action: schedule_pb2.ScheduleAction.ValueType) -> list[Mutation]:
        status = rows.status
        if action == schedule_pb2.SCHEDULE_ACTION_DELETE:
            decide.adopt(user, rows._replace(definition=None))
            return replace_rows(rows, None, status if decide.has_open_run(status) else None)
        if action == schedule_pb2.SCHEDULE_ACTION_RESUME and status.is_paused and not status.timing.at_unix_ms:
            now_ms = self._journals.clock.wall_ms()
            status.next_unix_ms = await calculate(
                status.timing, model.time_after, user, rows.name, status.timing, now_ms
            )
        status.is_paused = action == schedule_pb2.SCHEDULE_ACTION_PAUSE
        return replace_rows(rows, rows.definition, status)

    async def _find(self, user: str, name: str, scope: Scope) -> list[Rows]:
        """Return the adopted schedules within a scope: one by name, or all if it is empty."""
        if name:
            model.check_name(name)
            found = [await read_rows(self._journals, user, name)]
        else:
            items: dict[str, Item] = {}
            scan = ScanRequest(user=user, prefix=SCHEDULES, from_key=SCHEDULES, limit=SCAN_ITEMS_MAX)
            scan.include_hidden = True
            while scan.from_key:
                page = await self._journals.send(scan)
                items |= {item.key: item for item in page.items}
                scan.from_key = page.next_key
            found = [parse_rows(each, items) for each in sorted(set(map(schedule_name, items)))]
        found = [
            each for each in found if (task := (each.definition or each.status.finished).task) and scope.lists(task)
        ]
        for each in found:
            if each.definition is not None and not decide.is_adopted(each):
                await calculate(each.definition.timing, decide.adopt, user, each)
        return found


def _credential(token: str) -> TaskCredential:
    return TaskCredential(token=token) if token else TaskCredential()
