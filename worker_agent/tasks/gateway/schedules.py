"""The /v1/schedules routes. The user's owner decides what a token may do; see rpc/schedules.py."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from aiohttp import web

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition
from coordinator.apps.schedules.client import AsyncSchedulesClient
from coordinator.apps.schedules.model import make_timing
from coordinator.common.model.errors import InvalidArguments, InvalidRequest
from coordinator.features.auth.tokens.model import Token
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX
from coordinator.fleet.tasks.model import parse_priority
from worker_agent.tasks.gateway import schema
from worker_agent.tasks.gateway.blobs import read_limited
from worker_agent.tasks.gateway.responses import json_response
from worker_agent.tasks.gateway.routes import TaskRoutes, audited, bearer_secret, parse_query, submitting


class ScheduleRoutes:
    """Translates HTTP requests to calls of the schedules client."""

    def __init__(self, tasks: TaskRoutes, schedules: AsyncSchedulesClient) -> None:
        self._tasks = tasks
        self._unrestricted_schedules = schedules

    def table(self) -> list[web.RouteDef]:
        """Return the routes to register."""
        delete = partial(self._change, AsyncSchedulesClient.delete)
        return [
            web.get("/v1/schedules", self._list),
            web.delete("/v1/schedules", delete),
            web.put("/v1/schedules/{name}", self._put),
            web.get("/v1/schedules/{name}", self._get),
            web.delete("/v1/schedules/{name}", delete),
            web.post("/v1/schedules/{name}/pause", partial(self._change, AsyncSchedulesClient.pause)),
            web.post("/v1/schedules/{name}/resume", partial(self._change, AsyncSchedulesClient.resume)),
        ]

    async def _authorize[UserQuery: schema.UserQuery](
        self, request: web.Request, kind: type[UserQuery]
    ) -> tuple[AsyncSchedulesClient, UserQuery, Token]:
        token, _ = await self._tasks.authorize(request, "SubmitTasks")
        query = parse_query(request, kind)
        query.user = query.user or token.scope.user or ""
        if not query.user:
            raise InvalidRequest("query parameter 'user' is missing; add it, or use a user's token")
        with audited(request, "Schedules", token):
            token.scope.check(query.user, getattr(query, "task", ""))
        return self._unrestricted_schedules.on_behalf_of(bearer_secret(request)), query, token

    async def _list(self, request: web.Request) -> web.Response:
        client, query, _ = await self._authorize(request, schema.UserQuery)
        schedules = await client.list(user=query.user)
        return json_response({"schedules": [each.to_plain() for each in schedules]})

    async def _get(self, request: web.Request) -> web.Response:
        client, query, _ = await self._authorize(request, schema.UserQuery)
        schedule = await client.get(request.match_info["name"], user=query.user)
        return json_response(schedule.to_plain())

    async def _put(self, request: web.Request) -> web.Response:
        client, query, token = await self._authorize(request, schema.ScheduleQuery)
        # The shard worker parses the cron expression and the arguments, off its event loop.
        timing = make_timing(query.cron, query.every_s, query.at, query.timezone)
        definition = ScheduleDefinition(
            task=query.task,
            arguments=await _read_arguments(request),
            timing=timing,
            priority=parse_priority(query.priority),
        )
        with submitting(request, token, query.user, query.task):
            record = from_proto(records.ScheduleDefinition, definition)
            schedule = await client.put(query.user, request.match_info["name"], record, query.paused)
        return json_response(schedule.to_plain())

    async def _change(self, method: Callable[..., Awaitable[int]], request: web.Request) -> web.Response:
        client, query, _ = await self._authorize(request, schema.UserQuery)
        name = request.match_info.get("name", "")
        count = await method(client, name, user=query.user, all=not name)
        return json_response(schema.ScheduleCount(count))


async def _read_arguments(request: web.Request) -> str:
    """Return the body as text, because the task's owner parses and validates it."""
    body = await read_limited(request, PAYLOAD_INLINE_BYTES_MAX)
    try:
        return body.decode("utf-8-sig")
    except UnicodeError:
        raise InvalidArguments("cannot read the request body; send a JSON object in UTF-8") from None
