"""A tool's changes to `deps` and to files count once, whatever runs beside it and however the turn ends."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import agents
import pydantic_ai
import pytest

from tests.support.servers.scripted_model import call, script
from worker_agent import App, Context, PermanentError, current_context
from worker_agent.integrations import openai_agents
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.testing import AppTester


async def test_a_replay_does_not_repeat_the_change_of_a_tool_that_is_no_step(job: str) -> None:
    agent = pydantic_ai.Agent("openai:gpt-4o", name="shop", deps_type=list[str], capabilities=[Durability[list[str]]()])
    app = App()

    async def pause(iterations: int) -> None:
        for _ in range(iterations):
            await asyncio.sleep(0)

    @agent.tool_plain
    async def look() -> str:
        await pause(400)
        return "seen"

    @agent.tool(durable=False)
    async def add(run: pydantic_ai.RunContext[list[str]]) -> str:
        await pause(800)
        run.deps.append("tea")
        return "added"

    @agent.tool_plain
    async def linger() -> str:
        await pause(2_000)
        return "seen"

    @app.task
    async def turn(ctx: Context) -> list[str]:
        basket: list[str] = []
        await agent.run(script(job, [call("look"), call("add"), call("linger")], "done"), deps=basket)
        await ctx.sleep(86_400)
        return basket

    async with AppTester(app) as tester:
        task_id = await tester.start(turn, user="ann")
        await tester.advance(86_400)
        assert await tester.result(task_id) == ["tea"]


async def write(name: str) -> str:
    """Add a line to a file."""
    async with current_context().workspace() as workspace:
        await workspace.write("log", f"{name}\n", append=True)
    return "written"


async def look() -> str:
    """Take a while."""
    await asyncio.sleep(0.05)
    return "seen"


async def fail() -> str:
    """End the turn."""
    raise PermanentError("the turn ends early")


async def with_pydantic_ai(_: Context, message: str) -> None:
    tools: Any = [pydantic_ai.Tool[None](write, metadata={"step": {"workspace": True}}), look, fail]
    await pydantic_ai.Agent("openai:gpt-4o", name="a", tools=tools, capabilities=[Durability()]).run(message)


async def with_openai_agents(ctx: Context, message: str) -> None:
    tools: Any = [openai_agents.step_options(workspace=True)(agents.function_tool(write)), agents.function_tool(look)]
    tools.append(agents.function_tool(fail, failure_error_function=None))
    await openai_agents.run(ctx, agents.Agent(name="a", model="gpt-4o", tools=tools), message)


@pytest.mark.parametrize("ending", ["failure", "wait"])
@pytest.mark.parametrize("run_agent", [with_pydantic_ai, with_openai_agents])
async def test_the_files_of_a_finished_tool_outlast_its_turn(
    run_agent: Callable[[Context, str], Awaitable[None]], ending: str, job: str
) -> None:
    """The conversation keeps the tool's result, so the next turn's model counts on them."""
    app = App()

    @app.task
    async def turn(ctx: Context) -> None:
        calls = [call("write", name="a"), call("look"), call("write", name="b")]
        last = [call("fail")] if ending == "failure" else "done"
        await run_agent(ctx, script(job, calls, [call("write", name="c")], last))
        await ctx.sleep(86_400)

    @app.task
    async def read(ctx: Context) -> list[str]:
        async with ctx.workspace() as workspace:
            return sorted((await workspace.read("log")).decode().split())

    async with AppTester(app) as tester:
        if ending == "failure":
            with pytest.raises(Exception, match="ends early"):
                await tester.run(turn, user="ann")
        else:
            task_id = await tester.start(turn, user="ann")
            await tester.advance(86_400)
            await tester.result(task_id)
        assert await tester.run(read, user="ann") == ["a", "b", "c"]
