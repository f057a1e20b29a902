"""The text and reasoning that a turn has emitted since its last stored message. No I/O.

A draft is only a view of the task's output: strings are text, and `{"reasoning": STRING}` is reasoning. So what a
reader sees live is what the transcript keeps, and output needs no second path or second rule for retries.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from coordinator.api.v1.task_pb2 import JournalEntry

TEXT_CHARS_MAX = 1 << 20
"""The limit on a draft's characters of text and reasoning. Further output is left out of the transcript."""
CUT_NOTE = "\n\n[The rest of this message is left out, because it is too long.]"


class _Reasoning(msgspec.Struct, forbid_unknown_fields=True):
    reasoning: str


_decode = msgspec.json.Decoder(str | _Reasoning).decode


class Piece(NamedTuple):
    """The text or reasoning in one output value of a turn, with the value's index in the task's output."""

    output_index: int
    text: str
    reasoning: str


class Draft:
    """A message in progress: the outputs after index `start`, which will be stored as the message `id`."""

    def __init__(self, message_id: str, start: int) -> None:
        self.id = message_id
        self._start = start
        self.end = start
        """The index of the last output that was added."""
        self.pieces: list[Piece] = []
        """The draft's text and reasoning so far, one item per output value.

        The list is append-only. A retraction replaces it with a new list object, which tells readers to start again.
        """
        self._chars = 0

    def add(self, outputs: Iterable[JournalEntry]) -> None:
        """Apply the task's next outputs and retractions."""
        for entry in outputs:
            self.end += 1
            if entry.kind != "output":
                self._retract(set(json.loads(entry.value)))
            # Most other values are not worth decoding.
            elif entry.value.startswith(('"', '{"reasoning":')) and self._chars <= TEXT_CHARS_MAX:
                self._add_value(entry)

    def _retract(self, indexes: set[int]) -> None:
        self.pieces = [each for each in self.pieces if each.output_index not in indexes]
        self._chars = sum(len(each.text) + len(each.reasoning) for each in self.pieces)

    def _add_value(self, entry: JournalEntry) -> None:
        try:
            # A replay can copy a step's output to the end, with the key "=INDEX" of the original. If that precedes this
            # draft, it is in a stored message already.
            if entry.key.startswith("=") and int(entry.key[1:]) <= self._start:
                return
            value = _decode(entry.value)
        except ValueError, msgspec.DecodeError:  # An instance can send anything.
            return
        text = value if isinstance(value, str) else ""
        reasoning = "" if isinstance(value, str) else value.reasoning
        room = TEXT_CHARS_MAX - self._chars
        self._chars += len(text) + len(reasoning)
        note = CUT_NOTE if self._chars > TEXT_CHARS_MAX else ""
        self.pieces.append(Piece(self.end, text[:room] + note, reasoning[:room]))

    def text(self, first: int = 0) -> str:
        """Return the text of the pieces from the `first` on."""
        return "".join([each.text for each in self.pieces[first:]])

    def reasoning(self, first: int = 0) -> str:
        """Return the reasoning of the pieces from the `first` on."""
        return "".join([each.reasoning for each in self.pieces[first:]])


def with_result(draft: str, result: str, *, last_message: str, stored_chars: int) -> str:
    """Return the text of a turn's last message, given the string that its handler has returned.

    A handler usually returns what it has streamed: the last message, or all of them joined. That text is not repeated.
    The comparison ignores white space, because structured output comes back with other spacing than the model gave it.

    Args:
        last_message: The text of the turn's last stored message.
        stored_chars: The length of all its stored messages, without white space.
    """
    if draft and result.startswith(draft):
        return result
    returned = without_spaces(result)
    recent = without_spaces(last_message + draft)
    # Earlier messages are not read again. Their length stands in for them.
    is_everything = returned.endswith(recent) and len(returned) == stored_chars + len(without_spaces(draft))
    if is_everything or recent.endswith(returned):
        return draft
    return f"{draft}\n\n{result}" if draft else result


def without_spaces(text: str) -> str:
    """Remove all white space."""
    return "".join(text.split())
