"""A shop's agent, written with `ctx.llm` and with each framework, for a small real model. Its prompts are short.

The tools note their calls in $SHOP_DIRECTORY/USER. They do not return while USER.hold exists there.
"""

import json
import os
import time
from pathlib import Path
from typing import Any

import agents
import pydantic_ai
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_openai import ChatOpenAI

from tests.support.histories import with_history
from worker_agent import App, Context, current_context
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import StateSession, run
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.integrations.pydantic_ai.model import ConfiguredModel

app = App()


def note(call: str) -> None:
    calls = Path(os.environ["SHOP_DIRECTORY"], current_context().user)
    with calls.open("a") as file:
        file.write(f"{call}\n")
    while calls.with_suffix(".hold").exists():
        time.sleep(0.1)


def get_price(order: int) -> str:
    """Get the price of an order."""
    note(f"get_price {order}")
    return "43 euros"


def refund(order: int) -> str:
    """Refund an order."""
    note(f"refund {order}")
    return "Refunded 58 euros"


FUNCTIONS = {"get_price": get_price, "refund": refund}
PARAMETERS = {"type": "object", "properties": {"order": {"type": "integer"}}, "required": ["order"]}
TOOLS = [
    {"type": "function", "function": {"name": name, "description": function.__doc__, "parameters": PARAMETERS}}
    for name, function in FUNCTIONS.items()
]


async def run_tool(ctx: Context, name: str, arguments: str) -> str:
    if name == "refund" and await ctx.wait_for("refund", senders="user", prompt=f"Refund {arguments}?") is not True:
        return "The user said no."
    return await ctx.step(name, FUNCTIONS[name], **json.loads(arguments))


@app.task(name="ctx_llm", serial="thread")
async def own_loop(ctx: Context, messages: list[dict[str, Any]]) -> str:
    while True:
        reply = await ctx.llm.chat(messages, tools=TOOLS, stream=True)
        if not reply.tool_calls:
            return reply.text
        messages.append(reply.message)
        for call in reply.tool_calls:
            result = await run_tool(ctx, call["function"]["name"], call["function"]["arguments"])
            messages.append({"role": "tool", "tool_call_id": call["id"], "content": result})


pydantic_agent = pydantic_ai.Agent[None, str](name="shop", capabilities=[ConfiguredModel(), Durability()])
pydantic_agent.tool_plain(get_price)
pydantic_agent.tool_plain(requires_approval=True)(refund)


@app.task(name="pydantic_ai", serial="thread")
async def pydantic_turn(message: str) -> str:
    return (await pydantic_agent.run(message, **await with_history())).output


# This one uses the Responses API, and the others use Chat Completions.
openai_agent = agents.Agent[None](
    name="shop",
    model="smollm",
    tools=[agents.function_tool(get_price), agents.function_tool(refund, needs_approval=True)],
)


@app.task(name="openai_agents", serial="thread")
async def openai_turn(ctx: Context, message: str) -> str:
    return str((await run(ctx, openai_agent, message, session=StateSession(ctx))).final_output)


middleware: Any = [HumanInTheLoopMiddleware({"refund": True})]
graph: Any = durable(create_agent(ChatOpenAI(model="smollm"), [get_price, refund], middleware=middleware))


@app.task(name="langgraph", serial="thread")
async def graph_turn(message: str) -> str:
    return str((await graph.ainvoke({"messages": [("user", message)]}))["messages"][-1].text)
