"""The directory, which maps addresses and link codes to users.

Its entries are spread over the states of `DIRECTORY_USERS` system users, under digests. A task can read only its own
user's state, so every other task reaches an entry through the task `channels.NAME.directory`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from coordinator.common.model.keys import key_hash
from coordinator.features.threads.model import channel_task
from worker_agent.runtime.replay.identity import digest
from worker_agent.sdk.context import Context

DIRECTORY_USERS = 64
Operation = Literal["get", "put", "add", "delete"]


@dataclass(frozen=True)
class Entry:
    """The user that an address or a link code belongs to."""

    user: str
    since_ms: int
    """When the user asked for the link, in Unix milliseconds. An erasure of the user after that voids the entry."""


def directory_user(key: str) -> str:
    """Return the user whose state has the entry for an address or a code."""
    return f"channels.directory.{key_hash(key) % DIRECTORY_USERS}"


class Directory:
    """One channel's directory. A `key` is an address, or a link code in lower case."""

    def __init__(self, channel: str) -> None:
        self._channel = channel
        self._task = channel_task(channel, "directory")

    # For a task of the key's directory user

    def state_key(self, key: str) -> str:
        """Return where a key's entry is in the state of its directory user."""
        return f"{self._channel}/{digest(key)}"

    async def serve(self, ctx: Context, state_key: str, operation: Operation, entry: Entry | None = None) -> Any:
        """Get, put, add or delete an entry of the directory, and return the old one.

        An addition leaves another user's entry in place. A deletion that names an entry leaves any other in place.
        """
        stored = await ctx.state.get(state_key)
        if operation == "put":
            await ctx.state.put(state_key, entry)
        elif operation == "add" and entry and (not stored or stored["user"] == entry.user):
            await ctx.state.put(state_key, entry)
        elif operation == "delete" and stored and entry in (None, Entry(**stored)):
            await ctx.state.delete(state_key)
        return stored

    # For any task

    async def contains(self, ctx: Context, key: str) -> bool:
        """Return whether a key has an entry."""
        arguments = {"state_key": self.state_key(key), "operation": "get"}
        return bool(await ctx.call(self._task, arguments, user=directory_user(key)))

    async def put(self, ctx: Context, key: str, entry: Entry) -> None:
        """Store an entry, and wait until it is durable."""
        task_id = await self._submit(ctx, key, "put", entry=entry)
        await ctx.result(task_id)

    async def add(self, ctx: Context, key: str, entry: Entry) -> Entry | None:
        """Store an entry and return None, unless another user has one for the key. Then return that one."""
        task_id = await self._submit(ctx, key, "add", entry=entry)
        stored = await ctx.result(task_id)
        return Entry(**stored) if stored and stored["user"] != entry.user else None

    async def take(self, ctx: Context, key: str, *, only: Entry | None = None) -> Entry | None:
        """Return a key's entry, and delete it unless it differs from `only`. Only one caller gets a deleted entry."""
        task_id = await self._submit(ctx, key, "delete", entry=only)
        stored = await ctx.result(task_id)
        return Entry(**stored) if stored else None

    async def delete_later(self, ctx: Context, key: str, *, delay_s: float, only: Entry | None = None) -> None:
        """Delete a key's entry after a delay, unless it then differs from `only`."""
        await self._submit(ctx, key, "delete", entry=only, delay_s=delay_s)

    async def _submit(
        self, ctx: Context, key: str, operation: Operation, *, entry: Entry | None = None, delay_s: float = 0
    ) -> str:
        arguments = {"state_key": self.state_key(key), "operation": operation, "entry": entry}
        return await ctx.submit(self._task, arguments, user=directory_user(key), delay_s=delay_s, detached=True)
