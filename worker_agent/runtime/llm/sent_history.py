"""Keep from a summary's model what the turn has kept from it. Pure.

A summary is written from the transcript, but a handler or a framework may have masked that on its way to the model.

Invariant: the summary gives a model a message only if the turn's prompt to that model had its whole text. Two kinds of
message are exempt, provided that no other is withheld, so that the app masks nothing:

1. Replies, because a handler may show the user other words than the model wrote.
2. The turns that the prompt lacks because the history was too long, or because the app sends only the latest.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from coordinator.api.v1.thread_pb2 import ThreadEvent
from worker_agent.common.conversation.budget import left_out_sizes, without_middle
from worker_agent.common.conversation.files import texts_between_marks
from worker_agent.common.conversation.history import LEFT_OUT, TOOL_FILES, Turn, is_unasked, quote_notice
from worker_agent.common.conversation.tool_results import with_text
from worker_agent.runtime.metering.message_text import content_parts, part_text

WITHHELD = "[This message is left out, because the app has not sent it to the model as it is.]"
WITHHELD_MAX = 500
"""The most withheld messages that a summary allows. Their positions must fit SUMMARY_ARGUMENTS_CHARS_MAX."""


@dataclass(frozen=True)
class SentHistory:
    """The part of a thread that a turn has sent to a model. It is an argument of the summary task."""

    start: int
    """The position of the first turn that had room in the prompt."""
    end: int
    """The position of the turn's own message. Nothing from there on was compared with the prompt."""
    withheld: list[int] = field(default_factory=list)
    """The positions of the messages that the prompt lacks, or has in other words."""

    def covers(self, turn: Turn) -> bool:
        """Return whether a turn was complete when the prompt was sent."""
        return turn.position < self.end and all(event.position < self.end for event in turn.events)

    def as_sent(self, turn: Turn) -> Turn:
        """Return a turn with a note in place of whatever the model may not read."""
        if not self.withheld:
            return turn
        if turn.position < self.start:
            return replace(turn, events=[], note=LEFT_OUT)
        events = [_withhold(each) if _position(each, turn) in self.withheld else each for each in turn.events]
        return replace(turn, events=events)


@dataclass(frozen=True)
class Comparison:
    """How much of a history a prompt has."""

    sent: SentHistory
    sent_chars: int


class Prompt:
    """The text of a model call. White space does not count, because clients format JSON in different ways."""

    def __init__(self, messages: Sequence[Mapping[str, Any]]) -> None:
        texts = [part_text(part) for message in messages for part in content_parts(message)]
        self.user_messages = sum(message.get("role") == "user" for message in messages) - texts.count(TOOL_FILES)
        self._texts = set(texts)
        whole = "\n".join(texts)
        self._dense = _without_spaces(whole)
        self._left_out_sizes = left_out_sizes(whole)

    def has(self, text: str) -> bool:
        """Return whether it has a text, either whole or as `shorten` has left it."""
        if text in self._texts:  # The usual case, which needs no search.
            return True
        forms = [text, *(without_middle(text, size) for size in self._left_out_sizes)]
        return any(_without_spaces(form) in self._dense for form in forms)


def compare(prompt: Prompt, turns: Sequence[Turn], *, file_texts: Mapping[str, str], end: int) -> Comparison | None:
    """Compare a prompt with the turns before position `end`. Return None if too little is left for a summary.

    Args:
        file_texts: The texts of the attachments that the handler was given, by their references.
    """
    earlier = [turn for turn in turns if turn.position < end and not turn.is_own]
    start = _first_with_room(prompt, earlier)
    withheld = []
    is_masked = False
    sent_chars = 0
    user_chars = 0
    withheld_user_chars = 0
    for turn in earlier:
        if turn.position < start:
            continue
        for event in turn.events:
            position = _position(event, turn)
            if not position or event.is_error:  # Its text is our own.
                continue
            texts = [*_texts(event), *(file_texts.get(each.reference, "") for each in event.attachments)]
            is_reply = event.type == "assistant" and not is_unasked(event)
            is_sent = all(map(prompt.has, texts))
            if is_sent:
                sent_chars += len(event.text)
            else:
                withheld.append(position)
                is_masked = is_masked or not is_reply
            if not is_reply and event.type != "tool":
                user_chars += len(event.text)
                withheld_user_chars += 0 if is_sent else len(event.text)

    if not is_masked:
        withheld = []
    # A summary replaces its turns for good, so it must not be written from a small part of them.
    if withheld_user_chars > user_chars / 2 or len(withheld) > WITHHELD_MAX:
        return None
    return Comparison(SentHistory(start, end, withheld), sent_chars)


def _first_with_room(prompt: Prompt, turns: Sequence[Turn]) -> int:
    """Return the position of the first turn that the prompt was meant to have, or 0 if there is no turn."""
    first = turns[0].position if turns else 0
    for index, turn in enumerate(turns):
        if any(event.type == "user" and event.text and prompt.has(event.text) for event in turn.events):
            # A masked message would still be in the prompt. The one beyond these turns is the asking turn's own.
            later_messages = sum(event.type == "user" for each in turns[index:] for event in each.events)
            is_trimmed = prompt.user_messages <= later_messages + 1
            return turn.position if is_trimmed or prompt.has(LEFT_OUT) else first
    return first


def _position(event: ThreadEvent, turn: Turn) -> int:
    """Return an event's position, or 0 for one that the view has added. A failed turn's message has lost its own."""
    return event.position or (turn.position if event.type == "user" else 0)


def _texts(event: ThreadEvent) -> Sequence[str]:
    if event.type == "tool":  # A framework sends the files themselves.
        return texts_between_marks(event.text)
    return [quote_notice(event.text) if event.is_notice else event.text]


def _withhold(event: ThreadEvent) -> ThreadEvent:
    note = with_text(event, WITHHELD)
    del note.attachments[:]
    return note


def _without_spaces(text: str) -> str:
    return "".join(text.split())
