"""Search a user's threads by scanning their events, newest first. No I/O.

There is no index to keep, replicate or erase. One call examines a bounded number of events, and returns where the next
goes on. It pauses after each short step, so that it can run on the event loop that serves shards. An OS thread
would not spare that loop, which would wait for the GIL after each of its system calls.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple

from coordinator.api.v1.thread_pb2 import RewindsRow, Thread, ThreadEvent, ThreadMatches, ThreadRow, ThreadSearch
from coordinator.apps.threads import model
from coordinator.apps.threads.search import MATCHES_DEFAULT, TextSearch, check_search, words_of
from coordinator.apps.threads.spans import Coverage
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.scope import Scope
from worker_agent.cluster.state.generation import read_generation
from worker_agent.cluster.storage.interface import Reader
from worker_agent.tasks.owner.store.rows import AFTER_HEX, PAGE_ROWS
from worker_agent.tasks.owner.threads.rows import checked_title

BYTES_MAX = 32 << 20
"""The bytes of scanned events after which a page of a search ends."""
WORK_MAX = 1 << 30
"""The units of work, as `TextSearch.steps` yields them, after which a page ends. They take seconds at worst."""
_ROW_COST_BYTES = 256
_THREAD_COST_BYTES = 2048
"""The fixed amounts that each event and each thread add towards `BYTES_MAX`. Even an empty one takes time to scan."""
_SCANNED_ROWS = 8
"""How many events a search reads from storage at once. The number is small, because each may have megabytes."""
_CURSOR = re.compile("([0-9a-f]{1,14})-([0-9a-f]{1,8})")
_NEWEST = 0xFFFFFFFF


class _Cursor(NamedTuple):
    """A search goes on with the events before `position`, in the thread that was updated at `sequence`."""

    sequence: int
    position: int

    @classmethod
    def parse(cls, text: str) -> _Cursor:
        found = _CURSOR.fullmatch(text)
        if not found:
            raise InvalidRequest(f"invalid start {text[:100]!r}; use the `next` of the previous page")
        return cls(int(found[1], 16), int(found[2], 16))

    def encode(self) -> str:
        return f"{self.sequence:x}-{self.position:x}"


async def search_threads(
    reader: Reader,
    *,
    user: str,
    search: ThreadSearch,
    scope: Scope,
    pause: Callable[[], Awaitable[None]],
    bytes_max: int = BYTES_MAX,
) -> ThreadMatches:
    """Return a page of matches from the threads that a caller may know of. Raises InvalidRequest or CorruptData."""
    check_search(search)
    start = _Cursor.parse(search.start) if search.start else None
    generation = read_generation(reader, user)
    if generation and generation.is_erasing:
        return ThreadMatches()
    scan = _Scan(reader, user=user, search=search, pause=pause, bytes_max=bytes_max)
    for head in scan.heads(start):
        is_continued = start is not None and (bool(search.thread) or head.updated_sequence == start.sequence)
        before = start.position if start and is_continued else _NEWEST
        if not scan.is_full and not head.is_deleting and model.covers(scope, head.thread):
            before = await scan.examine(head, before)
        if scan.is_full and before > 1:
            scan.page.next = _Cursor(head.updated_sequence, before).encode()
            break
        scan.room_bytes -= _THREAD_COST_BYTES
        await pause()
    return scan.page


class _Scan:
    """Scans a user's threads for one page of matches, within the limits on bytes and work."""

    def __init__(
        self, reader: Reader, *, user: str, search: ThreadSearch, pause: Callable[[], Awaitable[None]], bytes_max: int
    ) -> None:
        self._reader = reader
        self._user = user
        self._only_thread = search.thread
        self._words = words_of(search.query)
        self._pause = pause
        self._work = 0
        self._limit = search.limit or MATCHES_DEFAULT
        self.room_bytes = bytes_max
        self.page = ThreadMatches()

    @property
    def is_full(self) -> bool:
        return self.room_bytes <= 0 or self._work >= WORK_MAX or len(self.page.matches) >= self._limit

    def heads(self, start: _Cursor | None) -> Iterator[ThreadRow]:
        """Yield the threads to examine, the most recently updated one first."""
        if self._only_thread:
            yield from self._head_of(self._only_thread)
            return
        before = model.recent_key("", start.sequence + 1) if start else model.RECENT + AFTER_HEX
        while True:
            recent = self._reader.scan_back(self._user, before, model.RECENT, PAGE_ROWS)
            for item in recent:
                yield from self._head_of(item.key.rpartition("/")[2])
            if len(recent) < PAGE_ROWS:
                return
            before = recent[-1].key

    def _head_of(self, thread: str) -> list[ThreadRow]:
        return [ThreadRow.FromString(item.value) for item in self._reader.get(self._user, [model.HEAD + thread])]

    async def examine(self, head: ThreadRow, before: int) -> int:
        """Add a thread's matches before a position, until the page is full. Return the last position examined."""
        thread = head.thread
        index = self._index_of(thread)
        hidden_turns = {*index.refusals, *(each.position for each in head.turns if each.is_unchecked)}
        rewinds = index.events
        # What precedes a reset is still the user's conversation. What was edited away is not.
        edits = Coverage([each for each in rewinds if each.type == "rewind"])
        resets = {each.position for each in rewinds if each.type == "reset"}
        prefix = f"{model.EVENTS}{thread.id}/"
        while before > 1:
            items = self._reader.scan_back(self._user, model.event_key(thread.id, before), prefix, _SCANNED_ROWS)
            if not items:
                break
            for item in items:
                event = ThreadEvent.FromString(item.value)
                self.room_bytes -= len(item.value) + _ROW_COST_BYTES
                found = await self._search_in(event)
                if found:
                    is_late_event_of_edit = event.superseded_by and event.superseded_by not in resets
                    is_edited_away = is_late_event_of_edit or edits.superseded_by(event.position)
                    if not is_edited_away and event.turn_position not in hidden_turns:
                        self._add(head, event, found.excerpt())
                if self.is_full:
                    return event.position
            before = event.position
            await self._pause()
        return 1

    async def _search_in(self, event: ThreadEvent) -> TextSearch | None:
        """Search an event's text. Return the finished `TextSearch` if the event is a matching message, or else None."""
        if event.type not in ("user", "assistant", "notice"):
            return None
        search = TextSearch(model.checked_text(event), self._words)
        for work in search.steps():
            self._work += work
            await self._pause()
        return search if search.is_match else None

    def _index_of(self, thread: Thread) -> RewindsRow:
        has_index = thread.last_rewind or thread.last_refusal
        items = self._reader.get(self._user, [model.REWINDS + thread.id]) if has_index else []
        return RewindsRow.FromString(items[0].value if items else b"")

    def _add(self, head: ThreadRow, event: ThreadEvent, excerpt: str) -> None:
        self.page.matches.add(
            thread=head.thread.id,
            title=checked_title(head),
            position=event.position,
            type=event.type,
            unix_ms=event.unix_ms,
            excerpt=excerpt,
        )
