"""The messages of a channel, and their texts. Pure."""

from __future__ import annotations

import hmac
import re
from dataclasses import dataclass, field

from coordinator.api.records import ThreadEvent
from coordinator.features.threads.calls import File

_LINK_CODE = re.compile(r"\s*(link-[0-9a-f]{20})[ \t\r]*(?:\n|$)", re.IGNORECASE)
"""80 bits cannot be guessed. Only a whole first line counts, so that forwarding somebody's text links nothing."""
_ANSWER = re.compile(r"\s*(yes|no) +([0-9]{6,})\.?[ \t\r]*(?:\n|$)", re.IGNORECASE)
_ANSWER_WITHOUT_CODE = re.compile(r"\s*(yes|no)[.!]?\s*", re.IGNORECASE)
_RESET = re.compile(r"\s*/new[ \t\r]*(?:\n|$)", re.IGNORECASE)
_UNLINK = re.compile(r"\s*/unlink(?: +([0-9]+))?[ \t\r]*(?:\n|$)", re.IGNORECASE)
ANSWER_CHARS_MAX = 120
"""The room that a message leaves for saying how to answer it."""


@dataclass(frozen=True)
class Media:
    """An attachment that is still at the provider. It is downloaded only if its sender is linked."""

    source: str
    """What `Channel.download` needs, such as an id or a URL."""
    media_type: str
    filename: str = ""


@dataclass(frozen=True)
class Incoming:
    """A message whose sender the channel has verified."""

    id: str
    """The same in every delivery of this message, and in no other from this address."""
    address: str
    """The sender, and where replies go. One sender must always have the same spelling."""
    text: str = ""
    media: list[Media] = field(default_factory=list)
    details: dict[str, str] = field(default_factory=dict)
    """What a reply needs, such as a subject. See `Outgoing.details`."""


@dataclass(frozen=True)
class Outgoing:
    """A text that fits the channel, or one file."""

    id: str
    """The same in every try. With it, a provider can drop a duplicate."""
    address: str
    text: str
    """With a file, it only names that file, for a channel that cannot send it."""
    file: File | None = None
    answers: dict[str, str] = field(default_factory=dict)
    """For an approval: each button's label, and the text that it must send back."""
    details: dict[str, str] = field(default_factory=dict)
    """Those of the user's latest message in this channel."""


@dataclass(frozen=True)
class Answer:
    """A user's reply to an approval, such as "yes 123456"."""

    is_yes: bool
    code: str


def find_link_code(text: str) -> str:
    """Return the link code that is a message's first line, in lower case, or ""."""
    match = _LINK_CODE.match(text)
    return match[1].lower() if match else ""


def find_answer(text: str) -> Answer | None:
    """Return the answer that is a message's first line, if any."""
    match = _ANSWER.match(text)
    return Answer(is_yes=match[1].lower() == "yes", code=match[2]) if match else None


def is_answer_without_code(text: str) -> bool:
    """Return whether a message is only "yes" or "no"."""
    return bool(_ANSWER_WITHOUT_CODE.fullmatch(text))


def is_reset(text: str) -> bool:
    """Return whether a message's first line is "/new"."""
    return bool(_RESET.match(text))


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


def text_of(event: ThreadEvent) -> str:
    """Return what to tell the user of a message, an approval or the end of a failed turn."""
    if event.type == "approval":
        lines = [event.text.strip()] if event.text.strip() else []
        lines += [f"Allow {call.name}({call.arguments})?" for call in event.tool_calls]
        return "\n".join(lines) or f"Allow {event.signal}?"
    if event.error_code in ("internal_error", "expired"):  # The cluster's texts for these are not whole sentences.
        return f"Sorry, {event.text}."
    return event.text


def split(text: str, chars_max: int) -> list[str]:
    """Divide a text into parts of at most `chars_max` UTF-16 units, which is how providers count."""
    parts = []
    rest = text.strip()
    while rest:
        # A character that needs two units is dropped if the limit falls between them.
        part = rest[:chars_max].encode("utf-16-le")[: 2 * chars_max].decode("utf-16-le", "ignore")
        if len(part) < len(rest):
            part = _cut_at_break(part)
        parts.append(part.rstrip())
        rest = rest[len(part) :].strip()
    return parts


def _cut_at_break(part: str) -> str:
    """Shorten a part to the end of a paragraph, or else of a line or a word, if there is one in its second half."""
    for separator in ("\n\n", "\n", " "):
        end = part.rfind(separator, len(part) // 2)
        if end > 0:
            return part[:end]
    return part
