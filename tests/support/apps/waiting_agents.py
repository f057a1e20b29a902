"""Graphs and agents that wait for a person across an upgrade. The previous release runs this file too.

Each does something before or after its question for which a newer task has another journal, or other rules.
"""

from __future__ import annotations

import asyncio
from typing import Any

import agents
import pydantic_ai
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from worker_agent import App, Context, current_context
from worker_agent.integrations import openai_agents
from worker_agent.integrations.langgraph import Checkpointer, durable
from worker_agent.integrations.pydantic_ai import Durability, History

app = App()


async def log(effect: str) -> str:
    await current_context().state.append("effects", effect)
    return effect


def confirm() -> bool:
    return bool(interrupt("Go on?", response_schema=bool))


async def run_nodes(*nodes: Any) -> None:
    builder = StateGraph(MessagesState)
    builder.add_sequence([(f"node{index}", node) for index, node in enumerate(nodes)]).add_edge(START, "node0")
    await durable(builder.compile()).ainvoke({"messages": [("user", "Hi")]})


@app.task(serial="thread")
async def actions_before_questions(ctx: Context, message: str) -> None:
    """The second node asks only after the upgrade."""

    async def node(_: Any) -> None:
        await current_context().step("reserve", log, "reserved")
        await current_context().step("reserve", log, "reserved more")
        await log("looked")
        await log(f"answered {confirm()}")

    await run_nodes(node, node)


@app.task(serial="thread")
async def question_inside_a_yes(ctx: Context, message: str) -> None:
    async def node(_: Any) -> None:
        if confirm():
            await log("paid")
            await log(f"answered {await task(confirm)()}")

    await run_nodes(node)


@app.task(serial="thread")
async def cleared_conversation(ctx: Context, message: str) -> None:
    await History(ctx).clear()
    await openai_agents.StateSession(ctx).clear_session()
    await Checkpointer().adelete_thread("a")

    async def node(_: Any) -> None:
        await log(f"answered {confirm()}")

    await run_nodes(node)


async def write(line: str) -> str:
    """Add a line to a file."""
    async with current_context().workspace() as workspace:
        await workspace.write("log", f"{line}\n", append=True)
    return await log(f"wrote {line}")


async def pay() -> str:
    """Pay."""
    return await log("paid")


async def read_file(ctx: Context) -> list[str]:
    async with ctx.workspace() as workspace:
        return (await workspace.read("log")).decode().split()


@app.task(serial="thread")
async def graph_in_a_workspace(ctx: Context, message: str) -> list[str]:
    async def first(_: Any) -> None:
        await write("a")

    async def second(_: Any) -> None:
        await write(f"{confirm()}")

    async with ctx.workspace():
        await run_nodes(first, second)
    return await read_file(ctx)


@app.task(serial="thread")
async def pydantic_ai_files(ctx: Context, message: str) -> list[str]:
    tools = [
        pydantic_ai.Tool[None](write, metadata={"step": {"workspace": True}}),
        pydantic_ai.Tool[None](pay, requires_approval=True),
    ]
    agent = pydantic_ai.Agent("openai:gpt-4o", name="a", tools=tools, capabilities=[Durability()])
    history = History(ctx)
    await agent.run(message, message_history=await history.load(), capabilities=[history])
    return await read_file(ctx)


@app.task(serial="thread")
async def openai_agents_files(ctx: Context, message: str) -> list[str]:
    tools: Any = [
        openai_agents.step_options(workspace=True)(agents.function_tool(write)),
        agents.function_tool(pay, needs_approval=True),
    ]
    agent = agents.Agent[None](name="a", model="gpt-4o", tools=tools)
    await openai_agents.run(ctx, agent, message, session=openai_agents.StateSession(ctx))
    return await read_file(ctx)


@app.task(serial="thread")
async def tool_that_is_no_step(ctx: Context, message: str) -> None:
    """The first tool ends only after the second has begun, so they cannot run in turn."""
    agent = pydantic_ai.Agent("openai:gpt-4o", name="a", deps_type=list[str], capabilities=[Durability[list[str]]()])
    agent.tool_plain(requires_approval=True)(pay)
    has_begun = asyncio.Event()

    @agent.tool_plain(durable=False)
    async def first() -> str:
        await has_begun.wait()
        return await ctx.step("first", log, "first")

    @agent.tool_plain(durable=False)
    async def second() -> str:
        has_begun.set()
        return "second"

    history = History(ctx)
    await agent.run(message, deps=[], message_history=await history.load(), capabilities=[history])
