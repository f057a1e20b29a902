"""Write an attempt's entries and output, in the order in which they were added."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

from coordinator.features.blobs.transfer import store_value
from worker_agent.runtime.replay.journal import CallRecord, Journal
from worker_agent.runtime.replay.output import Output
from worker_agent.runtime.requests import Append, Changes, Commit, JournalEntry, Request, Runtime
from worker_agent.runtime.values.blobs import TaskBlobs

LEASE_CHECK_S = 0.005
"""The reply to an append also permits the next step to start, which saves a `StartStep` request. The permission lasts
until the handler yields to the event loop, or has computed for this long."""
APPEND_REPLY_S_MAX = 0.25
"""A slower reply gives no such permission, because it may have waited while this process was frozen or blocked."""
APPEND_BYTES = 2 << 20
"""Entries beyond this size go into another request."""
INLINE_CHARS_MAX = 256 << 10
"""A longer read or value is stored as a blob."""


class JournalWriter:
    """Sends the unsent journal entries and output to the runtime. `on_error` is called if a write fails."""

    def __init__(
        self, runtime: Runtime, journal: Journal, output: Output, on_error: Callable[[Exception], None]
    ) -> None:
        self.now_ms = 0
        """The cluster's time when a step was last allowed to start."""
        self.may_start_until_s = 0.0
        self._runtime = runtime
        self._journal = journal
        self._output = output
        self._on_error = on_error
        self._loop = asyncio.get_running_loop()
        self._sent: asyncio.Future[Any] | None = None
        self._is_awaited = False
        """Whether anybody waits for an unsent entry to be durable."""

    async def flush(self, *, is_lazy: bool = False) -> None:
        """Write everything. Unless it is lazy, wait until it is durable."""
        self._is_awaited |= not is_lazy
        while await self.store_large():
            pass
        sent_s = self._loop.time()
        if self._journal.unsent or self._output.unsent:
            self.send()
        if self._sent and not self._sent.done():
            reply = await asyncio.shield(self._sent)
            if isinstance(reply, int) and (now_s := self._loop.time()) < sent_s + APPEND_REPLY_S_MAX:
                self.now_ms, self.may_start_until_s = reply, now_s + LEASE_CHECK_S
                self._loop.call_soon(setattr, self, "may_start_until_s", 0.0)
        elif self._sent:
            self._sent.result()

    async def flush_output(self, *, is_lazy: bool = False) -> None:
        """Write only the output. Unless it is lazy, wait while too much of it is unstored."""
        entries, self._output.unsent = self._output.unsent, []
        if is_lazy and len(entries) == 1:
            self._call([Append(entries, is_lazy=True)])
        elif entries:
            sent = self._call(list(_split([(each, None) for each in entries], is_lazy=False)))
            await asyncio.shield(sent)

    async def store_large(self) -> bool:
        """Upload an unsent read or value that is too large for the journal. Return whether there was one."""
        for record in self._journal.unsent:
            if len(record.value) > INLINE_CHARS_MAX and record.kind in ("read", "value"):
                blobs = TaskBlobs(self._runtime, is_temporary=True)
                record.value = await store_value(blobs, record.value, INLINE_CHARS_MAX)
                return True
        return False

    def send(self, changes: Changes | None = None) -> None:
        """Send everything at once. With changes, the last entry is their commit point."""
        journal, is_lazy = self._journal, not self._is_awaited and changes is None
        entries: list[tuple[JournalEntry, CallRecord | None]] = [(each, None) for each in self._output.unsent]
        entries += [(journal.to_entry(each), each) for each in journal.unsent]
        self._output.unsent, journal.unsent, self._is_awaited = [], [], False
        requests: list[Any] = list(_split(entries, is_lazy))
        if changes is not None:
            last = requests.pop()
            requests += [Append(last.entries[:-1], logs=last.logs)] if last.logs else []
            requests.append(Commit(changes, last.entries[-1:] if last.logs else last.entries))
        sent = self._call(requests)
        self._sent = self._sent if is_lazy else sent

    def _call(self, requests: list[Request[Any]]) -> asyncio.Future[Any]:
        """Send all requests at once, so that they go out in this order even if the caller is cancelled."""
        replies = [asyncio.ensure_future(self._runtime.call(each)) for each in requests]
        sent = replies[0] if len(replies) == 1 else asyncio.gather(*replies)
        if not sent.done() or sent.exception():
            sent.add_done_callback(self._on_reply)
        return sent

    def _on_reply(self, sent: asyncio.Future[Any]) -> None:
        if not sent.cancelled() and isinstance(error := sent.exception(), Exception):
            self._on_error(error)


def _split(entries: list[tuple[JournalEntry, CallRecord | None]], is_lazy: bool) -> Iterator[Append]:
    batch: list[JournalEntry] = []
    logs: dict[str, list[str]] = {}
    batch_bytes, is_progress = 0, False
    for entry, record in entries:
        size_bytes = 64 + len(entry.key) + len(entry.name) + len(entry.value.encode())
        if batch and (batch_bytes + size_bytes > APPEND_BYTES or (logs and record and record.logs)):
            yield Append(batch, is_lazy, is_progress, logs)
            batch, logs, batch_bytes, is_progress = [], {}, 0, False
        batch.append(entry)
        batch_bytes += size_bytes
        if record and record.events:
            batch += record.events
            batch_bytes += sum(len(each.value) for each in record.events)
        if record and record.kind == "step":
            is_progress, logs = is_progress or record.is_success or record.is_progress, logs or record.logs
            if record.checkpoint:
                yield Append(batch, is_lazy, is_progress, logs, checkpoint=record.checkpoint)
                batch, logs, batch_bytes, is_progress = [], {}, 0, False
    if batch or not entries:
        yield Append(batch, is_lazy, is_progress, logs)
