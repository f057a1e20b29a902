"""The /v1/secrets routes, which list, set and delete a user's secrets. No route returns a secret's value."""

from __future__ import annotations

from typing import Any

from aiohttp import web

from coordinator.api.v1.task_pb2 import DeleteSecretRequest, ListSecretsRequest, SetSecretRequest
from coordinator.apps.secrets.model import VALUE_BYTES_MAX, check_name
from coordinator.common.model.keys import key_hash
from worker_agent.tasks.gateway import schema
from worker_agent.tasks.gateway.blobs import read_limited
from worker_agent.tasks.gateway.responses import json_response
from worker_agent.tasks.gateway.threads import ThreadRoutes


def secret_routes(threads: ThreadRoutes) -> list[web.RouteDef]:
    """Return the routes to register. They name and authorize a user as those of threads do."""

    async def call(request: web.Request, method: str, message: Any) -> Any:
        calls, _, _ = await threads.authorize(request, method, schema.UserQuery)
        message.user = calls.user
        if "name" in request.match_info:
            message.name = check_name(request.match_info["name"])
        if isinstance(message, SetSecretRequest):
            message.value = await read_limited(request, VALUE_BYTES_MAX)
        return await calls.router.call_at(key_hash(calls.user), method, message)

    async def list_secrets(request: web.Request) -> web.Response:
        found = (await call(request, "ListSecrets", ListSecretsRequest())).secrets
        return json_response(schema.SecretList([schema.Secret(each.name, each.updated_unix_ms) for each in found]))

    async def put(request: web.Request) -> web.Response:
        await call(request, "SetSecret", SetSecretRequest())
        return web.Response(status=204)

    async def delete(request: web.Request) -> web.Response:
        await call(request, "DeleteSecret", DeleteSecretRequest())
        return web.Response(status=204)

    one = "/v1/secrets/{name}"
    return [web.get("/v1/secrets", list_secrets), web.put(one, put), web.delete(one, delete)]
