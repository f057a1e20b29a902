"""Record named values that a replay may look up, such as the answer of `ctx.patched` or a cached model reply.

The invariant: no replay has to match a value, so adding or removing one never pauses a task.
"""

from __future__ import annotations

import asyncio
import json
from typing import Any

from coordinator.fleet.tasks.entry_details import Role
from worker_agent.runtime.invoke import ignore_outcome
from worker_agent.runtime.replay.entries.records import CallRecord
from worker_agent.runtime.replay.fatal import RequiredRequests
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.order import Order
from worker_agent.runtime.replay.scopes import Scopes
from worker_agent.runtime.replay.work import current_work
from worker_agent.runtime.replay.writer import JournalWriter

CACHE_DELAY_S = 0.05
"""The delay before a cached model reply is written to the journal. It is not written if its step finishes first."""


class RecordedValues:
    """Stores JSON values in the journal by name, and looks up those of this and earlier attempts."""

    def __init__(
        self, *, journal: Journal, order: Order, scopes: Scopes, requests: RequiredRequests, writer: JournalWriter
    ) -> None:
        self.copies: dict[str, Any] = {}
        """Copies of data that a replay will need, by name, to be recorded before the next commit point or suspension.

        Other tasks may delete the originals after that. Most tasks reach neither, and so never store the copies.
        """
        self.is_closed = False
        self._journal = journal
        self._order = order
        self._scopes = scopes
        self._requests = requests
        self._writer = writer

    async def recall(self, name: str) -> Any:
        """Return the value that this or an earlier attempt has recorded under `name` with `remember`, or None."""
        record = self._journal.values.get(name)
        if record is None:
            return None
        return json.loads(await self._requests.load(record))

    def remember(self, name: str, value: Any, role: Role = "bookkeeping") -> CallRecord:
        """Record a JSON value with the next write. A `name` under a step's path lasts only until that step ends."""
        text = json.dumps(value)
        record = CallRecord("value", path=name, name="", role=role, began_after=self._order.returned, value=text)
        self._journal.values[name] = record
        self._journal.add(record)
        return record

    def remember_copies(self) -> None:
        """Move all values from `copies` into the journal, to be sent with the next write."""
        while self.copies:
            name, value = self.copies.popitem()
            self.remember(name, value)

    # The replies to model calls inside a step that has not finished

    async def cached_call(self, request_digest: str) -> tuple[str, str | None]:
        """Return a cache key ("slot") for a model call, and an earlier attempt's reply. Outside steps the key is ""."""
        scope = self._scopes.current()
        if not scope.step:
            return "", None
        work = current_work.get()
        if work and work.is_node:
            work.may_repeat = True
        slot = scope.next_path(f"m{request_digest}")
        if slot in self._journal.values:
            self._add_to_steps(self._journal.values[slot])
        return slot, await self.recall(slot)

    def cache_call(self, slot: str, text: str) -> None:
        """Cache a model call's reply under its key from `cached_call`. It is written after `CACHE_DELAY_S`."""
        self._add_to_steps(self.remember(slot, text))
        del self._journal.values[slot]  # Only a later attempt asks for it.
        asyncio.get_running_loop().call_later(CACHE_DELAY_S, self._write_cache)

    def _add_to_steps(self, reply: CallRecord) -> None:
        """List a cached reply in every step around the current code, so that one that fails can drop it."""
        for scope in self._scopes.current().chain():
            scope.cached_calls.append(reply.number)

    def _write_cache(self) -> None:
        if self.is_closed or self._order.is_replaying:
            return
        if any(each.kind == "value" for each in self._journal.unsent):
            # The writer itself ends the attempt if the write fails.
            asyncio.ensure_future(self._writer.flush()).add_done_callback(ignore_outcome)
