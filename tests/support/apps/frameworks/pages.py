"""One agent in each framework that has only the tools of the user's page."""

from __future__ import annotations

from typing import Any

import agents
import pydantic_ai
from langchain.agents import create_agent

from tests.support.apps.frameworks import app
from tests.support.apps.frameworks.threads import chat_model
from tests.support.histories import with_history
from worker_agent import Context, FrontEnd
from worker_agent.integrations import langgraph, openai_agents
from worker_agent.integrations.pydantic_ai import Durability, front_end_toolset

__all__ = ["app"]


@app.task(name="pydantic_ai.page", serial="thread")
async def pydantic_turn(message: str, front_end: FrontEnd | None = None) -> str:
    agent = pydantic_ai.Agent("openai:gpt-4o", name="a", capabilities=[Durability()])
    return (await agent.run(message, toolsets=[front_end_toolset(front_end)], **await with_history())).output


@app.task(name="openai_agents.page", serial="thread")
async def openai_turn(ctx: Context, message: str, front_end: FrontEnd | None = None) -> str:
    agent = agents.Agent[None](name="a", model="gpt-4o")
    with_page = agent.clone(tools=[*openai_agents.front_end_tools(front_end), *agent.tools])
    result = await openai_agents.run(ctx, with_page, message, session=openai_agents.StateSession(ctx))
    return str(result.final_output)


@app.task(name="langgraph.page", serial="thread")
async def graph_turn(message: str, front_end: FrontEnd | None = None) -> str:
    graph: Any = langgraph.durable(create_agent(chat_model(), langgraph.front_end_tools(front_end)))
    return str((await graph.ainvoke({"messages": [("user", message)]}))["messages"][-1].text)
