"""One agent in each framework, with the same tools, as the turns of threads.

FRAMEWORK.turn has no line for streaming. FRAMEWORK.reader reads the events, and emits the text itself.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import Any

import agents
import pydantic_ai
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, ToolRetryMiddleware
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai.capabilities import Hooks
from pydantic_ai.messages import PartDeltaEvent, PartStartEvent, TextPart, TextPartDelta

from coordinator.client import records
from tests.support.apps.frameworks import app
from tests.support.histories import with_history
from tests.support.servers.visits import visit
from worker_agent import Context, current_context
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import StateSession, run, run_streamed
from worker_agent.integrations.pydantic_ai import Durability, History, emit_text

FRAMEWORKS = ["pydantic_ai", "openai_agents", "langgraph"]
TURNS = [f"{framework}.{kind}" for framework in FRAMEWORKS for kind in ("turn", "reader")] + ["langgraph.team"]
SYSTEM = "Be brief."


def outline(events: Iterable[records.ThreadEvent]) -> list[str]:
    """Return a line for each event that is not the user's message, without the prompts of approvals."""
    lines = []
    for each in events:
        text = "" if each.type == "approval" else each.state or each.value or each.text
        words = [each.type, "error" * each.is_error, text, *(call.name for call in each.tool_calls)]
        lines += [" ".join(filter(None, words))] * (each.type != "user")
    return lines


async def work(place: str) -> str:
    """Visit a place. "/broken" raises."""
    await visit(place)
    if place.endswith("/broken"):
        raise ValueError("cannot reach https://example.com/?key=SECRET")
    return "worked"


async def pay(place: str) -> str:
    """Visit a place, after an approval."""
    return await work(place)


def _tell_model(*_: Any, error: Exception, **__: Any) -> str:
    if not isinstance(error, ValueError):
        raise error
    return str(error)


@cache
def pydantic_agent(**options: Any) -> pydantic_ai.Agent[None, str]:
    capabilities: Any = [Durability(**options), Hooks(tool_execute_error=_tell_model)]
    agent = pydantic_ai.Agent("openai:gpt-4o", name="shop", system_prompt=SYSTEM, capabilities=capabilities)
    agent.tool_plain(work)
    agent.tool_plain(requires_approval=True)(pay)

    @agent.tool_plain
    async def delegate(input: str) -> str:
        return (await agent.run(input)).output

    return agent


@app.task(name="pydantic_ai.turn", serial="thread", chat=True)
async def pydantic_turn(message: str) -> str:
    return (await pydantic_agent().run(message, **await with_history())).output


@app.task(name="pydantic_ai.explicit", serial=True, chat=True)
async def pydantic_explicit(ctx: Context, message: str) -> str:
    history, agent = History(ctx), pydantic_agent(event_stream_handler=emit_text)
    return (await agent.run(message, message_history=await history.load(), capabilities=[history])).output


async def _read(_: Any, events: Any) -> None:
    async for event in events:
        match event:
            case PartStartEvent(part=TextPart(content=text)) | PartDeltaEvent(delta=TextPartDelta(content_delta=text)):
                await current_context().emit(text)


@app.task(name="pydantic_ai.reader", serial="thread")
async def pydantic_reader(message: str) -> str:
    return (await pydantic_agent(event_stream_handler=_read).run(message, **await with_history())).output


openai_agent = agents.Agent[None](
    name="shop",
    model="gpt-4o",
    instructions=SYSTEM,
    tools=[
        agents.function_tool(work, failure_error_function=lambda _, error: str(error)),
        agents.function_tool(pay, needs_approval=True),
    ],
)
openai_agent.tools.append(openai_agent.as_tool("delegate", ""))


@app.task(name="openai_agents.turn", serial="thread", chat=True)
async def openai_turn(ctx: Context, message: str) -> str:
    return str((await run(ctx, openai_agent, message, session=StateSession(ctx))).final_output)


@app.task(name="openai_agents.reader", serial="thread")
async def openai_reader(ctx: Context, message: str) -> str:
    result = run_streamed(ctx, openai_agent, message, session=StateSession(ctx))
    event: Any
    async for event in result.stream_events():
        if event.type == "raw_response_event" and event.data.type == "response.output_text.delta":
            await ctx.emit(event.data.delta)
    return str(result.final_output)


def chat_model() -> ChatOpenAI:
    # LangChain shares its connections within a process, but each test has its own event loop.
    return ChatOpenAI(model="gpt-4o", use_responses_api=True, default_headers={"Connection": "close"})


@cache
def graph(interrupt_mode: Any = "batched", *, is_node: bool = False, **options: Any) -> Any:
    @tool
    async def delegate(input: str) -> str:
        """Ask another agent."""
        inner = create_agent(chat_model(), [tool(work)])
        return str((await inner.ainvoke({"messages": [{"role": "user", "content": input}]}))["messages"][-1].text)

    middleware: Any = [
        HumanInTheLoopMiddleware({"pay": True}, interrupt_mode=interrupt_mode),
        ToolRetryMiddleware(max_retries=0, on_failure=str),
    ]
    tools = [tool(work), tool(pay), delegate]
    agent: Any = create_agent(chat_model(), tools, system_prompt=SYSTEM, middleware=middleware)
    if is_node:
        agent = StateGraph(MessagesState).add_node("agent", agent).add_edge(START, "agent").compile()
    return durable(agent, **options)


@app.task(name="langgraph.turn", serial="thread", chat=True)
async def graph_turn(message: str) -> str:
    return str((await graph().ainvoke({"messages": [("user", message)]}))["messages"][-1].text)


@app.task(name="langgraph.team", serial="thread")
async def team_turn(message: str) -> str:
    return str((await graph(is_node=True).ainvoke({"messages": [("user", message)]}))["messages"][-1].text)


@app.task(name="langgraph.reader", serial="thread")
async def graph_reader(ctx: Context, message: str) -> str:
    last = ""
    async for mode, chunk in graph().astream({"messages": [("user", message)]}, stream_mode=["messages", "values"]):
        if mode == "values":
            last = chunk["messages"][-1].text
        elif chunk[1]["langgraph_node"] == "model" and chunk[0].text:
            await ctx.emit(chunk[0].text)
    return last


@app.task(name="threads.heartbeat")
async def heartbeat(ctx: Context, text: str, is_notice: bool = False) -> None:
    await ctx.threads.get("a").say(text, is_notice=is_notice)


@app.task(name="threads.delete")
async def delete(ctx: Context) -> None:
    await ctx.threads.get("a").delete()
