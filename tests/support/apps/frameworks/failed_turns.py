"""Turns of threads that once spoiled the turns after them."""

from __future__ import annotations

from typing import Annotated, Any

import agents
from langgraph.graph import START, StateGraph, add_messages
from langgraph.types import interrupt
from pydantic import BaseModel, Field

from tests.support.apps.frameworks import app
from tests.support.apps.frameworks.threads import openai_agent, pydantic_agent
from tests.support.histories import with_history
from worker_agent import Context
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import StateSession, run


@app.task(name="pydantic_ai.run_stream", serial="thread")
async def stream(ctx: Context, message: str) -> None:
    async with pydantic_agent().run_stream(message, **await with_history()) as result:
        async for text in result.stream_text(delta=True):
            await ctx.emit(text)


@agents.output_guardrail
def check(_run: Any, _agent: Any, output: str) -> agents.GuardrailFunctionOutput:
    return agents.GuardrailFunctionOutput(None, "SECRET" in output)


@app.task(name="openai_agents.guarded", serial="thread")
async def guarded(ctx: Context, message: str) -> Any:
    agent = openai_agent.clone(output_guardrails=[check])
    try:
        return (await run(ctx, agent, message, session=StateSession(ctx), stream=True)).final_output
    except agents.OutputGuardrailTripwireTriggered:
        return "Sorry."


class Draft(BaseModel):
    messages: Annotated[list[Any], add_messages]
    tweet: str = Field(default="", max_length=10)


def edit(state: Draft) -> Any:
    return {"tweet": interrupt("Tweet?", response_schema=str)}


def post(state: Draft) -> Any:
    return {"messages": [("ai", f"Posted {state.tweet}.")]}


tweets = durable(StateGraph(Draft).add_sequence([edit, post]).add_edge(START, "edit").compile())


@app.task(name="langgraph.tweet", serial="thread")
async def tweet(message: str) -> Any:
    turn: Any = {"messages": [("user", message)]}
    return (await tweets.ainvoke(turn))["messages"][-1].text
