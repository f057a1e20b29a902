"""An agent with a browser. Its model makes the tool calls that the task's argument `calls` lists, one at a time."""

from __future__ import annotations

import json
import re
from typing import Any

from pydantic_ai import Agent, Tool
from pydantic_ai.messages import ModelMessage, ModelResponse, TextPart, ToolCallPart, ToolReturnPart, UserPromptPart
from pydantic_ai.models.function import AgentInfo, FunctionModel

from worker_agent import App, Context, current_context
from worker_agent.integrations.pydantic_ai import Durability, History
from worker_agent.integrations.pydantic_ai.browser import browser_toolset, may_open, read_url

Call = dict[str, Any]
"""The key "tool", and the arguments. "control" stands for a `reference`: it is a pattern for what follows that."""


def click(control: str, **arguments: Any) -> Call:
    """Describe a click."""
    return {"tool": "browser_click", "control": control, **arguments}


def fill(control: str, text: str, **arguments: Any) -> Call:
    """Describe typing."""
    return {"tool": "browser_type", "control": control, "text": text, **arguments}


def follow_calls(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
    """Make the turn's next call. Like a real model, it finds references only in what it was shown."""
    parts = [part for message in messages for part in message.parts]
    turn_start = max(index for index, part in enumerate(parts) if isinstance(part, UserPromptPart))
    done = sum(isinstance(part, ToolReturnPart) for part in parts[turn_start:])
    calls = json.loads(info.instructions or "")
    if done == len(calls):
        return ModelResponse([TextPart("Done.")])
    arguments = dict(calls[done])
    tool = arguments.pop("tool")
    if "control" in arguments:
        pattern = rf"\[(\w+)\] {arguments.pop('control')}"
        pages = [str(part.content) for part in reversed(parts) if isinstance(part, ToolReturnPart)]
        matches = [re.search(pattern, page) for page in pages]
        assert any(matches), f"{pattern} is not in {pages}"
        arguments["reference"] = next(filter(None, matches))[1]
    return ModelResponse([ToolCallPart(tool, arguments)])


async def watch(url: str) -> bool:
    """Stand for an application's own tool that fetches a URL."""
    return await may_open(current_context(), url)


def make_app(search_url: str) -> App:
    """Return an app whose task `chat` returns the results of its turn's tool calls."""
    app = App()
    agent = Agent(
        FunctionModel(follow_calls),
        name="browsing",
        tools=[Tool(watch, durable=False)],
        toolsets=[browser_toolset(search_url=search_url)],
        capabilities=[Durability()],
    )

    @app.task(serial="thread")
    async def chat(ctx: Context, message: str, calls: list[Call]) -> list[Any]:
        history = History(ctx)
        result = await agent.run(
            message, instructions=json.dumps(calls), message_history=await history.load(), capabilities=[history]
        )
        parts = [part for each in result.new_messages() for part in each.parts]
        return [part.content for part in parts if isinstance(part, ToolReturnPart)]

    @app.task(serial="thread")
    async def last_result(ctx: Context, message: str) -> Any:
        parts = [part for each in await History(ctx).load() for part in each.parts]
        return [part.content for part in parts if isinstance(part, ToolReturnPart)][-1]

    @app.task
    async def read(ctx: Context, url: str) -> list[str]:
        reading = await ctx.step("read", read_url, ctx, url)
        return [reading.text, reading.moved_to]

    return app


app = make_app("https://search.example/?q={query}")
