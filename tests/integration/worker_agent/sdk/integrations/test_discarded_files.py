"""If a turn's files are discarded while its conversation keeps the tools' results, later turns' models are told."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from typing import Any

import agents
import pydantic_ai
import pytest
from deepagents import create_deep_agent
from langchain.agents import create_agent
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI

from tests.integration.worker_agent.sdk.integrations.test_langgraph import Trap
from worker_agent import App, Context, PermanentError, TaskCancelled, TaskFailed, current_context
from worker_agent.integrations import openai_agents
from worker_agent.integrations.common.discarded_files import describe_discarded
from worker_agent.integrations.deepagents import workspace_backend
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.pydantic_ai import Durability, History
from worker_agent.testing import AppTester, ModelRequest, StandInModel, ToolCall

NOTE = describe_discarded(["plan.md"])
Turn = Callable[[Context, str], Awaitable[Any]]


async def save(text: str) -> str:
    """Write the plan."""
    async with current_context().workspace() as workspace:
        await workspace.write("plan.md", text)
    return "Saved."


def make_turn(framework: str, stall: Callable[[], Awaitable[str]]) -> Turn:
    if framework == "pydantic_ai":
        agent = pydantic_ai.Agent("openai:gpt-4o", name="a", tools=[save, stall], capabilities=[Durability()])

        async def turn(ctx: Context, message: str) -> None:
            history = History(ctx)
            await agent.run(message, message_history=await history.load(), capabilities=[history])

        return turn
    if framework == "openai_agents":
        tools: Any = [agents.function_tool(save), agents.function_tool(stall)]
        other = agents.Agent[None](name="a", model="gpt-4o", tools=tools)
        return lambda ctx, message: openai_agents.run(ctx, other, message, session=openai_agents.StateSession(ctx))
    model = ChatOpenAI(model="gpt-4o")
    if framework == "deepagents":
        graph: Any = durable(create_deep_agent(model, [tool(stall)], backend=workspace_backend()))
    else:
        graph = durable(create_agent(model, [tool(save), tool(stall)]))
    return lambda _, message: graph.ainvoke({"messages": [("user", message)]})


def texts_of(request: ModelRequest) -> list[str]:
    items = request.body.get("messages") or request.body["input"]
    return [str(each.get("content") or each.get("output")) for each in items]


async def later_prompts(framework: str, ending: str, *, is_thread: bool, reopens: bool = True) -> list[list[str]]:
    """End a turn that has written a file. Return the texts that the model reads in each of the next two turns."""
    trap = Trap()
    app = App()
    task_ids = []

    async def stall() -> str:
        """Take for ever."""
        await trap.visit()
        return ""

    @app.task(serial=True)
    async def chat(ctx: Context, message: str) -> None:
        task_ids.append(ctx.task_id)
        with suppress(LookupError):
            async with ctx.workspace() if reopens or message == ending else nullcontext():
                await make_turn(framework, stall)(ctx, message)
                if message == "caught":
                    raise LookupError
        if message == "failure":
            raise PermanentError("the turn fails after its block")

    async def start(message: str) -> str:
        if is_thread:
            return await tester.post(chat, message, user="ann", thread="a")
        return await tester.start(chat, {"message": message}, user="ann")

    write = ToolCall("save", {"text": "Go."})
    if framework == "deepagents":
        write = ToolCall("write_file", {"file_path": "/workspace/plan.md", "content": "Go."})
    model = StandInModel([write, ToolCall("stall") if ending == "stop" else "Done."], default="Fine.")
    async with AppTester(app, model=model) as tester:
        starting = asyncio.create_task(start(ending))
        if ending == "stop":
            await trap.sprung.wait()
            tester.cancel(task_ids[0])
        with suppress(TaskFailed, TaskCancelled):
            await tester.result(await starting)
        prompts = []
        for message in "second", "third":
            await tester.result(await start(message))
            prompts.append(texts_of(model.requests[-1]))
    return prompts


each_place = pytest.mark.parametrize("is_thread", [True, False])
each_framework = pytest.mark.parametrize("framework", ["langgraph", "pydantic_ai", "openai_agents"])


def assert_told_once(prompts: list[list[str]]) -> None:
    for texts in prompts:
        [position] = [index for index, text in enumerate(texts) if NOTE in text]
        assert "second" in texts[position + 1]


@each_place
@each_framework
@pytest.mark.parametrize("ending", ["stop", "failure", "caught"])
async def test_a_note_follows_the_turn(framework: str, ending: str, is_thread: bool) -> None:
    assert_told_once(await later_prompts(framework, ending, is_thread=is_thread))


@each_place
@each_framework
async def test_a_turn_whose_files_are_kept_gets_none(framework: str, is_thread: bool) -> None:
    prompts = await later_prompts(framework, "success", is_thread=is_thread)
    assert "Saved." in str(prompts[-1])
    assert "has not kept" not in str(prompts)


@each_framework
@pytest.mark.parametrize("ending", ["failure", "success"])
async def test_the_next_turn_need_not_have_opened_the_workspace(framework: str, ending: str) -> None:
    prompts = await later_prompts(framework, ending, is_thread=True, reopens=False)
    assert [NOTE in texts for texts in prompts] == [ending == "failure"] * 2


@pytest.mark.full
@pytest.mark.usefixtures("bubblewrap")
@each_place
async def test_a_deep_agent(is_thread: bool) -> None:
    assert_told_once(await later_prompts("deepagents", "stop", is_thread=is_thread))
