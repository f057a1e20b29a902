"""Give a run of a Pydantic AI agent its task's conversation."""

from typing import Any

from worker_agent import current_context
from worker_agent.integrations.pydantic_ai import History


async def with_history(*capabilities: Any) -> dict[str, Any]:
    """Return the keyword arguments for `agent.run`."""
    history = History(current_context())
    return {"message_history": await history.load(), "capabilities": [history, *capabilities]}
