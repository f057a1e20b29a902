"""Convert the drafts and messages of a followed thread to incremental updates for a reader. No I/O."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from coordinator.api.v1.thread_pb2 import ThreadEvent


class Addition(NamedTuple):
    """What to add to the assistant's message with an id."""

    id: str
    text: str
    reasoning: str
    is_replacement: bool = False
    """A retry has said something else, so this replaces all that was shown of the message."""


@dataclass
class _Message:
    turn: str
    text: list[str] = field(default_factory=list)
    reasoning: list[str] = field(default_factory=list)
    shown: tuple[str, str] | None = None
    """The text and reasoning that were shown, while the draft has not caught up with them."""

    def joined(self) -> tuple[str, str]:
        return "".join(self.text), "".join(self.reasoning)


class Drafts:
    """The unfinished messages that one reader has seen.

    A draft starts again after a reconnection or a retry. As long as it repeats what was shown, it adds nothing.
    """

    def __init__(self) -> None:
        self._messages: dict[str, _Message] = {}

    def add(self, event: ThreadEvent) -> list[Addition]:
        """Take any event, and return what it adds to the assistant's messages. Show that before the event itself."""
        if event.type == "end":  # A draft that was never stored is void.
            void = {key: each for key, each in self._messages.items() if each.turn == event.turn}
            for key in void:
                del self._messages[key]
            return [Addition(key, "", "", True) for key, each in void.items() if any(each.shown or each.joined())]
        if event.type not in ("draft", "assistant", "notice"):
            return []
        if (message := self._messages.get(event.id)) is None:
            message = self._messages[event.id] = _Message(event.turn)
        is_final = event.type != "draft"
        if is_final or event.is_reset:
            message.shown, message.text, message.reasoning = message.shown or message.joined(), [], []
        if is_final:
            del self._messages[event.id]
        message.text.append(event.text)
        message.reasoning.append(event.reasoning)
        if message.shown is None:
            return [Addition(event.id, event.text, event.reasoning)]
        (text, reasoning), (shown_text, shown_reasoning) = message.joined(), message.shown
        if text.startswith(shown_text) and reasoning.startswith(shown_reasoning):
            added = Addition(event.id, text[len(shown_text) :], reasoning[len(shown_reasoning) :])
        elif not is_final and shown_text.startswith(text) and shown_reasoning.startswith(reasoning):
            return []
        else:
            added = Addition(event.id, text, reasoning, True)
        message.shown = None
        return [added] if added.text or added.reasoning or added.is_replacement else []
