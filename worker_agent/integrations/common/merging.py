"""Merge a framework's messages of each earlier turn with the thread's transcript. No I/O.

This implements invariants 2 and 3 of window.py. *Stored* messages are the framework's own, in its format. *Chat*
messages come from the transcript, in the format of Chat Completions, and are converted last.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from worker_agent.common.conversation.history import Turn, is_unasked
from worker_agent.common.conversation.tool_results import OUTCOME_UNKNOWN
from worker_agent.common.conversation.valid_calls import repair_calls
from worker_agent.runtime.attachments import file_label, positions_with_content, text_message
from worker_agent.runtime.history import ThreadHistory
from worker_agent.runtime.llm.dialect import CHAT, Dialect, Json


class TurnMerger[M]:
    """Builds the messages of the earlier turns for one prompt. Call `merge` for each turn, oldest first.

    Args:
        history: The thread's history.
        dialect: The format of the framework's messages.
        transcripts: The chat messages of the turns that come from the transcript, by the position of their turn.
        taken_back: The positions of the turns in `ThreadHistory.taken_back`.
        since: The position at which the framework's conversation begins.
    """

    def __init__(
        self,
        history: ThreadHistory,
        dialect: Dialect[M],
        *,
        transcripts: Mapping[int, list[Json]],
        taken_back: Collection[int],
        since: int,
    ) -> None:
        self._history = history
        self._dialect = dialect
        self._transcripts = transcripts
        self._taken_back = taken_back
        self._since = since
        self._positions_with_content = positions_with_content(history)
        self._used_call_ids: set[str] = set()
        self._has_open_calls = False
        """Whether the last stored messages have left tool calls for a later turn to answer."""
        self._held_back: list[Json] = []
        """The chat messages that wait for those answers."""

    def merge(self, turn: Turn, stored: list[M], notes: list[str]) -> list[M]:
        """Return the messages that the model reads for the next turn, given the framework's messages and notes."""
        selected, added = self._select(turn, stored)
        kept = self._without_old_files(turn, selected)
        answered_ids = self._dialect.results(kept).keys()

        # Some providers refuse a call id that occurs twice. Only the ids in chat messages are ours to change.
        self._used_call_ids.update(answered_ids)
        repair_calls(added, self._used_call_ids)
        self._held_back += [_with_plain_reply(message) for message in added]
        self._held_back += [{"role": "user", "content": note} for note in notes]

        if kept:  # A turn without stored messages answers no call, so the open ones stay open.
            has_unanswered_calls = not turn.unknown_calls.issubset(answered_ids)
            self._has_open_calls = self._is_in_tool_loop(kept[-1]) and has_unanswered_calls

        messages = self._shorten(turn, kept)
        if self._held_back and not self._has_open_calls:
            messages += self._dialect.from_chat(self._held_back)
            self._held_back = []
        return messages

    # Choosing between the stored messages and the transcript

    def _select(self, turn: Turn, stored: list[M]) -> tuple[list[M], list[Json]]:
        """Return the stored messages of a turn that stay, and the chat messages that follow them."""
        transcript = self._transcripts.get(turn.position)
        if transcript is None:
            kept = self._without_blank_ending(stored)
            return kept, self._missing_messages(turn, kept)

        # The stored messages of a turn that was taken back include the text that was refused or edited away.
        if turn.position in self._taken_back or not self._has_other_results(turn, stored, transcript):
            return [], transcript

        # Without those results, the model might repeat a payment. Only the transcript tells how the turn has ended.
        kept = list(stored)
        while self._dialect.role(kept[-1]) == "assistant":
            kept.pop()
        # Count from the end, because the files of tools have added messages before the reply.
        ending_count = len(turn.events) - _reply_start(turn) + (1 if turn.note else 0)
        return kept, transcript[len(transcript) - ending_count :]

    def _has_other_results(self, turn: Turn, stored: list[M], transcript: list[Json]) -> bool:
        """Return whether the stored messages have a tool's result that the transcript lacks.

        The transcript does not show everything: not a private subgraph's calls, nor an approval for staff.
        """
        shown_ids = CHAT.results(transcript).keys()
        for call_id, result in self._dialect.results(stored).items():
            if call_id not in shown_ids:
                return True
            if call_id in turn.unknown_calls and result != OUTCOME_UNKNOWN:
                return True
        return False

    def _without_blank_ending(self, stored: list[M]) -> list[M]:
        """Return stored messages without the blank replies at their end, because some providers refuse those."""
        kept = list(stored)
        if kept and not self._dialect.contents(kept[-1]):
            return kept  # A message without any content is something else, such as a hosted tool.
        while kept and self._dialect.is_blank_reply(kept[-1]):
            kept.pop()
        return kept

    def _missing_messages(self, turn: Turn, stored: list[M]) -> list[Json]:
        """Return what a framework cannot know of a turn: unprompted messages, a reply by other code, and its `note`."""
        unprompted = [event for event in turn.events if is_unasked(event)]
        events = [event for event in unprompted if event.text and event.position >= self._since]

        ends_without_reply = bool(stored) and self._dialect.role(stored[-1]) == "tool"
        if ends_without_reply:  # The user may still have got one, which the model did not write.
            ending = turn.events[_reply_start(turn) :]
            events += [event for event in ending if not is_unasked(event)]

        messages = [text_message(event) for event in events]
        if turn.note:
            messages.append({"role": "user", "content": turn.note})
        return messages

    def _is_in_tool_loop(self, message: M) -> bool:
        return self._dialect.has_calls(message) or self._dialect.role(message) == "tool"

    # Making the stored messages fit. The chat messages were read with the same limits.

    def _without_old_files(self, turn: Turn, stored: list[M]) -> list[M]:
        """Replace a turn's files with their names, unless all of them are among those that the model still gets."""
        uploads = [event for event in turn.events if event.type in ("user", "tool") and event.attachments]
        if all(event.position in self._positions_with_content for event in uploads):
            return stored
        labels = [file_label(file) for event in uploads if event.type == "user" for file in event.attachments]
        return self._dialect.with_labels_only(stored, labels)

    def _shorten(self, turn: Turn, stored: list[M]) -> list[M]:
        dialect = self._dialect
        tokens_max = self._history.tokens_max(turn)
        if dialect.tokens(stored) <= tokens_max:
            return stored
        shortened = dialect.shortened(stored, tokens_max)
        if dialect.tokens(shortened) > self._history.room_tokens:  # It would push every turn out, including itself.
            return dialect.without_files(shortened)
        return shortened


def _reply_start(turn: Turn) -> int:
    """Return the index in `turn.events` at which the final reply begins: after the last user message or tool result."""
    input_indexes = [index for index, event in enumerate(turn.events) if event.type in ("user", "tool")]
    return input_indexes[-1] + 1 if input_indexes else 0


def _with_plain_reply(message: Json) -> Json:
    """Join the parts of an assistant's message, which are its text and the names of its files."""
    if message["role"] != "assistant" or isinstance(message["content"], str):
        return message
    text = "\n".join(part["text"] for part in message["content"])
    return message | {"content": text}
