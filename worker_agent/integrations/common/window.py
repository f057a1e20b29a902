"""Decide which of a framework's own messages a model reads in a thread.

The thread's history says which turns count, and has the summary of earlier ones. The messages of those turns come from
the framework, because they can differ from the transcript. A turn is named by the position of its user's message.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import dropwhile
from typing import Generic, NamedTuple

from coordinator.api import records
from coordinator.features.threads.budget import first_kept, text_tokens
from coordinator.features.threads.history import EMPTY, LEFT_OUT, Turn
from worker_agent.integrations.common.messages import Dialect, M
from worker_agent.integrations.common.refusals import ConversationSource
from worker_agent.runtime.history import ThreadHistory
from worker_agent.sdk.adapter import Adapter


class _Block(NamedTuple, Generic[M]):
    """The messages of one turn."""

    position: int
    messages: list[M]
    tokens: int


class ThreadWindow(Generic[M]):
    """The thread's history as one turn has read it. A replay gets the same."""

    def __init__(self, adapter: Adapter, history: ThreadHistory, dialect: Dialect[M]) -> None:
        self.history = history
        self.own_position = adapter.turn_position
        self.source = ConversationSource(history)
        self._adapter = adapter
        self._dialect = dialect
        self._turns = {position: turn for turn in history.turns for position in turn.turn_positions}
        self.first_position = min([self.own_position, *self._turns])
        """That of the oldest turn in the history."""
        self._taken_back = {turn.position: turn for turn in history.taken_back}
        self._rewound: list[records.ThreadSpan] = []
        """What the rewinds cover that `is_superseded` has met."""

    @classmethod
    async def read(cls, adapter: Adapter, dialect: Dialect[M]) -> ThreadWindow[M] | None:
        """Return the window of the task's thread, or None if it has none."""
        history = await adapter.thread_history()
        return cls(adapter, history, dialect) if history else None

    def keeps(self, position: int) -> bool:
        """Return whether a turn is neither superseded, summarized nor left out."""
        if position in self._turns or position == self.own_position:
            return True
        # A turn that runs beside this one may have started since the history was read.
        history = self.history
        return position > max(history.last_summary, history.last_rewind, self.first_position if history.is_cut else 0)

    async def is_superseded(self, position: int) -> bool:
        """Return whether a rewind or a reset has taken a turn back. Only rarely does this need to read the thread."""
        if position in self._taken_back:
            return True
        if self.keeps(position) or position > self.history.last_rewind:
            return False
        if position < self.history.last_reset:
            return True
        if any(span.start <= position < span.end and position not in span.kept for span in self._rewound):
            return True
        rewind_position = (await self._event(position)).superseded_by
        if rewind_position:
            covers = (await self._event(rewind_position)).covers
            self._rewound += [covers] if covers else []
        return bool(rewind_position)

    async def _event(self, position: int) -> records.ThreadEvent:
        thread = self._adapter.ctx.thread
        assert thread is not None
        events = await thread.events(before=position + 1, limit=1)
        return events[0] if events else records.ThreadEvent()

    def withdrawn_results(self, position: int) -> dict[str, str]:
        """Return the results of a turn's tool calls whose approval a later message has withdrawn, by call id."""
        turn = self._turns.get(position)
        return {each.tool_call_id: each.text for each in turn.events if each.is_withdrawn} if turn else {}

    def arrange(self, stored: Mapping[int, Sequence[M]], *, is_cut: bool = False) -> list[M]:
        """Return the summary, and then the turns that fit, with the thread's notes. Ask for a summary if they are long.

        Args:
            stored: The framework's messages, by their turn. It may have any turns.
            is_cut: Whether `stored` lacks turns that the summary does not cover.
        """
        history = self.history
        dialect = self._dialect
        # The framework's messages of such a turn include the text that was edited away.
        stored = {**stored, **{position: self._user_messages(turn) for position, turn in self._taken_back.items()}}
        notes = {turn.position: turn.note for turn in history.turns if turn.note and not turn.is_own}
        for turn in history.turns:
            if turn.heard is None or turn.is_own:
                continue
            if turn.task_ids:
                # A turn that was stopped early has stored nothing, and its message may be the first half of a sentence.
                stored[turn.position] = dialect.as_heard(
                    stored.get(turn.position) or self._user_messages(turn), turn.heard
                )
            else:  # An unasked message is among those of the next turn.
                del notes[turn.position]
        earlier = {each for each in (*stored, *notes) if each != self.own_position and self.keeps(each)}
        blocks = [self._block(each, stored.get(each, ()), notes.get(each, "")) for each in sorted(earlier)]

        sizes = [block.tokens for block in blocks]
        summary_tokens = text_tokens(history.summary)
        self._adapter.report_history(history, summary_tokens + sum(sizes))
        room = history.limits.history_tokens - summary_tokens
        first = first_kept([block.position for block in blocks], sizes, room)
        opening = [history.summary, LEFT_OUT if first or is_cut or history.is_cut else ""]

        messages = [each for block in blocks[first:] for each in block.messages]
        messages += stored.get(self.own_position, ())
        # A turn can begin with the results of an earlier turn's calls, which are now gone.
        whole = dropwhile(lambda each: dialect.role(each) == "tool", messages)
        return [*(dialect.user_message(text) for text in opening if text), *whole]

    def _user_messages(self, turn: Turn) -> list[M]:
        return [self._dialect.user_message(each.text or EMPTY) for each in turn.events if each.type == "user"]

    def _block(self, position: int, stored: Sequence[M], note: str) -> _Block[M]:
        dialect = self._dialect
        messages = [*stored, dialect.user_message(note)] if note else list(stored)
        tokens = dialect.tokens(messages)
        turn_tokens_max = self.history.limits.history_tokens // 2
        if tokens > turn_tokens_max:
            messages = dialect.shortened(messages, turn_tokens_max // 2)
            tokens = dialect.tokens(messages)
        if tokens > 2 * turn_tokens_max:  # It would push every other turn out, and then be left out itself.
            messages = dialect.without_files(messages)
            tokens = dialect.tokens(messages)
        return _Block(position, messages, tokens)
