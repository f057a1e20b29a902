"""Agents that run in one step, without an adapter. Each refunds an order, and then asks the model again.

Apart from "plain" and "langgraph", they need packages that are not in the lock file.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from importlib import import_module
from typing import Any
from uuid import uuid4

import httpx

from worker_agent import App, Context, Step, current_context

MODEL = "gpt-4o"
RECEIPT = "receipt no."

app = App()
app.pool("default", slots=10)
app.pool("small", slots=4)


def pay_back(order: str) -> str:
    """Send the order's name to the test, which counts the refunds."""
    with socket.socket(type=socket.SOCK_DGRAM) as bank:
        bank.sendto(order.encode(), ("127.0.0.1", int(os.environ["TEST_BANK_PORT"])))
    return f"{RECEIPT} {uuid4()}"


def make_tool(*, is_step: bool, is_async: bool) -> Callable[..., Any]:
    async def refund_async(order: str) -> str:
        return await current_context().step("refund", pay_back, order) if is_step else pay_back(order)

    def refund(order: str) -> str:
        return current_context().blocking.step("refund", pay_back, order) if is_step else pay_back(order)

    tool: Any = refund_async if is_async else refund
    tool.__name__ = "refund"
    tool.__doc__ = "Refund an order.\n\nArgs:\n    order: The order's name.\n"
    return tool  # type: ignore[no-any-return]


def plain(order: str, is_step: bool) -> str:
    receipt = make_tool(is_step=is_step, is_async=False)(order)
    messages = [{"role": "user", "content": order}, {"role": "system", "content": receipt}]
    response = httpx.post(
        f"{os.environ['OPENAI_BASE_URL']}/chat/completions",
        json={"model": MODEL, "messages": messages},
        headers={"Authorization": "Bearer any"},
    )
    return str(response.raise_for_status().json()["choices"][0]["message"]["content"])


async def strands(order: str, is_step: bool) -> str:
    library = import_module("strands")
    model = import_module("strands.models.openai").OpenAIModel(model_id=MODEL)
    tool = library.tool(make_tool(is_step=is_step, is_async=True))
    return str(await library.Agent(model=model, tools=[tool], callback_handler=None).invoke_async(order)).strip()


async def adk(order: str, is_step: bool) -> str:
    tool = make_tool(is_step=is_step, is_async=True)
    agent = import_module("google.adk").Agent(name="support", model="gemini-2.5-flash", tools=[tool])
    events = await import_module("google.adk.runners").InMemoryRunner(agent).run_debug(order, quiet=True)
    return str(events[-1].content.parts[-1].text)


def smolagents(order: str, is_step: bool) -> str:
    library = import_module("smolagents")
    tool = library.tool(make_tool(is_step=is_step, is_async=False))
    return str(library.ToolCallingAgent([tool], library.OpenAIModel(MODEL), verbosity_level=-1).run(order))


def litellm(order: str, is_step: bool) -> str:
    parameters = {"type": "object", "properties": {"order": {"type": "string"}}}
    tools = [{"type": "function", "function": {"name": "refund", "parameters": parameters}}]
    messages: list[Any] = [{"role": "user", "content": order}]
    while True:
        message = import_module("litellm").completion(MODEL, messages, tools=tools).choices[0].message
        if not message.tool_calls:
            return str(message.content)
        receipt = make_tool(is_step=is_step, is_async=False)(order)
        messages += [message, {"role": "tool", "tool_call_id": message.tool_calls[0].id, "content": receipt}]


AGENTS: dict[str, Callable[[str, bool], Any]] = {
    each.__name__: each for each in (plain, strands, adk, smolagents, litellm)
}


@app.on_startup
def import_frameworks() -> None:
    """An import takes seconds, for which it would block the event loop."""
    for name in os.environ.get("TEST_IMPORTS", "").split():
        import_module(name)


async def run_graph(order: str) -> str:
    from langchain_openai import ChatOpenAI
    from langgraph.graph import START, MessagesState, StateGraph

    from worker_agent.integrations.langgraph import durable

    def refund_and_answer(state: MessagesState) -> dict[str, Any]:
        return {"messages": [ChatOpenAI(model=MODEL).invoke([*state["messages"], ("system", pay_back(order))])]}

    builder = StateGraph(MessagesState).add_node("support", refund_and_answer).add_edge(START, "support")
    graph: Any = durable(builder.compile())
    return str((await graph.ainvoke({"messages": [("user", order)]}))["messages"][-1].content)


@app.task
async def support(ctx: Context, framework: str, order: str, is_step: bool = False) -> str:
    """Run a framework's agent. With `is_step`, its tool is a nested step."""
    if framework == "langgraph":
        return await run_graph(order)
    return str(await ctx.step("agent", AGENTS[framework], order, is_step))


@app.task(pool="small", serial=True)
async def small(ctx: Context, message: str, step_timeout_s: float | None = None) -> str:
    return await ctx.step(Step("agent", timeout_s=step_timeout_s), plain, message, False)


@app.task(pool="small")
async def unrelated() -> None:
    await asyncio.sleep(0)
