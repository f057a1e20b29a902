"""Read just enough of a chat protocol's body to throttle its turn, at a fraction of the cost of validating it. Pure.

The earlier messages and all attachments are skipped. A preview only makes a refusal cheaper: a request without one is
parsed as usual, and the router throttles its turn when that is submitted.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec import Raw, Struct

TEXT_CHARS_MAX = 4_096
"""How much of a message is kept. It is enough to recognize a stop, an answer or a code."""


class _Part(Struct):
    type: str = ""
    text: str = ""


class _Message(Struct):
    id: str = ""
    role: str = ""
    content: str | list[_Part] | None = None
    parts: list[_Part] = []


class _Body(Struct, rename="camel"):
    """The fields of all protocols. No two give one name different types."""

    task: str = ""
    model: str = ""
    id: str = ""
    text: str = ""
    thread_id: str = ""
    run_id: str = ""
    message_id: str | None = None
    messages: list[Raw] = []
    resume: list[Raw] | None = None


class Preview(Struct, frozen=True, kw_only=True):
    """A request that sends a user's message. What its protocol has in the URL or in a header is empty."""

    task: str
    thread: str
    message_id: str
    text: str
    run_id: str = ""
    """Only AG-UI has it."""


_decode_body = msgspec.json.Decoder(_Body).decode
_decode_message = msgspec.json.Decoder(_Message).decode
_INVALID = (msgspec.DecodeError, UnicodeError, RecursionError)


def preview_post(data: bytes) -> Preview | None:
    """Preview a message that is posted to a thread. Return None if the body is invalid."""
    try:
        body = _decode_body(data)
    except _INVALID:
        return None
    return Preview(task=body.task, thread="", message_id=body.id, text=body.text[:TEXT_CHARS_MAX])


def preview_conversation(data: bytes) -> Preview | None:
    """Preview a request of Chat Completions, AG-UI or the AI SDK.

    Return None if it is invalid, may carry answers, or is about anything but a last message of the user.
    """
    try:
        body = _decode_body(data)
        last = _decode_message(body.messages[-1]) if body.messages else _Message()
    except _INVALID:
        return None
    if last.role != "user" or body.resume or body.message_id not in (None, last.id):
        return None
    if isinstance(last.content, str):
        text = last.content
    else:
        text = _join_start(each.text for each in last.content or last.parts if each.type == "text")
    thread = body.thread_id or body.id
    return Preview(task=body.model, thread=thread, message_id=last.id, text=text[:TEXT_CHARS_MAX], run_id=body.run_id)


def _join_start(texts: Iterable[str]) -> str:
    """Join enough of some texts for a preview. One emoji would make the whole of them four times as large."""
    starts = []
    chars = 0
    for text in texts:
        starts.append(text[:TEXT_CHARS_MAX])
        chars += len(text) + 1
        if chars > TEXT_CHARS_MAX:
            break
    return "\n".join(starts)
