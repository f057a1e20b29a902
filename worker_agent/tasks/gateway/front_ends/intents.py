"""Decide what a front end means by the messages that it sends. Pure.

A client sends its whole copy of the conversation. An edit leaves out the later messages, and so does a second tab that
has never seen them. So a request rewinds the thread only if it says so, or shows that it has seen what it leaves out.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeAlias

from coordinator.api.v1.thread_pb2 import Thread, ThreadEvent
from worker_agent.tasks.gateway.bodies import FileSource

# End users read these.
STALE = (
    "This conversation has changed elsewhere, so nothing was sent. "
    "Reload it if you do not see the latest messages, and try again."
)
CANNOT_REWIND = "This assistant cannot go back to an earlier message. Send a new one instead."
CANNOT_REGENERATE = "This message cannot be regenerated. Send a new one instead."

Action: TypeAlias = Literal["send", "edit", "regenerate", "regenerate last"]


class Message(NamedTuple):
    """The user's last message in a request."""

    id: str
    text: str
    files: list[FileSource]


@dataclass(frozen=True, kw_only=True)
class Copy:
    """What a request says about the client's copy of the conversation."""

    message: Message
    earlier_ids: Sequence[str] = ()
    """The ids of the user's messages before `message`."""
    reply_ids: Sequence[str] = ()
    """The ids of the assistant and tool messages after `message`."""
    seen: int | None = None
    """The last thread position that the client has displayed, or None if the request does not say."""
    action: Action | None = None
    """What the user has done, if the protocol says that."""
    has_other_files: bool = False
    """Whether the thread has a message with this id, but with other attachments."""
    is_repeat_of_stored: bool = False
    """Whether a proxy has repeated the request, and the message with this id was stored since the first attempt."""


@dataclass(frozen=True)
class Append:
    """Post the message."""


@dataclass(frozen=True)
class Join:
    """Change nothing, and follow the turn of a stored message, if there is one."""

    stored: ThreadEvent | None


@dataclass(frozen=True)
class Edit:
    """Post the message in place of the one at a position, and of all that follows."""

    position: int


@dataclass(frozen=True)
class Regenerate:
    """Rewind the thread to the user's stored message at `position`, and answer that message again."""

    position: int


@dataclass(frozen=True)
class Refuse:
    """Change nothing, and tell the user."""

    text: str


Intent: TypeAlias = Append | Join | Edit | Regenerate | Refuse


def is_next_message(copy: Copy, recent: Sequence[ThreadEvent]) -> bool:
    """Return whether a thread's last few events are enough for `decide`, as they are for most requests."""
    if copy.action not in (None, "send"):
        return False
    if not copy.earlier_ids:
        return copy.seen is None
    return any(each.type == "user" and each.id == copy.earlier_ids[-1] for each in recent)


def decide(copy: Copy, thread: Thread, events: Sequence[ThreadEvent], *, has_earlier: bool) -> Intent:
    """Return what to do with a request.

    Args:
        events: The thread's last visible events.
        has_earlier: There are more before them.
    """
    messages = [each for each in events if each.type == "user"]
    stored = next((each for each in messages if each.id == copy.message.id), None)
    if stored:
        intent = _for_stored_message(copy, thread, events, stored)
    elif copy.reply_ids:
        intent = Join(None)
    else:
        intent = _for_new_message(copy, thread, messages, has_earlier)
    if thread.has_resident and isinstance(intent, Edit | Regenerate):
        return Refuse(CANNOT_REWIND)
    return intent


def _for_stored_message(copy: Copy, thread: Thread, events: Sequence[ThreadEvent], stored: ThreadEvent) -> Intent:
    is_unchanged = copy.message.text == stored.text and not copy.has_other_files
    is_latest = not any(each.type == "user" and each.position > stored.position for each in events)
    is_unfinished = any(each.id == stored.turn for each in thread.turns)
    if copy.is_repeat_of_stored and is_unchanged:  # An edit or a regeneration would otherwise run again.
        return Join(stored)
    if copy.action == "send" and (is_unchanged or copy.reply_ids):
        return Join(stored)
    if copy.action is None:
        # Nothing says whether the client wants another reply, or has lost this one with its connection.
        if (is_unchanged or copy.reply_ids) and not _has_dropped_reply(copy, events, stored):
            return Join(stored)
    elif is_unchanged and is_unfinished and is_latest:
        return Join(stored)

    if copy.seen is not None:
        may_rewind = _is_current(copy, thread)
    elif copy.action == "regenerate last":
        may_rewind = is_latest
    else:
        may_rewind = copy.action in ("edit", "regenerate")
    if not may_rewind:
        return Refuse(STALE)
    if copy.reply_ids or (is_unchanged and copy.action != "edit"):
        return Regenerate(stored.position)
    return Edit(stored.position)


def _has_dropped_reply(copy: Copy, events: Sequence[ThreadEvent], stored: ThreadEvent) -> bool:
    """Return whether a client has seen what followed a message, and now leaves it out."""
    if copy.seen is None or copy.seen < stored.position:
        return False
    turn = [each for each in events if each.turn == stored.turn]
    end = next((each for each in turn if each.type == "end"), None)
    if copy.reply_ids:  # assistant-ui regenerates only the last of a turn's messages.
        texts = [each for each in turn if each.type in ("assistant", "notice") and each.text]
        return bool(end and end.position <= copy.seen and texts and texts[-1].id not in copy.reply_ids)
    if end is None:
        return any(each.type == "user" and stored.position < each.position <= copy.seen for each in events)
    # A client that stops a turn closes its connection, so it never sees the end.
    return end.position <= copy.seen or end.state != "succeeded"


def _for_new_message(copy: Copy, thread: Thread, messages: Sequence[ThreadEvent], has_earlier: bool) -> Intent:
    is_alone = not copy.earlier_ids and copy.seen is None
    if is_alone and copy.action != "edit":  # Some clients send only the last message.
        return Append()
    known = set(copy.earlier_ids)
    # The client may lack the beginning of a long thread.
    first_shown = next((each.position for each in messages if each.id in known), 0)
    left_out = [each for each in messages if each.position > first_shown and each.id not in known]
    if not left_out:
        has_missed_rewind = copy.seen is not None and copy.seen < thread.last_rewind
        return Refuse(STALE) if has_missed_rewind else Append()

    # It is an edit with a new id if the copy is exactly the thread before the first message that it leaves out.
    kept = [each.id for each in messages if each.position < left_out[0].position]
    is_beginning = kept[-1:] == list(copy.earlier_ids[-1:]) and (bool(kept) or not has_earlier)
    if is_beginning and _is_current(copy, thread):
        return Edit(left_out[0].position)
    return Refuse(STALE)


def _is_current(copy: Copy, thread: Thread) -> bool:
    return copy.seen is not None and thread.last_posted <= copy.seen <= thread.length
