"""The quick messages that become one turn, and the text of that turn. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from coordinator.apps.threads.model import ATTACHMENT_BYTES_MAX, ATTACHMENTS_MAX
from worker_agent.channels.model import Incoming, Media
from worker_agent.common.conversation.quoting import data_line

QUIET_S = 1.5
"""How long a message waits for another: enough to type a word or two. The typing indicator is shown meanwhile."""
MESSAGES_MAX = 50
CHARS_MAX = 100_000
"""The most characters that are joined into one turn. Even at four bytes each, they fit a thread's message."""
QUOTED_CHARS_MAX = 1_000
EDIT_NOTE = "[This is the new text of an earlier message, which the user has edited]"


@dataclass(frozen=True)
class Batch:
    """The messages that have no turn yet."""

    messages: list[Incoming] = field(default_factory=list)
    last_task_id: str = ""
    """The id of the `receive` task that added the latest message. It starts the turn, unless more follow."""
    last_unix_ms: int = 0
    """When the last one arrived, or 0 for now. The turn withdraws no question that was asked since."""

    @property
    def media(self) -> list[Media]:
        """The attachments of all messages. One that several of them quote counts once."""
        return list(dict.fromkeys(each for message in self.messages for each in message.media))

    def add(self, message: Incoming, task_id: str) -> Batch:
        """Return the batch with one more message. An edit replaces its original, if that is still here."""
        messages = list(self.messages)
        for index, original in enumerate(messages):
            if original.id == message.id:
                messages[index] = replace(message, is_edit=original.is_edit)
                return Batch(messages, task_id)
        return Batch([*messages, message], task_id)

    def fits_one_turn(self) -> bool:
        """Return whether it is within the limits of a turn."""
        return (
            len(self.messages) <= MESSAGES_MAX
            and len(self.text()) <= CHARS_MAX
            and len(self.media) <= ATTACHMENTS_MAX
            and sum(each.size_bytes for each in self.media) <= ATTACHMENT_BYTES_MAX
        )

    def text(self) -> str:
        """Return the turn's message. A message's own text comes first, because a code must be the first line."""
        lines = []
        quoted_before = ""
        for message in self.messages:
            lines.append(message.text.strip())
            if message.is_edit:
                lines.append(EDIT_NOTE)
            lines += [data_line(label, value) for label, value in message.shared.items()]
            if message.quoted and message.quoted != quoted_before:  # Each photo of an album repeats it.
                lines.append(data_line("In reply to", _shorten(message.quoted)))
            quoted_before = message.quoted
        return "\n".join(filter(None, lines))


def _shorten(text: str) -> str:
    return text if len(text) <= QUOTED_CHARS_MAX else text[:QUOTED_CHARS_MAX] + "…"
