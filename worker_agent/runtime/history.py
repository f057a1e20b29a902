"""Read a thread in such a way that a replay gets the same events, and choose the turns that a model reads.

The owner can show a thread as it was at any earlier length, so the journal records only a `Snapshot`, and no events.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from coordinator.api.v1.thread_pb2 import ThreadEvent, ThreadPage
from coordinator.apps.threads.model import PAGE_EVENTS_MAX, View, checked_text
from worker_agent.common.conversation.budget import HistoryLimits, first_kept, shorten, text_tokens
from worker_agent.common.conversation.history import (
    CLEARED,
    LEFT_OUT,
    SUMMARY_OPENING,
    VIEW_VERSION,
    Turn,
    latest_turn,
    turns_of,
)
from worker_agent.common.protocol.requests import ReadThread
from worker_agent.errors import StaleRead
from worker_agent.runtime.llm.windows import history_limits
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.resources import Resources


class Snapshot(NamedTuple):
    """A thread at one moment. The fields are those of `Thread` in thread.proto, or come from its `turns`."""

    created_unix_ms: int
    length: int
    last_summary: int
    last_rewind: int
    last_reset: int
    waiting_turns: list[str]
    """The ids of the turns that have not started."""
    open_positions: list[int]
    """The positions of the turns that have not ended."""
    version: int
    """The VIEW_VERSION of the code that made the read."""
    unchecked_turns: list[str]
    """The ids of the turns whose messages have not passed their guard yet."""

    @property
    def left_out(self) -> list[str]:
        """The ids of the waiting and unchecked turns. A history omits them, except for the reading task's own."""
        return [*self.waiting_turns, *self.unchecked_turns]

    def to_json(self) -> str:
        """Encode the snapshot for the journal."""
        return json.dumps(self._asdict())


@dataclass
class ThreadHistory:
    """The part of a thread that is sent to a model: the latest summary, and the recent turns that fit the limits."""

    turns: list[Turn]
    """The included turns, oldest first. The turn of the task that reads the history comes last."""
    limits: HistoryLimits
    summary: str = ""
    """The latest summary as a message in the user's role, if there is one."""
    is_cut: bool = False
    """Whether turns are left out that the summary does not cover."""
    last_summary: int = 0
    """The position in the thread of the latest summary, or 0. The next two fields locate the last rewind and reset."""
    last_rewind: int = 0
    last_reset: int = 0
    open_positions: Collection[int] = ()
    """The positions in the thread of the turns that have not ended."""
    latest_position: int = 0
    """The position of the turn before that of the reading task, or 0.

    The new message is probably about that turn, so `tokens_max` allows it more tokens.
    """

    @property
    def taken_back(self) -> list[Turn]:
        """The turns that an agent framework must remove from its own copy of the conversation.

        They were refused, or their replies are superseded, because a message that they had taken was edited away.
        """
        ended = (each for each in self.turns if each.task_ids and each.position not in self.open_positions)
        edited = [each for each in ended if not each.state and not each.is_own]
        return [*edited, *(each for each in self.turns if each.is_refused)]

    @property
    def opening(self) -> list[str]:
        """The messages in the user's role that precede the turns."""
        texts = [self.summary, LEFT_OUT if self.is_cut else ""]
        return [each for each in texts if each]

    @property
    def tokens(self) -> int:
        """The estimated number of tokens in the summary and the turns, before any turn is shortened."""
        return text_tokens(self.summary) + sum(each.tokens for each in self.turns)

    @property
    def room_tokens(self) -> int:
        """The token budget for all turns except that of the reading task."""
        total = self.limits.history_tokens
        own_tokens = self.turns[-1].tokens if self.turns and self.turns[-1].is_own else 0
        return total - min(text_tokens(self.summary) + own_tokens, total // 2)

    def tokens_max(self, turn: Turn) -> int:
        """Return the number of tokens that a turn is shortened to. The turn being answered may use more than others."""
        if turn.is_own:
            return self.limits.window_tokens // 2 or turn.tokens
        if turn.position == self.latest_position:
            return self.room_tokens * 7 // 8
        return self.limits.history_tokens // 2


class ThreadReading:
    """One recorded read of a thread, which goes backwards page by page."""

    def __init__(self, replay: Replay, thread: str, view: View) -> None:
        self._replay = replay
        self._thread = thread
        self._view: View = view
        self._before = 0
        self.snapshot: Snapshot
        """The state of the thread at the time of the original read, as of which all pages are read. `begin` sets it."""
        self.summary = ThreadEvent()
        """In the view "history", the latest summary. Its position is 0 if there is none."""
        self.events: list[ThreadEvent] = []
        """The thread's events that have been read so far, oldest first."""
        self.has_more = True

    async def begin(self, question: object, *, before: int = 0, limit: int = PAGE_EVENTS_MAX) -> None:
        """Read the last page before a position. The JSON value `question` tells this read from others in a replay."""
        self._before = before
        is_replayed = True

        async def fetch() -> str:
            nonlocal is_replayed
            is_replayed = False
            page = await self._request(ReadThread(self._thread, before, min(limit, PAGE_EVENTS_MAX), self._view))
            self._add(page)
            return _snapshot(page).to_json()

        recorded = await self._replay.read(f"thread {self._thread}", fetch, question)
        self.snapshot = Snapshot(**json.loads(recorded or ""))
        if not self.snapshot.length:  # There was no such thread.
            self.has_more = False
        elif is_replayed:
            await self.read_more(limit)

    async def read_more(self, limit: int = PAGE_EVENTS_MAX) -> None:
        """Read the page before `events`. It ends the attempt if the thread has been deleted."""
        request = ReadThread(
            thread=self._thread,
            before=self.events[0].position if self.events else self._before,
            limit=min(limit, PAGE_EVENTS_MAX),
            view=self._view,
            as_of=self.snapshot.length,
            summary=self.snapshot.last_summary,
        )
        page = await self._request(request)
        if page.thread.created_unix_ms != self.snapshot.created_unix_ms or page.thread.length < self.snapshot.length:
            self._replay.fail(StaleRead(f"thread {self._thread!r} was deleted after this task had read it"))
        self._add(page)

    async def _request(self, request: ReadThread) -> ThreadPage:
        encoded: str = await self._replay.request(request)
        return ThreadPage.FromString(base64.b64decode(self._replay.admit(encoded)))

    def _add(self, page: ThreadPage) -> None:
        for event in page.events:
            if event.HasField("verdict"):  # Every history and summary is read here, so none has the original.
                event.text = checked_text(event)
        self.events[:0] = page.events
        self.summary = page.summary
        self.has_more = page.has_more


async def recorded_limits(replay: Replay, resources: Resources) -> HistoryLimits:
    """Return the limits of a history. They are recorded, so that a change of `[llm]` does not change a replay."""

    async def fetch() -> str:
        limits = await history_limits(resources)
        return json.dumps(limits._asdict())

    recorded = await replay.read("history limits", fetch, "limits")
    return HistoryLimits(**json.loads(recorded or ""))


async def read_history(
    replay: Replay, thread: str, *, limits: HistoryLimits, own_turns: Collection[str], own_position: int
) -> ThreadHistory:
    """Return a thread's history. It reads only a little more than fits the limits, however long the thread is.

    Args:
        own_turns: The ids of the reader's task and of those whose messages it has taken, if it is a turn of the thread.
        own_position: The position of that task's message, or 0.
    """
    reading = ThreadReading(replay, thread, "history")
    await reading.begin(["history", list(own_turns)])
    snapshot = reading.snapshot
    summary = ""
    if reading.summary.position and reading.summary.text != CLEARED:
        summary = SUMMARY_OPENING + shorten(reading.summary.text, limits.summary_tokens // 4)

    history = ThreadHistory(
        summary=summary,
        turns=[],
        limits=limits,
        last_summary=snapshot.last_summary,
        last_rewind=snapshot.last_rewind,
        last_reset=snapshot.last_reset,
        open_positions=snapshot.open_positions,
    )
    while True:
        history.turns = turns_of(reading.events, own_turns, snapshot.left_out)
        latest = latest_turn(history.turns)
        if latest < len(history.turns):
            history.latest_position = history.turns[latest].position
        first = _first_kept(history)
        if not reading.has_more:
            break
        has_own_message = not own_position or reading.events[0].position <= own_position
        if first and has_own_message:
            break
        await reading.read_more()

    history.is_cut = first > 0
    del history.turns[:first]
    return history


def _first_kept(history: ThreadHistory) -> int:
    """Return the index of the oldest turn that fits. Each counts with the size that it is shortened to."""
    earlier = [each for each in history.turns if not each.is_own]
    room = history.room_tokens
    if sum([each.tokens for each in earlier]) <= room:
        return 0
    sizes = [min(each.tokens, history.tokens_max(each)) for each in earlier]
    return first_kept([each.position for each in earlier], sizes, room)


def _snapshot(page: ThreadPage) -> Snapshot:
    thread = page.thread
    return Snapshot(
        created_unix_ms=thread.created_unix_ms,
        length=thread.length,
        last_summary=thread.last_summary,
        last_rewind=thread.last_rewind,
        last_reset=thread.last_reset,
        waiting_turns=[each.id for each in thread.turns if not each.has_started or each.taker],
        open_positions=[each.position for each in thread.turns],
        version=VIEW_VERSION,
        unchecked_turns=[each.id for each in thread.turns if each.is_unchecked],
    )
