"""An agent of the OpenAI Agents SDK that remembers, streams, and asks before a refund. Needs the openai-agents extra.

export OPENAI_API_KEY=...
clusterctl dev --app worker_agent.examples.openai_agents_agent:app
python -m worker_agent.examples.ask ann "Please refund order 7."
"""

from agents import Agent, function_tool

from worker_agent import App, Context
from worker_agent.examples.models import OPENAI_MODEL
from worker_agent.integrations.openai_agents import StateSession, run


@function_tool
def order_total(order: int) -> str:
    """Look up what an order cost."""
    return f"Order {order} cost 20 euros."


@function_tool(needs_approval=True)
def refund(order: int) -> str:
    """Refund an order."""
    return f"Order {order} is refunded."


app = App()
agent = Agent(
    name="support",
    model=OPENAI_MODEL,
    instructions="You help the customers of a shop. Answer briefly.",
    tools=[order_total, refund],
)


@app.task(pool="gpt", serial=True)
async def chat(ctx: Context, message: str) -> str:
    """Answer a message, and add both to the user's conversation."""
    result = await run(ctx, agent, message, session=StateSession(ctx), stream=True)
    return str(result.final_output)
