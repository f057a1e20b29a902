"""Give a run of a Pydantic AI agent its task's conversation."""

from typing import Any, TypedDict

from pydantic_ai import ModelMessage

from worker_agent import current_context
from worker_agent.integrations.pydantic_ai import History


class HistoryArguments(TypedDict):
    message_history: list[ModelMessage]
    capabilities: list[Any]


async def with_history(*capabilities: Any) -> HistoryArguments:
    """Return the keyword arguments for `agent.run`."""
    history = History(current_context())
    return {"message_history": await history.load(), "capabilities": [history, *capabilities]}
