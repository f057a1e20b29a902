"""Import `ChatClient` when it is first needed, because it imports Pydantic AI, which is optional and takes seconds.

A handler process with a configured provider does so before it takes tasks (handler/model_clients.py). Otherwise the
first call does it, in a thread.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from coordinator.common.model.extras import requires_extra
from worker_agent.runtime.resources import Resources

if TYPE_CHECKING:
    from worker_agent.runtime.llm.chat.client import ChatClient

_client_class: type[ChatClient] | None = None


def import_client_class() -> type[ChatClient]:
    """Import and return `ChatClient`. This blocks. Raises ConfigError if the llm extra is missing."""
    global _client_class
    with requires_extra("llm", "ctx.llm"):
        from worker_agent.runtime.llm.chat.client import ChatClient
    _client_class = ChatClient
    return ChatClient


async def chat_client(resources: Resources) -> ChatClient:
    """Return the process's client. Raises ConfigError if the llm extra is missing."""
    client_class = _client_class
    if client_class is None:  # As in AppTester, or if a handler has set the key.
        client_class = await asyncio.to_thread(import_client_class)
    return resources.get(client_class)
