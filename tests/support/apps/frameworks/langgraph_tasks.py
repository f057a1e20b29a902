"""A LangGraph agent in the usual form: a model node and a ToolNode."""

from __future__ import annotations

from functools import cache
from typing import Any

from langchain_core.messages import HumanMessage
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.config import get_stream_writer
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import interrupt

from tests.support.apps.frameworks import app
from tests.support.servers.visits import visit
from worker_agent import BlockingContext, Context
from worker_agent.integrations.langgraph import durable


@tool
async def work(place: str) -> str:
    """Do some work."""
    get_stream_writer()(f"<{place.rpartition('/')[2]}>")
    await visit(place)
    return "worked"


@tool
async def pay(place: str) -> str:
    """Do some work, if the user approves."""
    if (answer := interrupt({"pay": place}, response_schema=bool)) is True:
        await visit(place)
    return f"{place}: {answer}"


@cache
def agent() -> Any:
    # LangChain shares its connections within a process, but each test has its own event loop.
    model = ChatOpenAI(model="scripted", default_headers={"Connection": "close"}).bind_tools([work, pay])

    async def think(state: MessagesState) -> dict[str, Any]:
        return {"messages": [await model.ainvoke(state["messages"])]}

    builder = StateGraph(MessagesState).add_node("think", think).add_node("tools", ToolNode([work, pay]))
    builder.add_edge(START, "think").add_conditional_edges("think", tools_condition).add_edge("tools", "think")
    return durable(builder.compile())


def _ask(message: str) -> dict[str, Any]:
    return {"messages": [HumanMessage(message)]}


def _text(mode: str, chunk: Any) -> str:
    return str(chunk if mode == "custom" else chunk[0].content if chunk[1]["langgraph_node"] == "think" else "")


@app.task(serial=True)
async def langgraph_invoke(message: str) -> list[str]:
    """Return the contents of this turn's messages after the user's."""
    messages = (await agent().ainvoke(_ask(message)))["messages"]
    start = max(index for index, each in enumerate(messages) if each.type == "human")
    return [each.content for each in messages[start + 1 :] if each.content]


@app.task(serial=True)
async def langgraph_stream(ctx: Context, message: str) -> str:
    whole = ""
    async for mode, chunk in agent().astream(_ask(message), stream_mode=["messages", "custom"]):
        if text := _text(mode, chunk):
            await ctx.emit(text)
            whole += text
    return whole


@app.task(serial=True)
def langgraph_blocking(ctx: BlockingContext, message: str) -> str:
    whole = ""
    for mode, chunk in agent().stream(_ask(message), stream_mode=["messages", "custom"]):
        if text := _text(mode, chunk):
            ctx.emit(text)
            whole += text
    return whole


@app.task(serial=True)
async def langgraph_events(ctx: Context, message: str) -> str:
    whole = ""
    async for event in agent().astream_events(_ask(message), version="v2"):
        if event["event"] == "on_tool_start":
            text = f"<{event['data']['input']['place'].rpartition('/')[2]}>"
        else:
            text = event["data"]["chunk"].content if event["event"] == "on_chat_model_stream" else ""
        if text:
            await ctx.emit(text)
            whole += text
    return whole


@app.task()
async def langgraph_unordered(message: str) -> str:
    return str((await agent().ainvoke(_ask(message)))["messages"][-1].content)
