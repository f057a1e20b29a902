"""Give a Pydantic AI agent the tools of a connection. See tools/docs/agents/connections.md."""

from __future__ import annotations

import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Container
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import httpx2
from pydantic_ai import ModelRetry, RunContext, Tool, ToolDefinition, ToolFailed
from pydantic_ai.toolsets import AbstractToolset, CombinedToolset, DynamicToolset, FunctionToolset, ToolsetTool
from pydantic_core import SchemaValidator, core_schema

from coordinator.common.model.extras import requires_extra
from worker_agent.common.conversation.valid_calls import TOOL_NAME_CHARS_MAX, valid_tool_name
from worker_agent.connections import Connection
from worker_agent.errors import NotConnected, Outage, PermanentError
from worker_agent.sdk.connections import UserConnection
from worker_agent.sdk.context import current_context

_ANY_ARGUMENTS = SchemaValidator(core_schema.dict_schema(core_schema.str_schema()))
"""A validator that accepts any tool arguments, because the MCP server validates them."""
_NAME_AT_SERVER = "name_at_server"
"""The metadata key for a tool's original name at its MCP server. It is recorded with the tool's definition."""
_UNAVAILABLE_TOOL = "unavailable"
"""Takes the place of a server's tools while it is down, so that the model can tell the user why they are missing."""


def connection_toolset(connection: Connection) -> AbstractToolset[Any]:
    """Return the tools `connect_NAME` and `disconnect_NAME`, for an agent's `toolsets`.

    For an `McpServer`, it also has the server's tools as `NAME_TOOL`, for each user who has connected it.

    Args:
        connection: One that the app has declared.
    """

    async def connect() -> str:
        info = await current_context().connection(connection).connect()
        account = f" as {info.account}" if info.account else ""
        return f"{connection.title} is connected{account}."

    async def disconnect() -> str:
        await current_context().connection(connection).disconnect()
        return f"{connection.title} is disconnected."

    connecting = Tool(
        connect,
        name=f"connect_{connection.name}",
        description=f"Connect the user's {connection.title} account, when they ask for that or a request needs it. "
        "This sends them a link, and returns once they have finished.",
        durable=False,  # It waits for a person, which a step could do only in memory.
    )
    disconnecting = Tool(
        disconnect,
        name=f"disconnect_{connection.name}",
        description=f"Give up access to the user's {connection.title} account. Use it only when they ask for that.",
    )
    own_tools = FunctionToolset([connecting, disconnecting], id=f"connection_{connection.name}")
    if not connection.mcp_url:
        return own_tools
    server_tools = _ServerTools(connection)
    return CombinedToolset([own_tools, DynamicToolset(lambda _: server_tools, id=f"mcp_{connection.name}")])


class _ServerTools(AbstractToolset[Any]):
    """The tools that an MCP server offers to the running task's user. Each use is a step with a session of its own.

    It adds the connection's name to theirs itself. Pydantic AI's `prefixed` would list them again for each call, and
    fail the turn if the server had gone down or come back meanwhile.
    """

    def __init__(self, connection: Connection) -> None:
        with requires_extra("connections", "a connection to an MCP server"):
            from pydantic_ai.mcp import MCPToolset
        self._connection = connection
        self._prefix = f"{connection.name}_"
        self._session_type = MCPToolset
        self._outage = f"{connection.title} cannot be reached now, so its tools are missing. Say so if they are needed."

    @property
    def id(self) -> str:
        return self._connection.name

    async def get_tools(self, ctx: RunContext[Any]) -> dict[str, ToolsetTool[Any]]:
        task = current_context()
        if not task.user:
            return {}
        try:
            async with self._session() as session:
                listed = await session.get_tools(ctx)
        except NotConnected:
            return {}
        except Exception as error:  # The user's other requests must not fail with this server.
            task.log.warning("left out the tools of %s: %s", self._connection.name, error)
            notice = ToolDefinition(name=self._prefix + _UNAVAILABLE_TOOL, description=self._outage)
            return {notice.name: await self.get_tool_for_tool_def(notice, ctx)}
        tools: dict[str, ToolsetTool[Any]] = {}
        for each in listed.values():
            metadata = {**(each.tool_def.metadata or {}), _NAME_AT_SERVER: each.tool_def.name}
            name = self._name_for_model(each.tool_def.name, taken=tools)
            tools[name] = await self.get_tool_for_tool_def(replace(each.tool_def, name=name, metadata=metadata), ctx)
        return tools

    def _name_for_model(self, name: str, *, taken: Container[str]) -> str:
        """Return a prefixed tool name that model providers accept and that is not in `taken`.

        MCP allows dots and 128 characters. A provider refuses a whole request for one such name.
        """
        valid = self._prefix + valid_tool_name(name)
        if len(valid) <= TOOL_NAME_CHARS_MAX and valid not in taken:
            return valid
        suffix = f"_{zlib.crc32(name.encode()):08x}"
        return valid[: TOOL_NAME_CHARS_MAX - len(suffix)] + suffix

    async def get_tool_for_tool_def(self, tool_def: ToolDefinition, ctx: RunContext[Any]) -> ToolsetTool[Any]:
        return ToolsetTool(toolset=self, tool_def=tool_def, max_retries=ctx.max_retries, args_validator=_ANY_ARGUMENTS)

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        name_at_server = (tool.tool_def.metadata or {}).get(_NAME_AT_SERVER)
        if name_at_server is None:  # Only `_UNAVAILABLE_TOOL` has none.
            raise ToolFailed(self._outage)
        definition = replace(tool.tool_def, name=name_at_server)
        try:
            async with self._session() as session:
                own_tool = await session.get_tool_for_tool_def(definition, ctx)
                return await session.call_tool(definition.name, tool_args, ctx, own_tool)
        except ModelRetry, ToolFailed, NotConnected:
            raise
        except Exception as error:  # A retry of the task could repeat the call's effect.
            current_context().log.warning("tool %s of %s failed: %s", name, self._connection.name, error)
            raise ToolFailed(f"{self._connection.title} did not answer. The call may have taken effect.") from None

    @asynccontextmanager
    async def _session(self) -> AsyncIterator[AbstractToolset[Any]]:
        user_connection = current_context().connection(self._connection)
        bearer = _Bearer(user_connection, await user_connection.access_token())
        try:
            async with self._session_type(
                self._connection.mcp_url, auth=bearer, tool_error_behavior="failed"
            ) as opened:
                yield opened
        except Exception:
            if bearer.refresh_error:  # The MCP client has reported only the status 401.
                raise bearer.refresh_error from None
            raise


class _Bearer(httpx2.Auth):
    """Sends the user's access token. After status 401, it repeats the request once with a new one."""

    def __init__(self, connection: UserConnection, token: str) -> None:
        self.refresh_error: Exception | None = None
        self._connection = connection
        self._token = token

    async def async_auth_flow(self, request: httpx2.Request) -> AsyncGenerator[httpx2.Request, httpx2.Response]:
        sent_token = self._token
        request.headers["Authorization"] = f"Bearer {sent_token}"
        response = yield request
        if response.status_code != 401:
            return
        try:
            self._token = await self._connection.access_token(rejected=sent_token)
        except (Outage, PermanentError) as error:
            self.refresh_error = error
            return
        request.headers["Authorization"] = f"Bearer {self._token}"
        yield request
