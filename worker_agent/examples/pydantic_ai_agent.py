"""A Pydantic AI agent that remembers each user, streams, and asks before a refund. Needs the pydantic-ai extra.

export OPENAI_API_KEY=...
clusterctl dev --app worker_agent.examples.pydantic_ai_agent:app
python -m worker_agent.examples.ask ann "Please refund order 7."
"""

from pydantic_ai import Agent

from worker_agent import App, Context
from worker_agent.examples.models import OPENAI_MODEL
from worker_agent.integrations.pydantic_ai import Durability, History, emit_text

app = App()
agent = Agent(
    f"openai:{OPENAI_MODEL}",
    name="support",
    instructions="You help the customers of a shop. Answer briefly.",
    capabilities=[Durability(event_stream_handler=emit_text)],
)


@agent.tool_plain
def order_total(order: int) -> str:
    """Look up what an order cost."""
    return f"Order {order} cost 20 euros."


@agent.tool_plain(requires_approval=True)
def refund(order: int) -> str:
    """Refund an order."""
    return f"Order {order} is refunded."


@app.task(pool="gpt", serial=True)
async def chat(ctx: Context, message: str) -> str:
    """Answer a message, and add both to the user's conversation."""
    history = History(ctx)
    result = await agent.run(message, message_history=await history.load(), capabilities=[history])
    return result.output
