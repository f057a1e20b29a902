"""The client namespace for the schedules of users."""

from __future__ import annotations

import builtins
from collections.abc import Mapping
from copy import copy
from typing import Any, Self, Unpack

from coordinator.api import records
from coordinator.api.v1 import schedule_pb2
from coordinator.apps.schedules import model
from coordinator.apps.schedules.model import Schedule, ScheduleOptions
from coordinator.common.model import check_key, key_hash
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace, encode_record
from coordinator.common.rpc.masters import new_request_id
from coordinator.common.tls import attribution
from coordinator.fleet.tasks.functions import (
    TaskFunction,
)


def not_found(user: str, name: str) -> Refused:
    """Return the error for a schedule that does not exist."""
    return Refused(RefusalReason.NOT_FOUND, f"user {user!r} has no schedule {name!r}; list the user's schedules")


class AsyncSchedulesClient(Namespace):
    """`cluster.schedules`: tasks that run for a user at given times. Changes are durable when a call returns."""

    _token = ""

    def on_behalf_of(self, token: str) -> Self:
        """Return a view whose calls have only a bearer token's permissions.

        Args:
            token: The token's secret.
        """
        view = copy(self)
        view._token = token
        return view

    async def create(
        self,
        name: str,
        task: TaskFunction | str,
        arguments: Mapping[str, Any] | None = None,
        *,
        user: str,
        paused: bool = False,
        **options: Unpack[ScheduleOptions],
    ) -> Schedule:
        """Create a schedule, or replace the user's schedule of that name. One that is paused stays paused.

        Args:
            name: The schedule's name, which is unique for the user.
            task: The task's function, or the name of a task or pipeline.
            arguments: The handler's arguments by name: JSON values, bytes, dataclasses or pydantic models.
            user: The user's id.
            paused: Start no runs until `resume`.
            **options: When it runs; see `ScheduleOptions`.

        Raises:
            InvalidRequest: InvalidSchedule, TooManySchedules, UnknownTask, InvalidArguments or PayloadTooLarge.

        Examples:
            ```python
            await cluster.schedules.create("briefing", brief, user="ann", cron="0 9 * * *", timezone="Europe/Oslo")
            ```
        """
        return await self._put(user, name, model.define(task, arguments, **options), paused)

    async def enable_loop(self, task: TaskFunction | str, *, user: str, timezone: str = "") -> Schedule:
        """Run a task for a user at the times of the cron job that fans it out. To disable the loop, `delete` it.

        Args:
            task: The task's function or name, which also names the schedule.
            user: The user's id.
            timezone: Read the job's schedule in this IANA zone, and run within an hour of its times.

        Raises:
            InvalidRequest: As for `create`.
        """
        definition = model.define_loop(task, timezone)
        return await self._put(user, definition.task, definition, paused=False)

    async def put(self, user: str, name: str, definition: records.ScheduleDefinition, paused: bool) -> Schedule:
        """Like `create`, with a definition that only the cluster checks.

        Args:
            user: The user's id.
            name: The schedule's name, which is unique for the user.
            definition: The task, its arguments as JSON text, and its times.
            paused: Start no runs until `resume`.

        Raises:
            InvalidRequest: As for `create`.
        """
        return await self._put(user, name, encode_record(definition), paused)

    async def _put(self, user: str, name: str, definition: schedule_pb2.ScheduleDefinition, paused: bool) -> Schedule:
        model.check_name(name)
        request = schedule_pb2.PutScheduleRequest(
            name=name, definition=definition, pause=paused, request_id=new_request_id()
        )
        return Schedule.from_proto(user, (await self._call("PutSchedule", user, request)).schedule)

    async def list(self, *, user: str) -> builtins.list[Schedule]:
        """Return all schedules of a user, sorted by name.

        Args:
            user: The user's id.
        """
        response = await self._call("ListSchedules", user, schedule_pb2.ListSchedulesRequest())
        return [Schedule.from_proto(user, each) for each in response.schedules]

    async def get(self, name: str, *, user: str) -> Schedule:
        """Return a schedule with its next run, last run and last error.

        Args:
            name: The schedule's name, which is unique for the user.
            user: The user's id.

        Raises:
            Refused: The schedule does not exist.
        """
        model.check_name(name)
        for each in (await self._call("ListSchedules", user, schedule_pb2.ListSchedulesRequest(name=name))).schedules:
            return Schedule.from_proto(user, each)
        raise not_found(user, name)

    async def delete(self, name: str = "", *, user: str, all: bool = False) -> int:
        """Delete a schedule, or `all` of the user's, and return how many existed. A queued run continues.

        Args:
            name: The schedule's name, which is unique for the user.
            user: The user's id.
            all: Select all of the user's schedules instead of one name.
        """
        return await self._change(schedule_pb2.SCHEDULE_ACTION_DELETE, user, name, all)

    async def pause(self, name: str = "", *, user: str, all: bool = False) -> int:
        """Start no more runs of a schedule, or of `all`, and return how many.

        Args:
            name: The schedule's name, which is unique for the user.
            user: The user's id.
            all: Select all of the user's schedules instead of one name.

        Raises:
            Refused: The schedule does not exist.
        """
        return await self._change(schedule_pb2.SCHEDULE_ACTION_PAUSE, user, name, all)

    async def resume(self, name: str = "", *, user: str, all: bool = False) -> int:
        """Undo `pause`. A repeating schedule skips the times that have passed.

        Args:
            name: The schedule's name, which is unique for the user.
            user: The user's id.
            all: Select all of the user's schedules instead of one name.

        Raises:
            Refused: The schedule does not exist.
        """
        return await self._change(schedule_pb2.SCHEDULE_ACTION_RESUME, user, name, all)

    async def _change(self, action: schedule_pb2.ScheduleAction.ValueType, user: str, name: str, all: bool) -> int:
        if name:
            model.check_name(name)
        request = schedule_pb2.ChangeSchedulesRequest(name=name, all=all, action=action, request_id=new_request_id())
        count: int = (await self._call("ChangeSchedules", user, request)).count
        if name and not count and action != schedule_pb2.SCHEDULE_ACTION_DELETE:
            raise not_found(user, name)
        return count

    async def _call(self, method: str, user: str, request: Any) -> Any:
        check_key(user, "user")
        request.user, request.token = user, self._token
        return await self._connection.state_calls.call_primary(
            key_hash(user),
            lambda link, attempt_s: getattr(link.schedules, method)(
                request, timeout=attempt_s, **attribution.call_options()
            ),
            self._masters.timeout_s,
            request=request,
        )


class SchedulesClient(BlockingNamespace[AsyncSchedulesClient]):
    """The blocking form of `AsyncSchedulesClient`."""

    _ASYNC = AsyncSchedulesClient

    create = blocking(AsyncSchedulesClient.create)
    enable_loop = blocking(AsyncSchedulesClient.enable_loop)
    put = blocking(AsyncSchedulesClient.put)
    list = blocking(AsyncSchedulesClient.list)
    get = blocking(AsyncSchedulesClient.get)
    delete = blocking(AsyncSchedulesClient.delete)
    pause = blocking(AsyncSchedulesClient.pause)
    resume = blocking(AsyncSchedulesClient.resume)
