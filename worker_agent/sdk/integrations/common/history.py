"""A conversation of any size in one log of the user's state.

An entry is one change: `{"add": [messages]}`, `{"blob": name}` for a large addition, or `{"pop": 1}`.
"""

from __future__ import annotations

import json
from typing import Any

from worker_agent.sdk.context import Context
from worker_agent.sdk.errors import PermanentError
from worker_agent.sdk.integrations.common.steps import check_context, draw_token

INLINE_BYTES_MAX = 256 << 10
"""Well below the 1 MiB of an entry, because all of a task's entries must also fit one write of 6 MiB."""


class MessageLog:
    """Stores messages as JSON. Changes commit with the task's other state changes."""

    def __init__(self, ctx: Context, key: str) -> None:
        check_context(ctx, "a stored conversation")
        self._ctx = ctx
        self._key = key
        self._blob_prefix = f"{key}/large messages/"

    async def read(self) -> list[Any]:
        """Return all messages, oldest first."""
        messages: list[Any] = []
        for entry in await self._ctx.state.entries(self._key):
            match entry:
                case {"add": list(added)}:
                    messages += added
                case {"blob": str(name)}:
                    messages += json.loads(self._ctx._replay.admit((await self._ctx.blobs.get(name)).decode()))
                case {"pop": 1}:
                    del messages[-1:]
                case _:
                    raise PermanentError(f"state key {self._key!r} holds other data than messages; use another key")
        return messages

    async def add(self, messages: list[Any]) -> None:
        """Add messages to the end."""
        if len(data := json.dumps(messages).encode()) > INLINE_BYTES_MAX:
            # Not named by its content, whose timestamps differ in a replay.
            name = self._blob_prefix + (await draw_token(self._ctx, "store large messages", self._key)).value
            await self._ctx.blobs.put(name, data)
            await self._ctx.state.append(self._key, {"blob": name})
        elif messages:
            await self._ctx.state.append(self._key, {"add": messages})

    async def pop(self) -> None:
        """Remove the last message."""
        await self._ctx.state.append(self._key, {"pop": 1})

    async def clear(self) -> None:
        """Delete all messages."""
        await self._ctx.state.delete(self._key)
        for blob in await self._ctx.blobs.list(self._blob_prefix):
            await self._ctx.blobs.delete(blob.name)
