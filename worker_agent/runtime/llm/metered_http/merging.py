"""Join the text events of a streamed reply that have arrived together, before anything else reads them. No I/O.

The meter and the providers' libraries spend most of a stream's CPU time on each event, whatever its length.

Invariant: two events are joined only if they are neighbours, and are equal in all but their text and their sequence
fields. Everything else passes unchanged and in order: tool calls, usage, errors, and whatever is not understood.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import msgspec

_EVENT_ENDS = (b"\n\n", b"\r\n\r\n")
_SEQUENCE_FIELDS = ("created", "obfuscation", "sequence_number")
"""The JSON fields that are ignored when comparing events. They vary between events and hold no reply content."""
_RESPONSES_DELTAS = (
    "response.output_text.delta",
    "response.reasoning_text.delta",
    "response.reasoning_summary_text.delta",
)
_CHAT_TEXT_FIELDS = ("content", "reasoning_content", "reasoning")
_CHAT_NEUTRAL_FIELDS = ("role",)


@dataclass(slots=True)
class _TextEvent:
    """An event that only adds text to the reply, and those that have been joined to it."""

    original: bytes
    head: bytes
    """The lines before the data, such as the event's type."""
    body: dict[str, Any]
    """The data, without the text and the sequence fields."""
    sequence: dict[str, Any]
    holder: dict[str, Any]
    """The dict within `body` from which the text was removed. `encode` puts the joined text back under `field`."""
    field: str
    texts: list[str]

    def continues(self, earlier: _TextEvent) -> bool:
        return self.head == earlier.head and self.field == earlier.field and self.body == earlier.body

    def encode(self) -> bytes:
        if len(self.texts) == 1:
            return self.original
        self.holder[self.field] = "".join(self.texts)
        return self.head + b"data: " + msgspec.json.encode(self.body | self.sequence)


def merge_text(data: bytes) -> bytes:
    """Return a piece of a stream of server-sent events, with its neighbouring text events joined.

    The piece may begin or end within an event.
    """
    for event_end in _EVENT_ENDS:
        if data.count(event_end) > 1:
            *events, unfinished = data.split(event_end)
            return event_end.join([*_merge(events), unfinished])
    return data


def count_events(data: bytes) -> int:
    """Return how many events end in a piece of a stream."""
    return sum(map(data.count, _EVENT_ENDS))


def _merge(events: list[bytes]) -> list[bytes]:
    merged: list[bytes | _TextEvent] = []
    for event in events:
        current = _read_text_event(event)
        previous = merged[-1] if merged else None
        if current and isinstance(previous, _TextEvent) and current.continues(previous):
            previous.texts += current.texts
        else:
            merged.append(current or event)
    return [each if isinstance(each, bytes) else each.encode() for each in merged]


def _read_text_event(event: bytes) -> _TextEvent | None:
    head, _, data = event.partition(b"data:")
    if head and not (head.startswith(b"event:") and head.endswith(b"\n")):
        return None
    try:
        body = msgspec.json.decode(data)
    except ValueError, msgspec.DecodeError, RecursionError:  # Also half of a surrogate pair.
        return None
    place = _find_text(body)
    if place is None:
        return None
    holder, field = place
    return _TextEvent(
        original=event,
        head=head,
        body=body,
        sequence={name: body.pop(name) for name in _SEQUENCE_FIELDS if name in body},
        holder=holder,
        field=field,
        texts=[holder.pop(field)],
    )


def _find_text(body: Any) -> tuple[dict[str, Any], str] | None:
    """Return the object and the field that hold an event's text, unless the event adds anything else to the reply."""
    match body:
        case {"choices": [{"delta": dict(delta)} as choice]}:
            if body.get("usage") or choice.get("logprobs") or choice.get("finish_reason"):
                return None
            match [name for name, value in delta.items() if value and name not in _CHAT_NEUTRAL_FIELDS]:
                case [name] if name in _CHAT_TEXT_FIELDS and isinstance(delta[name], str):
                    return delta, name
        case {"type": kind, "delta": str()} if kind in _RESPONSES_DELTAS and not body.get("logprobs"):
            return body, "delta"
        case {"type": "content_block_delta", "delta": {"type": "text_delta", "text": str()} as delta}:
            return delta, "text"
        case {"type": "content_block_delta", "delta": {"type": "thinking_delta", "thinking": str()} as delta}:
            return delta, "thinking"
    return None  # Gemini is not listed, because it sends whole sentences anyway.
