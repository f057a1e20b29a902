"""The directory, which maps addresses and link codes to users.

Its entries are spread over the states of the `DIRECTORY_USERS`, under digests. A task can read only its own
user's state, so every other task reaches an entry through the task `channels.NAME.directory`.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any, Literal, assert_never

from xxhash import xxh3_64_intdigest

from coordinator.apps.threads.model import channel_directory_users, channel_task
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.sdk.context import Context

DIRECTORY_USERS = channel_directory_users()
Operation = Literal["contains", "put", "add", "take", "delete"]


@dataclass(frozen=True)
class Entry:
    """The user that an address or a link code belongs to."""

    user: str
    since_ms: int
    """When the user asked for the link, in Unix milliseconds. An erasure of the user after that voids the entry."""


def directory_user(key: str) -> str:
    """Return the user whose state has the entry for an address or a code."""
    # Like `key_hash`, which would refuse an address that is empty or too long. A stranger can claim one.
    hashed = xxh3_64_intdigest(key.encode(errors="replace"))
    return DIRECTORY_USERS[hashed % len(DIRECTORY_USERS)]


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
        """Carry out the method below that `operation` names.

        A task's result outlives the erasure of a user, so return an entry only if the caller needs it.
        """
        stored = await ctx.state.get(state_key)
        match operation:
            case "contains":
                return bool(stored)
            case "put":
                await ctx.state.put(state_key, entry)
            case "add":
                if entry and stored and stored["user"] != entry.user:
                    return stored
                await ctx.state.put(state_key, entry)
            case "take":
                if stored:
                    await ctx.state.delete(state_key)
                return stored
            case "delete":
                if stored and entry in (None, Entry(**stored)):
                    await ctx.state.delete(state_key)
            case _:
                assert_never(operation)
        return None

    # For any task

    async def contains(self, ctx: Context, key: str) -> bool:
        """Return whether a key has an entry."""
        arguments = {"state_key": self.state_key(key), "operation": "contains"}
        return bool(await ctx.call(self._task, arguments, user=directory_user(key)))

    async def find_known(self, ctx: Context, keys: list[str]) -> set[str]:
        """Return those of some keys that have an entry. Each is looked up once, and all at the same time."""
        distinct = list(dict.fromkeys(keys))
        answers = await asyncio.gather(*(self.contains(ctx, key) for key in distinct))
        return {key for key, is_known in zip(distinct, answers, strict=True) if is_known}

    async def put(self, ctx: Context, key: str, entry: Entry) -> None:
        """Store an entry, and wait until it is durable."""
        task_id = await self._submit(ctx, key, "put", entry=entry)
        await ctx.result(task_id)

    async def add(self, ctx: Context, key: str, entry: Entry) -> Entry | None:
        """Store an entry and return None, unless another user has one for the key. Then return that one."""
        task_id = await self._submit(ctx, key, "add", entry=entry)
        stored = await ctx.result(task_id)
        return Entry(**stored) if stored else None

    async def take(self, ctx: Context, key: str) -> Entry | None:
        """Delete a key's entry, and return it. Only one caller gets it."""
        task_id = await self._submit(ctx, key, "take")
        stored = await ctx.result(task_id)
        return Entry(**stored) if stored else None

    async def delete(self, ctx: Context, key: str, *, only: Entry) -> None:
        """Delete a key's entry unless it differs from `only`, and wait until that is durable."""
        task_id = await self._submit(ctx, key, "delete", entry=only)
        await ctx.result(task_id)

    async def delete_later(self, ctx: Context, key: str, *, delay_s: float, only: Entry | None = None) -> None:
        """Delete a key's entry after a delay, unless it then differs from `only`."""
        await self._submit(ctx, key, "delete", entry=only, delay_s=delay_s)

    async def _submit(
        self, ctx: Context, key: str, operation: Operation, *, entry: Entry | None = None, delay_s: float = 0
    ) -> str:
        arguments = {"state_key": self.state_key(key), "operation": operation, "entry": entry}
        return await ctx.submit(self._task, arguments, user=directory_user(key), delay_s=delay_s, detached=True)
