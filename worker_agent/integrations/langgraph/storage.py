"""Keep each thread in a log of the user's state. A change is stored at once, so it outlasts its task.

1. Each change names the version on which it is based. Readers skip it unless that is the current one, so tasks that
   race cannot mix their rows. A writer reads the log back to learn whether it has won.
2. A run of a graph *holds* its thread, from its first row to its last. Other tasks wait until it or its task has ended.
3. A *reset* replaces all rows. The entries before it are trimmed when its task commits, since a replay may read them.

Reads of the log are not journaled, because a version always means the same rows. A task that must leave no history
keeps its logs in its own journal instead.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple
from uuid import uuid4
from weakref import WeakKeyDictionary

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.logs import LogPage
from coordinator.common.runtime.variables import setting
from worker_agent.errors import PermanentError
from worker_agent.integrations.langgraph.pieces import Pieces
from worker_agent.integrations.langgraph.thread import Row, RunInfo, ThreadIndex, pack, unpack
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.replay.timeouts import open_timeouts
from worker_agent.sdk.adapter import Adapter, LiveState
from worker_agent.sdk.context import Context, current_context

LOGS = "langgraph/threads/"
PART_CHARS = 512 << 10
"""The most characters of an encoded change in one log entry. A larger change is split over several entries."""
POLL_S_MAX = 600
"""The longest interval, in seconds, between checks of a thread that another task has locked.

Polling is needed because that task can release the thread without ending, as at an interrupt.
"""

_loaded = WeakKeyDictionary[Context, "dict[str, Stored]"]()


class ThreadChanged(PermanentError):
    """Another task has changed or deleted a thread on which this task depends."""


def current_adapter() -> Adapter:
    """Return an adapter for the running task. Raises InvalidRequest if that has no user."""
    ctx = current_context()
    if not ctx.user:
        raise InvalidRequest("a durable graph keeps its threads in a user's state; submit the task with a user")
    return Adapter(ctx)


class _JournalLogs:
    """Keeps thread logs in the task's journal, in place of `LiveState`, for a task that must leave no history."""

    def __init__(self) -> None:
        self._logs: dict[str, list[Any]] = {}

    async def page(self, key: str, start: int) -> tuple[LogPage[Any], int]:
        if key not in self._logs:
            self._logs[key] = [*map(json.loads, await current_adapter().notes(digest(key)))]
        return LogPage(self._logs[key][start:], start), len(self._logs[key])

    async def append(self, key: str, entry: Any) -> None:
        log = self._logs[key]
        log.append(entry)
        await current_adapter().note(digest(key), len(log) - 1, "langgraph rows", json.dumps(entry), is_progress=False)


_journal_logs = WeakKeyDictionary[Context, _JournalLogs]()


def logs() -> LiveState | _JournalLogs:
    """Return where the running task keeps its logs."""
    adapter = current_adapter()
    return adapter.live if adapter.history_key(LOGS) else _journal_logs.setdefault(adapter.ctx, _JournalLogs())


class LogEntry(NamedTuple):
    """One entry of a thread's log: part number `part` of an encoded `Change`. It is stored as a list."""

    base: str
    """The version on which the change is based."""
    version: str
    parts: int
    part: int
    text: str


@dataclass
class _PartialChange:
    position: int
    """The position of the change's first entry in the log."""
    texts: list[str] = field(default_factory=list)


class Change(NamedTuple):
    """The rows to add to a LangGraph thread in one atomic update."""

    rows: list[Row]
    is_reset: bool = False
    """Whether the rows replace all of the thread's earlier rows."""


class _Claim(NamedTuple):
    """The result of trying to change a thread. Its step records it as a dict."""

    holder: str
    """The id of the task that has locked the thread, or "" if the change has been made."""
    reset_position: int = 0
    run_id: str = ""


class Stored:
    """The state of a LangGraph thread, built from the part of its log that has been read."""

    def __init__(self, thread_id: str) -> None:
        self.id = thread_id
        self.key = current_adapter().history_key(LOGS + thread_id) or ""
        """The state key of the log. Empty if the log is in the journal."""
        self._start_over()

    def _start_over(self) -> None:
        self.version = ""
        self.thread = ThreadIndex(Pieces())
        self.pieces: set[bytes] = set()
        """The hashes of the pieces that the log contains since its last reset."""
        self.reset_position = 0
        self._end = 0
        self._incomplete: dict[str, _PartialChange] = {}
        """The changes that have been read, at least in part, but not applied, by their version."""
        self._first = ""
        """The first version in a trimmed log. It is applied although its base version is gone."""

    def changed(self, when: str) -> ThreadChanged:
        """Return the error for a thread that is no longer as this task knew it."""
        return ThreadChanged(f"LangGraph thread {self.id!r} was changed {when}; send the request again")

    async def read(self, until: str | None = None) -> str:
        """Apply the new entries, or those up to a version. Return the version."""
        end = self._end + 1
        while self._end < end and self.version != until:
            start = self._end
            page, end = await logs().page(self.key or self.id, start)
            if end < start:  # The key was deleted.
                self._start_over()
            for position, fields in enumerate(page.values, page.start):
                # A concurrent read may have applied it already.
                if position >= self._end and self.version != until:
                    self._take(position, LogEntry(*fields), until)
        return self.version

    def _take(self, position: int, entry: LogEntry, until: str | None) -> None:
        if position > self._end:  # The entries before it were trimmed.
            self._first = entry.version
        self._end = position + 1
        if entry.part == 0 or entry.version not in self._incomplete:
            self._incomplete[entry.version] = _PartialChange(position)
        self._incomplete[entry.version].texts.append(entry.text)
        is_complete = entry.part + 1 == entry.parts
        has_won = entry.base == self.version or entry.version == self._first
        if is_complete and has_won:
            change = self._incomplete.pop(entry.version)
            rows = self._apply("".join(change.texts), change.position)
            # A prune keeps what was the latest checkpoint, so it can stand for the version that it has replaced.
            self.version = entry.base if entry.base == until and rows else entry.version

    def _apply(self, text: str, position: int) -> list[Row]:
        rows, pieces, is_reset = unpack(text)
        if is_reset:
            self.thread = ThreadIndex(self.thread.pieces)
            self.pieces = set()
            self.reset_position = position
        self.thread.pieces.known |= pieces
        self.thread.add(rows)
        self.pieces.update(pieces)
        return rows

    async def entry(self, base: str, rows: list[Row], pieces: set[bytes], *, is_reset: bool = False) -> LogEntry:
        """Encode a change, append all but its last log entry, and return that entry.

        Args:
            pieces: The hashes of the pieces that the log contains. The new ones are added.
        """
        needed = self.thread.pieces.needed_by((ref for row in rows for ref in row.refs.values()), pieces)
        pieces.update(needed)
        text = pack(rows, needed, is_reset)
        version = uuid4().hex[:16]
        texts = [text[start : start + PART_CHARS] for start in range(0, len(text), PART_CHARS)]
        *earlier, last = (
            LogEntry(base, version, parts=len(texts), part=index, text=each) for index, each in enumerate(texts)
        )
        for entry in earlier:
            await self.append(entry)
        return last

    async def append(self, entry: LogEntry) -> None:
        """Add an entry to the log."""
        await logs().append(self.key or self.id, list(entry))

    async def write(self, rows: list[Row], *, is_reset: bool = False) -> bool:
        """Append a change, and return whether it is now the latest one, which means that it has won any race."""
        logged_pieces = set() if is_reset else set(self.pieces)
        entry = await self.entry(self.version, rows, logged_pieces, is_reset=is_reset)
        await self.append(entry)
        return await self.read() == entry.version


async def load(thread_id: str, *, is_fresh: bool = True) -> Stored:
    """Return a thread without journaling the read. Unless `is_fresh`, this attempt's last read may be reused."""
    loaded = _loaded.setdefault(current_adapter().ctx, {})
    stored = loaded.setdefault(thread_id, Stored(thread_id))
    if is_fresh or not stored.version:
        await stored.read()
    return stored


async def recall(thread_id: str) -> ThreadIndex:
    """Return a thread, and journal its version. A replay returns the thread as it was at that version."""
    stored = _loaded.setdefault(current_adapter().ctx, {}).setdefault(thread_id, Stored(thread_id))
    version = await current_adapter().read(LOGS + thread_id, stored.read)
    if version != stored.version:  # This is a replay, so read the log again, and stop at that version.
        stored = Stored(thread_id)
        if await stored.read(until=version) != version:
            raise stored.changed("by a prune or a deletion since this task read it")
    return stored.thread


async def change(name: str, thread_id: str, place: Any, make: Callable[[Stored], Awaitable[Change | None]]) -> str:
    """Add rows in a step, once no other task holds the thread. Return the id of its latest run.

    Args:
        name: The step's name.
        place: A value that identifies the step in a replay, together with its name and `thread_id`.
        make: Returns the change, or None if there is nothing to do. It may be called again.
    """
    adapter = current_adapter()

    async def write(ended_holder: str) -> dict[str, Any]:
        stored = await load(thread_id)
        while True:  # Until no other change comes first.
            holder, is_serial = stored.thread.run.hold if stored.thread.run else RunInfo("", is_serial=False)
            # Serial tasks never run side by side.
            if holder not in ("", ended_holder, adapter.ctx.task_id) and not (is_serial and adapter.is_serial):
                return _Claim(holder)._asdict()
            made = await make(stored)
            if made is None or await stored.write(made.rows, is_reset=made.is_reset):
                run_id = stored.thread.run.id if stored.thread.run else ""
                may_have_reset = made is None or made.is_reset  # None: an earlier attempt may have made the change.
                return _Claim("", stored.reset_position if may_have_reset else 0, run_id)._asdict()

    ended_holder = ""
    for waits in itertools.count():
        claim = _Claim(**await adapter.step(name, [thread_id, place], partial(write, ended_holder), role="tool"))
        if not claim.holder:
            break
        # The app did not ask for this wait, so a timeout around the graph must not turn contention into an error.
        with adapter.acting_for_handler(), setting(open_timeouts, None):
            has_ended = await adapter.ctx.select(tasks=[claim.holder], timeout_s=min(2**waits, POLL_S_MAX))
        ended_holder = claim.holder if has_ended else ""
    key = adapter.history_key(LOGS + thread_id)
    if claim.reset_position and key:
        await adapter.ctx.state.trim(key, before=claim.reset_position)
    return claim.run_id
