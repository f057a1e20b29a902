"""A LangGraph agent that remembers each user, streams its replies, and asks before it refunds an order.

pip install '/path/to/checkout[langgraph]' langchain-openai
export OPENAI_API_KEY=...
clusterctl dev --app worker_agent.examples.langgraph_agent:app
python -m worker_agent.examples.langgraph_agent ann "Please refund order 17."
"""

from typing import Any

import click
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import interrupt

from coordinator.common.model.escaping import escape
from worker_agent import App, Context
from worker_agent.examples.models import OPENAI_MODEL
from worker_agent.integrations.langgraph import durable


def pay_back(order: int) -> str:
    """Stand for the call to a payment provider."""
    return "refunded"


@tool
async def refund(order: int) -> str:
    """Refund an order."""
    if not interrupt(f"Refund order {order}?", response_schema=bool):
        return "the refund was not approved"
    # One yes allows one run. If a crash cuts this off, the model is told that the outcome is unknown.
    return pay_back(order)


async def think(state: MessagesState) -> dict[str, Any]:
    """Ask the model what to do next."""
    model = ChatOpenAI(model=OPENAI_MODEL, use_responses_api=True).bind_tools([refund])
    return {"messages": [await model.ainvoke(state["messages"])]}


builder = StateGraph(MessagesState).add_node(think).add_node(ToolNode([refund]))
builder.add_edge(START, "think").add_conditional_edges("think", tools_condition).add_edge("tools", "think")
agent = durable(builder.compile())

app = App()


@app.task(pool="gpt", serial=True)
async def chat(ctx: Context, message: str) -> None:
    """Answer a message in the user's thread."""
    request: Any = {"messages": [("user", message)]}
    async for part in agent.astream(request, stream_mode="messages", version="v2"):
        if part["type"] == "messages" and part["data"][1]["langgraph_node"] == "think" and part["data"][0].text:
            await ctx.emit(part["data"][0].text)


@click.command()
@click.argument("user")
@click.argument("message")
def main(user: str, message: str) -> None:
    """Send MESSAGE as USER, print the reply as it arrives, and answer the agent's questions."""
    from worker_agent import Retraction, connect

    with connect() as cluster:
        task = cluster.tasks.submit("chat", {"message": message}, user=user)
        for item in task.stream():
            if isinstance(item, dict):
                task.signal(item["signal"], click.confirm(escape(item["interrupt"])))
            else:
                click.echo(" [interrupted]\n" if isinstance(item, Retraction) else escape(item, keep="\n\t"), nl=False)
    click.echo()


if __name__ == "__main__":
    main()
