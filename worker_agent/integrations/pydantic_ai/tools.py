"""Give a Pydantic AI agent tools that are written like handlers, and a shell."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import wraps
from typing import Any, Concatenate

from pydantic_ai import Tool, ToolFailed
from pydantic_ai.toolsets import FunctionToolset

from coordinator.common.model.errors import InvalidRequest
from worker_agent.errors import UserFacingError
from worker_agent.integrations.common.shell import make_shell
from worker_agent.runtime.llm.outages import deciding_error
from worker_agent.sdk.context import Context, current_context

HandlerTool = Callable[Concatenate[Context, ...], Awaitable[Any]]


def handler_toolset(functions: Sequence[HandlerTool], *, id: str) -> FunctionToolset[Any]:
    """Return tools that may do all that a handler can: change state and schedules, open the workspace, and wait.

    They run one at a time, and again in every replay, so put their other effects in `ctx.step`. The task commits after
    each call. So if the user stops the turn, what the model was told is done stays done.

    If a function raises `UserFacingError` or `InvalidRequest`, the model gets the message, and the turn goes on. What
    the function has changed until then is kept.

    Args:
        functions: Async functions that take `ctx` first. The model sees their names, docstrings and other parameters.
        id: Names the toolset.
    """
    return FunctionToolset([_as_tool(each) for each in functions], id=id, durable=False, sequential=True)


def shell_tool(*, timeout_s: float = 120, env: Mapping[str, str] | None = None) -> Tool[Any]:
    """Return the tool `shell`, which runs the model's commands in the sandbox on the user's workspace.

    Args:
        timeout_s: When a command is killed.
        env: Variables to add for each command.
    """
    return Tool(make_shell(timeout_s, env), sequential=True, metadata={"step": {"workspace": True}})


def _as_tool(function: HandlerTool) -> Callable[..., Awaitable[Any]]:
    @wraps(function)
    async def tool(*arguments: Any, **keywords: Any) -> Any:
        ctx = current_context()
        try:
            result = await function(ctx, *arguments, **keywords)
        except Exception as error:
            cause = deciding_error(error)
            if not isinstance(cause, UserFacingError | InvalidRequest):
                raise
            # Without a commit, the next tool's writes would rest on what this one has read.
            await ctx.commit()
            raise ToolFailed(str(cause)) from error
        await ctx.commit()
        return result

    signature = inspect.signature(function)
    _, *parameters = signature.parameters.values()
    tool.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return tool
