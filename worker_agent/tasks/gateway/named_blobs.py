"""The /v1/blobs routes, which list, upload, download and delete a user's named blobs."""

from __future__ import annotations

from aiohttp import web

from coordinator.common.model.errors import (
    InvalidRequest,
)
from coordinator.features.blobs import transfer
from coordinator.features.blobs.client import PAGE_NAMES
from coordinator.features.blobs.reference import name_key
from coordinator.features.blobs.remote import RemoteBlobs
from worker_agent.tasks.blobs.rights import check_may_name
from worker_agent.tasks.gateway import blobs, schema
from worker_agent.tasks.gateway.responses import json_response
from worker_agent.tasks.gateway.routes import TaskRoutes, audited, parse_query


class BlobRoutes:
    """Translates HTTP requests to calls of the blob service."""

    def __init__(self, tasks: TaskRoutes) -> None:
        self._tasks = tasks

    def table(self) -> list[web.RouteDef]:
        """Return the routes to register."""
        return [
            web.get("/v1/blobs", self._list),
            web.put("/v1/blobs/{name:.+}", self._put),
            web.get("/v1/blobs/{name:.+}", self._get),
            web.delete("/v1/blobs/{name:.+}", self._delete),
        ]

    async def _list(self, request: web.Request) -> web.Response:
        store, query = await self._authorize(request, schema.BlobListQuery)
        page, next_name = await store.list_page(query.prefix, query.start, PAGE_NAMES)
        found = [schema.Blob(name, reference.size_bytes) for name, reference in page.items()]
        return json_response(schema.BlobPage(found, next_name))

    async def _put(self, request: web.Request) -> web.Response:
        store, _ = await self._authorize(request, schema.BlobQuery)
        name = request.match_info["name"]
        stored = await transfer.upload(store, blobs.read_body(request))
        await store.set_name(name, stored)
        return json_response(schema.Blob(name, stored.size_bytes))

    async def _get(self, request: web.Request) -> web.StreamResponse:
        store, _ = await self._authorize(request, schema.BlobQuery)
        headers = {"Content-Type": "application/octet-stream", "X-Content-Type-Options": "nosniff"}
        reference = await store.find(request.match_info["name"])
        return await blobs.respond(request, store, [reference], headers)

    async def _delete(self, request: web.Request) -> web.Response:
        store, _ = await self._authorize(request, schema.BlobQuery)
        await store.set_name(request.match_info["name"], None)
        return web.Response(status=204)

    async def _authorize[BlobQuery: schema.BlobQuery](
        self, request: web.Request, kind: type[BlobQuery]
    ) -> tuple[RemoteBlobs, BlobQuery]:
        """Return the blobs of the request's user, and its query."""
        token, router = await self._tasks.authorize(request, "SubmitTasks")
        query = parse_query(request, kind)
        user = query.user or token.scope.user
        if not user:
            raise InvalidRequest("query parameter 'user' is missing; add it")
        with audited(request, "Blobs", token):
            token.scope.check(user)
            check_may_name(token.scope)
        if "name" in request.match_info:
            name_key(request.match_info["name"])  # Refuse an invalid name before an upload, not after it.
        return router.blobs(user), query
