"""Keep threads in the user's state.

A thread is a log of packed rows and a *head*, which names the version that the log's last entry produces. Every change
reads and writes the head, so two tasks that change one thread conflict. The journal records only that read. The log is
read past the journal, because a version always means the same rows; recording it would copy the whole thread into the
journal of every task that waits.
"""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from collections.abc import Coroutine
from dataclasses import dataclass, field
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.logs import PAGE_ENTRIES_MAX
from worker_agent.sdk.context import Context, current_context
from worker_agent.sdk.errors import PermanentError, RetryAfter
from worker_agent.sdk.integrations.langgraph.pieces import Pieces
from worker_agent.sdk.integrations.langgraph.thread import Row, Thread, pack, unpack
from worker_agent.sdk.replay.identity import digest
from worker_agent.sdk.runtime import ReadLog

T = TypeVar("T")

HEADS, LOGS = "langgraph/threads/", "langgraph/checkpoints/"
ENTRY_CHARS_MAX = 64 << 10
"""A larger entry becomes a blob, which has no size limit and takes no room in the task's atomic write."""
_BLOB = "@"


class ThreadChanged(PermanentError):
    """Another task has changed or deleted a thread on which this task depends."""


@dataclass
class Stored:
    """A thread at one version."""

    id: str
    version: str
    """Empty if the thread does not exist."""
    thread: Thread = field(default_factory=lambda: Thread(Pieces()))
    stored_pieces: set[bytes] = field(default_factory=set)
    is_lost: bool = False
    """Whether this is a replay, and the log has been rewritten since. Its pieces may still serve the replay."""

    def changed(self, when: str) -> ThreadChanged:
        """Return the error for a thread that is no longer as this task knew it."""
        return ThreadChanged(f"LangGraph thread {self.id!r} was changed {when}; send the request again")


_loaded = WeakKeyDictionary[Context, dict[str, Stored]]()
_locks = WeakKeyDictionary[Context, defaultdict[str, asyncio.Lock]]()


class Threads:
    """The threads of the running task's user, with the task's own changes."""

    def __init__(self) -> None:
        self.ctx = current_context()
        if not self.ctx.user:
            raise InvalidRequest("a durable graph keeps its threads in a user's state; submit the task with a user")
        self._loaded = _loaded.setdefault(self.ctx, {})
        self._locks = _locks.setdefault(self.ctx, defaultdict(asyncio.Lock))

    async def ids(self) -> list[str]:
        """Return the ids of all threads."""
        return [key.removeprefix(HEADS) for key in await self.ctx.state.keys(HEADS)]

    async def open(self, thread_id: str) -> Stored:
        """Return a thread as it is now, or as it was at this point of a replay."""
        async with self._locks[thread_id]:
            version = await self.ctx.state.get(HEADS + thread_id, "")
            if thread_id not in self._loaded or self._loaded[thread_id].version != version:
                self._loaded[thread_id] = await self._load(thread_id, version)
            return self._loaded[thread_id]

    async def append(self, stored: Stored, rows: list[Row], version: str = "") -> None:
        """Add rows, as a change that commits with the task's others.

        Args:
            version: Names the result, in every attempt. By default it is derived from the rows.

        Raises:
            ThreadChanged: `stored` is not the current version.
        """
        async with self._locks[stored.id]:
            if await self.ctx.state.get(HEADS + stored.id, "") != stored.version:
                raise stored.changed("by something else while the graph was running")
            version = version or digest([stored.version, pack(rows, {}, None)])
            # A replay drops its changes, so it needs no pieces, which a later prune may have removed.
            refs = () if self.ctx._replay.is_behind else (ref for row in rows for ref in row.refs.values())
            try:
                pieces = stored.thread.pieces.needed_by(refs, stored.stored_pieces)
            except KeyError:
                raise stored.changed("by a prune while this task was using it") from None
            if len(entry := pack(rows, pieces, version)) > ENTRY_CHARS_MAX:
                await self.ctx.blobs.put(name := _blob_prefix(stored.id) + version, entry.encode())
                entry = _BLOB + name
            await self.ctx.state.append(LOGS + stored.id, entry)
            await self.ctx.state.put(HEADS + stored.id, version)
            stored.version = version
            stored.thread.add(rows)
            stored.stored_pieces.update(pieces)

    async def replace(self, thread_id: str, rows: list[Row], pieces: Pieces) -> None:
        """Replace all rows of a thread, and free the space of the old ones. Without rows, delete it."""
        async with self._locks[thread_id]:
            old_version = await self.ctx.state.get(HEADS + thread_id, "")
            for blob in await self.ctx.blobs.list(_blob_prefix(thread_id)):
                await self.ctx.blobs.delete(blob.name)
            await self.ctx.state.delete(LOGS + thread_id)
            await self.ctx.state.delete(HEADS + thread_id)
            stored = self._loaded[thread_id] = Stored(thread_id, "")
            stored.thread.pieces.known = dict(pieces.known)
        if rows:
            await self.append(stored, rows, digest([old_version, pack(rows, {}, None)]))

    async def _load(self, thread_id: str, version: str) -> Stored:
        stored, replay = Stored(thread_id, version), self.ctx._replay
        is_complete, start, end = not version, 0, int(bool(version))
        while start < end:
            page = await replay.request(ReadLog(LOGS + thread_id, start, None, PAGE_ENTRIES_MAX))
            _, end, start, entries = json.loads(page or "[0,0,0,[]]")
            for entry in map(json.loads, entries):
                if entry.startswith(_BLOB):
                    entry = (await self.ctx.blobs.get(entry.removeprefix(_BLOB))).decode()
                rows, pieces, entry_version = unpack(entry)
                stored.thread.pieces.known |= pieces
                if not is_complete:
                    stored.thread.add(rows)
                    stored.stored_pieces.update(pieces)
                    is_complete = entry_version == version
            start += len(entries) or end
        stored.is_lost = not is_complete
        if stored.is_lost and not replay.is_behind:
            raise RetryAfter(0.1, f"LangGraph thread {thread_id!r} was rewritten while this task was reading it")
        return stored


def _blob_prefix(thread_id: str) -> str:
    return f"{LOGS}{digest(thread_id)}/"


def block_on(call: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the running task's event loop, from another thread."""
    try:
        ctx = current_context()
        if asyncio._get_running_loop() is ctx._loop:
            raise InvalidRequest(
                "async code called a blocking method of a durable graph, its checkpointer or its store; "
                "await the async form, such as ainvoke or aget, or declare the caller with a plain def"
            )
    except InvalidRequest:
        call.close()
        raise
    return ctx.blocking._wait(call)
