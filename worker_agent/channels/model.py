"""The messages of a channel, and their texts. Pure."""

from __future__ import annotations

import hmac
import re
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from pydantic import ConfigDict, with_config

from coordinator.api.records import ThreadEvent
from coordinator.apps.threads.calls import File
from worker_agent.channels.formatting.styled import Span
from worker_agent.common.answers import NEEDS_FORM

Markup = Literal["markdown", "spans", "plain", "sms"]

LINK_CODE_PATTERN = "link-[0-9a-f]{20}"
_LINK_CODE = re.compile(rf"\s*+({LINK_CODE_PATTERN})[ \t\r]*(?:\n|$)", re.IGNORECASE)
"""Matches a link code, which has 80 random bits and cannot be guessed.

Only a whole first line counts, so that forwarding somebody's text links nothing.
"""
_ANSWER = re.compile(r"\s*+(yes|no) +([0-9]{6,})\.?[ \t\r]*(?:\n|$)", re.IGNORECASE)
_COMMAND = re.compile(r"\s*+/(new|start|stop)(?!\S)([^\n]*)", re.IGNORECASE)
_UNLINK = re.compile(r"\s*+/unlink(?: +([0-9]+))?[ \t\r]*(?:\n|$)", re.IGNORECASE)
ANSWER_CHARS_MAX = 120
"""The characters that are reserved in each outgoing message for an approval's "Reply YES ... or NO ..." hint."""

crosses_releases = with_config(ConfigDict(extra="ignore"))
"""Marks a record in the arguments of a channel's tasks, which then ignore its unknown fields.

In a rolling upgrade, the sender's release may have a field that the receiver's lacks. A refusal would lose the message.
"""


@crosses_releases
@dataclass(frozen=True)
class Media:
    """An attachment that is still at the provider. It is downloaded only if its sender is linked."""

    source: str
    """What `Channel.download` needs, such as an id or a URL."""
    media_type: str
    filename: str = ""
    size_bytes: int = 0
    """0 if it is unknown."""


@crosses_releases
@dataclass(frozen=True)
class Incoming:
    """A message whose sender the channel has verified."""

    id: str
    """The message's id, unique among those from this address. Redeliveries and edits have the same id."""
    address: str
    """The sender, and where replies go. One sender must always have the same spelling."""
    text: str = ""
    """The text that the sender wrote, without quoted or forwarded content (see `quoted` and `shared`).

    Its first line can be a command such as /start, a code that links the address to a user, or the answer to an
    approval request.
    """
    media: list[Media] = field(default_factory=list)
    details: dict[str, str] = field(default_factory=dict)
    """What a reply needs, such as a subject. See `Outgoing.details`."""
    quoted: str = ""
    """The message that this one replies to. The model gets its start, marked as data."""
    shared: dict[str, str] = field(default_factory=dict)
    """Content that the sender has shared but not written, by a label such as "Location" or "Forwarded".

    The model gets it marked as data.
    """
    is_edit: bool = False
    """Whether this is a new version of the message with this `id`."""
    unsupported: str = ""
    """If the channel cannot read it, its kind, such as "stickers". The sender is told so, and there is no turn."""


@dataclass(frozen=True)
class Outgoing:
    """A text that fits the channel, or one file."""

    id: str
    """An idempotency key, which is the same in every retry, so that a provider can drop a duplicate."""
    address: str
    text: str
    """The text to send. With `file`, it only names the file, for a channel that cannot send files."""
    file: File | None = None
    answers: dict[str, str] = field(default_factory=dict)
    """For an approval: each button's label, and the text that it must send back."""
    details: dict[str, str] = field(default_factory=dict)
    """The `Incoming.details` of the user's latest message in this channel, such as a mail's subject."""
    spans: list[Span] = field(default_factory=list)
    """The formatting of `text`, if the channel's `markup` is "spans"."""
    is_markdown: bool = False
    """Whether `text` is Markdown. An approval or an error never is, and must be shown as it is."""
    reference: str = ""
    """Names the thread's event that this is a part of, if any, for a later report of its delivery."""


@dataclass(frozen=True)
class Answer:
    """A user's reply to an approval, such as "yes 123456"."""

    is_yes: bool
    code: str


class Command(NamedTuple):
    """A first line such as "/new"."""

    name: str
    """In lower case, without the slash."""
    rest: str
    """The remainder of the message, if more follows on the command's own line."""


def find_link_code(text: str) -> str:
    """Return the link code that is a message's first line, in lower case, or ""."""
    match = _LINK_CODE.match(text)
    return match[1].lower() if match else ""


def find_answer(text: str) -> Answer | None:
    """Return the answer that is a message's first line, if any."""
    match = _ANSWER.match(text)
    return Answer(is_yes=match[1].lower() == "yes", code=match[2]) if match else None


def find_command(text: str) -> Command | None:
    """Return the command "/new", "/start" or "/stop" with which a message starts, if any."""
    match = _COMMAND.match(text)
    if match is None:
        return None
    # Below a lone command, a mail has only its signature and its subject.
    rest = text[match.start(2) :].strip() if match[2].strip() else ""
    return Command(match[1].lower(), rest)


def find_unlink_code(text: str) -> str | None:
    """Return the number in a first line "/unlink NUMBER", "" for only "/unlink", and None for any other message."""
    match = _UNLINK.match(text)
    if match is None:
        return None
    return match[1] or ""


def answer_code(secret: str, approval_id: str, digits: int) -> str:
    """Return the number that ties an answer to one approval. Only who has received the question knows it."""
    number = int.from_bytes(hmac.digest(secret.encode(), approval_id.encode(), "sha256"))
    return f"{number % 10**digits:0{digits}d}"


def reference_of(event: ThreadEvent) -> str:
    """Return a string from which `parse_reference` gets a stored event's position and id."""
    return f"{event.position}.{event.id}"


def parse_reference(reference: str) -> tuple[int, str]:
    """Return an event's position and id. The id is empty if the message was not stored in the thread."""
    position, _, event_id = reference.partition(".")
    return int(position), event_id


def text_of(event: ThreadEvent) -> str:
    """Return what to tell the user of a message, an approval or the end of a failed turn."""
    if event.type == "approval":
        lines = [event.text.strip()] if event.text.strip() else []
        lines += [f"Allow {call.name}({call.arguments})?" for call in event.tool_calls]
        if event.expects.refuses_yes:
            lines.append(NEEDS_FORM)
        return "\n".join(lines) or f"Allow {event.signal}?"
    return event.text
