"""Write an attempt's entries and output.

The invariant: they reach the worker in the order in which they were added, so the stored journal is always a prefix of
what has happened. An entry, and whatever belongs to it in logs and threads, goes into one atomic write.

Streamed output may wait for the process's next tick (../output_ticks.py). It leaves with the next write at the latest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

import msgspec

from coordinator.common.runtime.shielding import shield
from coordinator.features.blobs.transfer import store_value
from worker_agent.common.protocol.requests import Append, Changes, Commit, JournalEntry, Request, Runtime, Transact
from worker_agent.runtime.output_ticks import Pace, create_pace
from worker_agent.runtime.replay.entries.records import CallRecord
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.output import Output
from worker_agent.runtime.values.blobs import TaskBlobs

LEASE_CHECK_S = 0.005
"""How long after the reply to an `Append` a step may start without a `StartStep` request of its own.

This permission ends earlier if the handler yields to the event loop.
"""
APPEND_REPLY_S_MAX = 0.25
"""The longest round trip of an `Append` whose reply still lets a step start without a `StartStep` request.

A slower reply may be outdated, because it may have waited while this process was frozen or blocked.
"""
APPEND_BYTES = 2 << 20
"""The maximum size of the entries in one `Append` request. A single larger entry gets a request of its own."""
ENTRY_OVERHEAD_BYTES = 64
INLINE_CHARS_MAX = 256 << 10
"""The maximum length of a recorded read or named value inside a journal entry. A longer one is stored as a blob."""


class _Unsent(msgspec.Struct):
    entry: JournalEntry
    record: CallRecord | None = None
    """The record from which `entry` was encoded, or None for an output or retraction entry."""


class JournalWriter:
    """Sends the unsent journal entries and output to the runtime. `on_error` is called if a write fails."""

    def __init__(
        self,
        *,
        runtime: Runtime,
        journal: Journal,
        output: Output,
        task_class: str,
        on_error: Callable[[Exception], None],
    ) -> None:
        self.now_ms = 0
        """The cluster's time when a step was last allowed to start."""
        self.may_start_until_s = 0.0
        """The event-loop time until which a step may start without a `StartStep` request. See `LEASE_CHECK_S`."""
        self.held_count = 0
        """How many of the unsent outputs `stream_output` is holding back."""
        self._runtime = runtime
        self._journal = journal
        self._output = output
        self._on_error = on_error
        self._loop = asyncio.get_running_loop()
        self._last_write: asyncio.Future[Any] | None = None
        """The future of the reply to the last write that is acknowledged only once it is durable (not `is_lazy`)."""
        self._is_awaited = False
        """Whether a `flush` is waiting for the unsent entries to be durable, so that `send` must not set `is_lazy`."""
        self._task_class = task_class
        self._replies: set[tuple[str, bool]] = set()
        """The (step path, `is_text`) pairs streamed since the last `send`. The first value of each is not delayed."""
        self._awaits_tick = False
        self._announced_steps: set[str] = set()

    @cached_property
    def pace(self) -> Pace | None:
        """The state for batching the attempt's streamed output (../output_ticks.py), or None if it is never delayed."""
        return create_pace(self._loop, self._task_class)

    async def flush(self, *, is_lazy: bool = False) -> None:
        """Send all unsent entries and output, and unless `is_lazy`, wait until they are durable.

        Even a lazy flush waits for the earlier writes that were not lazy.
        """
        if not is_lazy:
            self._is_awaited = True
        while await self.store_large():
            pass
        sent_s = self._loop.time()
        if self._journal.unsent or self._output.unsent:
            self.send()
        if self._last_write is None:
            return
        if self._last_write.done():
            self._last_write.result()  # Raises its error, if it had one.
            return
        reply = await shield(self._last_write)
        now_s = self._loop.time()
        if isinstance(reply, int) and now_s < sent_s + APPEND_REPLY_S_MAX:
            self.now_ms = reply
            self.may_start_until_s = now_s + LEASE_CHECK_S
            self._loop.call_soon(self._end_permission)

    def _end_permission(self) -> None:
        self.may_start_until_s = 0.0

    async def flush_output(self) -> None:
        """Send the unsent output without other entries. Wait while the worker has too much output left to store."""
        entries = self._take_output()
        if entries:
            appends = _split([_Unsent(each) for each in entries], is_lazy=False)
            await shield(self._call(appends))

    def stream_output(self, step: str, *, is_text: bool) -> None:
        """Send a newly emitted value now, or with the next periodic batch (output_ticks.py). Do not wait for a reply.

        A step's first text leaves at once, and so does its first other value, such as reasoning.
        """
        pace = self.pace
        if pace is None:
            self._send_output()
            return
        may_wait = pace.on_emit(self._loop.time(), is_text=is_text)
        is_first = (step, is_text) not in self._replies
        self._replies.add((step, is_text))
        if is_first or not may_wait:
            self._send_output()
            return
        self.held_count += 1
        if not self._awaits_tick:
            self._awaits_tick = True
            pace.ticker.send_at_tick(self._on_tick)

    def close(self) -> None:
        """Send the output that is held back, because the handler has ended."""
        if self.held_count:
            self._send_output()

    def announce_step(self, name: str) -> None:
        """Tell the worker that a step of this name is about to begin, unless it has been told before.

        This needs no reply. The worker takes it even after it has stopped the attempt, until the handler has ended.
        """
        if name not in self._announced_steps:
            self._announced_steps.add(name)
            self._call([Append([JournalEntry("event", name=name)], is_lazy=True)])

    def report_failures(self) -> None:
        """Tell the worker which calls have failed since the last write, because the handler has raised.

        A flush would store the reads before them too, and a retry would no longer see the current state.
        """
        entries = self._journal.failure_report()
        if entries:
            self._call([Append(entries, is_lazy=True, is_failure_report=True)])

    def _on_tick(self) -> None:
        self._awaits_tick = False
        if self.held_count:
            self._send_output()

    def _send_output(self) -> None:
        self._call([Append(self._take_output(), is_lazy=True)])

    def _take_output(self) -> list[JournalEntry]:
        entries = self._output.unsent
        self._output.unsent = []
        self.held_count = 0
        return entries

    def discard_output(self) -> None:
        """Forget the unsent output. Only an attempt that is about to end may do so."""
        self._take_output()

    async def store_large(self) -> bool:
        """Upload an unsent read or value that is too large for the journal. Return whether there was one."""
        for record in self._journal.unsent:
            if len(record.value) > INLINE_CHARS_MAX and record.kind in ("read", "value"):
                blobs = TaskBlobs(self._runtime, is_temporary=True)
                record.value = await store_value(blobs, record.value, INLINE_CHARS_MAX)
                return True  # The list may have changed meanwhile.
        return False

    def send(self, changes: Changes | None = None, *, is_early: bool = False) -> None:
        """Send all unsent output and entries, without waiting for a reply.

        If `changes` are given, they are committed with the last entry, which must be their commit point.
        """
        # Output goes first, because the entry of a step refers to it.
        unsent = [_Unsent(each) for each in self._take_output()]
        unsent += [_Unsent(self._journal.to_entry(each), each) for each in self._journal.unsent]
        is_lazy = changes is None and not self._is_awaited
        self._journal.unsent = []
        self._replies.clear()
        self._is_awaited = False

        appends = _split(unsent, is_lazy=is_lazy)
        reply = self._call(appends if changes is None else _ending_in_commit(appends, changes, is_early))
        if not is_lazy:
            self._last_write = reply

    def transact(self, number: int, changes: Changes) -> asyncio.Future[bool]:
        """Send all unsent output and entries, the last entry in a `Transact` request together with `changes`.

        The returned future tells whether that entry and the changes were stored.
        """
        record = self._journal.unsent.pop()
        if self._journal.unsent or self._output.unsent:
            self.send()
        refusal = CallRecord("value", path="refused", name="", role="bookkeeping", number=record.number, value="null")
        to_entry = self._journal.to_entry
        return self._call([Transact(number, changes, entry=to_entry(record), refusal=to_entry(refusal))])

    def _call(self, requests: Sequence[Request[Any]]) -> asyncio.Future[Any]:
        """Send all requests at once, so that they go out in this order even if the caller is cancelled."""
        replies = [asyncio.ensure_future(self._runtime.call(each)) for each in requests]
        reply = replies[0] if len(replies) == 1 else asyncio.gather(*replies)
        # A lazy request is answered at once, and a callback for each emitted value would be a waste.
        if not reply.done() or reply.exception():
            reply.add_done_callback(self._report_error)
        return reply

    def _report_error(self, reply: asyncio.Future[Any]) -> None:
        error = None if reply.cancelled() else reply.exception()
        if isinstance(error, Exception):
            self._on_error(error)


def _split(unsent: list[_Unsent], *, is_lazy: bool) -> list[Append]:
    """Divide entries among as few requests as possible, but at least one."""
    current = Append([], is_lazy=is_lazy)
    current_bytes = 0
    appends = [current]
    for each in unsent:
        entry = each.entry
        record = each.record
        size_bytes = ENTRY_OVERHEAD_BYTES + len(entry.key) + len(entry.name) + len(entry.details)
        size_bytes += len(entry.value.encode())
        is_too_large = current_bytes + size_bytes > APPEND_BYTES
        # A request has room for the logs of one step, and a checkpoint belongs to its last entry.
        is_taken = current.checkpoint or (current.logs and record and record.logs)
        if current.entries and (is_too_large or is_taken):
            current = Append([], is_lazy=is_lazy)
            current_bytes = 0
            appends.append(current)

        current.entries.append(entry)
        current_bytes += size_bytes
        if record is None:
            continue
        for event in record.events:
            current.entries.append(event)
            current_bytes += len(event.value)
        if record.kind == "step":
            current.is_progress = current.is_progress or record.is_success or record.is_progress
            current.logs = current.logs or record.logs
            current.checkpoint = record.checkpoint
    return appends


def _ending_in_commit(appends: list[Append], changes: Changes, is_early: bool) -> list[Request[Any]]:
    """Return the same requests, but with a `Commit` for the last entry."""
    *earlier, last = appends
    if not last.logs:
        return [*earlier, Commit(changes, last.entries, is_early)]
    # A `Commit` cannot carry a step's logs, so that step needs a request of its own.
    *entries, commit_point = last.entries
    return [*earlier, Append(entries, logs=last.logs), Commit(changes, [commit_point], is_early)]
