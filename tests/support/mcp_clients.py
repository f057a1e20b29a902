"""MCP's Python client, and its conformance suite."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Literal

import aiohttp
import httpx2
import mcp_types as types
from aiohttp import web
from mcp import Client
from mcp.client.extension import ClaimContext, ClientExtension, ResultClaim
from mcp.client.streamable_http import streamable_http_client
from pydantic import TypeAdapter

from tests.support.servers.programs import require_program
from tests.support.threads import User
from tests.support.waiting import WAIT_S
from tools.dev.environment import cache_directory, create_once, run
from tools.dev.openclaw import NODE

CONFORMANCE_VERSION = "0.2.0-alpha.12"


@asynccontextmanager
async def mcp_client(user: User, worker_id: str = "w1", url: str = "", **options: Any) -> AsyncIterator[Client]:
    """Connect to a gateway, or to a URL."""
    async with httpx2.AsyncClient(headers={"Authorization": f"Bearer {user.token}"}, timeout=WAIT_S) as http:
        transport = streamable_http_client(url or f"{user.chats.url(worker_id)}/mcp", http_client=http)
        async with Client(transport, **options) as client:
            yield client


class _Created(types.Result):
    result_type: Literal["task"]
    task_id: str


class _TaskRequest(types.Request[dict[str, Any], str]):
    name_param = "taskId"


class Tasks(ClientExtension):
    """Declares the tasks extension, which `mcp` does not implement. A call's text is then the task's id."""

    identifier = "io.modelcontextprotocol/tasks"

    def claims(self) -> list[ResultClaim[Any]]:
        async def resolve(created: _Created, context: ClaimContext) -> types.CallToolResult:
            return types.CallToolResult(content=[types.TextContent(text=created.task_id)], is_error=True)

        return [ResultClaim(result_type="task", model=_Created, resolve=resolve)]


def text_of(result: types.CallToolResult) -> str:
    """Return the text of a result."""
    return "".join(each.text for each in result.content if isinstance(each, types.TextContent))


async def task_request(client: Client, method: str, task_id: str, **params: Any) -> dict[str, Any]:
    """Send a request of the tasks extension."""
    request = _TaskRequest(method=f"tasks/{method}", params={"taskId": task_id, **params})
    result: dict[str, Any] = await client.session.send_request(request, TypeAdapter[Any](dict))
    return result


async def poll(client: Client, task_id: str) -> dict[str, Any]:
    """Return a task once it is not working."""
    async with asyncio.timeout(WAIT_S):
        while (task := await task_request(client, "get", task_id))["status"] == "working":  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return task


@asynccontextmanager
async def signing_proxy(user: User, gateways: list[str]) -> AsyncIterator[str]:
    """Yield the URL of a proxy that adds the user's token, and sends each request to the next of some gateways."""

    async def forward(request: web.BaseRequest) -> web.StreamResponse:
        gateways.append(gateways.pop(0))
        headers = {**request.headers, "Authorization": f"Bearer {user.token}"}
        url, body = user.chats.url(gateways[0]) + request.path, await request.read()
        async with session.request(request.method, url, headers=headers, data=body or None) as upstream:
            response = web.StreamResponse(status=upstream.status, headers=upstream.headers)
            await response.prepare(request)
            try:
                async for data in upstream.content.iter_any():
                    await response.write(data)
            except aiohttp.ClientError, ConnectionError:
                response.force_close()
            return response

    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as session:
        runner = web.ServerRunner(web.Server(forward, handler_cancellation=True), shutdown_timeout=0.1)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            yield f"http://127.0.0.1:{runner.addresses[0][1]}/mcp"
        finally:
            await runner.cleanup()


def conformance_command() -> list[str | Path]:
    """Install the conformance suite, and return the command that takes a URL, a revision and scenarios."""
    node, directory = require_program(NODE), cache_directory() / f"npm-mcp-conformance-{CONFORMANCE_VERSION}"
    package, path = "@modelcontextprotocol/conformance", {"PATH": f"{node.parent}{os.pathsep}{os.environ['PATH']}"}
    install = ["npm", "install", f"--prefix={directory}", "--ignore-scripts", f"{package}@{CONFORMANCE_VERSION}"]
    create_once(directory, lambda: run(install, "installing MCP's conformance suite", path))
    return [
        node,
        Path(__file__).with_name("mcp_conformance.mjs"),
        directory / "node_modules" / package / "dist/index.js",
    ]
