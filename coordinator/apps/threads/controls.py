"""Recognize *control messages*, which a thread answers itself, whichever client has sent them. Pure.

1. "/stop" stops the unfinished turns, and drops a question that the next message would answer. So does "stop" if there
   is either. As a turn, it would wait behind those turns, or be taken as the answer.
2. A bare yes or no leaves an approval open. As a turn, it would withdraw the approval. As an answer, it could be meant
   for another question, or come from a forged sender.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Literal, TypeAlias

from coordinator.api.v1.thread_pb2 import Thread, ThreadEvent
from coordinator.apps.threads.codes import find_code

ControlKind: TypeAlias = Literal["stop", "bare_answer"]

STOPPED = "Stopped."
NOTHING_TO_STOP = "There is nothing to stop."
ANSWER_NEEDS_BUTTON = "To answer the question, please use its buttons."
STOP_PATTERN = r"^\s*/?stop[\s.!]*$"
"""The chat page uses it too, so it must be valid in JavaScript."""

_CHARS_MAX = 200
_STOP = re.compile(STOP_PATTERN, re.IGNORECASE)
_BARE_ANSWER = re.compile(
    r"\s*+((?P<yes>y|yes|yeah|yep|ok|okay|sure|approved?)|n|no|nope|deny)"
    r"([ ,]++(please|thanks|thank you|go ahead|(do|send|book|buy|pay|run) it))*[\s.,!?]*+",
    re.IGNORECASE,
)


def is_bare_answer(text: str) -> bool:
    """Return whether a message is only a yes or a no, such as "OK" or "Yes please"."""
    return len(text) <= _CHARS_MAX and bool(_BARE_ANSWER.fullmatch(text))


def is_bare_yes(text: str) -> bool:
    """Return whether a text is only a yes, such as "OK" or "true"."""
    answer = _BARE_ANSWER.fullmatch(text) if len(text) <= _CHARS_MAX else None
    return text.lower() == "true" or bool(answer and answer["yes"])


def is_stop(text: str) -> bool:
    """Return whether a message is only "stop" or "/stop"."""
    return len(text) <= _CHARS_MAX and bool(_STOP.fullmatch(text))


def may_stop_or_answer(text: str) -> bool:
    """Return whether a message is a stop, a yes, a no or a code. Only the thread's owner knows what it does."""
    return is_stop(text) or is_bare_answer(text) or bool(find_code(text))


def awaits_yes_or_no(approval: ThreadEvent) -> bool:
    """Return whether a bare answer is about an open approval. One that outlasts messages may be days old."""
    if approval.expects.refuses_yes and approval.expects.refuses_no:
        return False
    return not (approval.outlasts_messages or approval.takes_code or approval.is_front_end_call)


def has_open_question(thread: Thread) -> bool:
    """Return whether a thread's latest turn has asked a question that the user's next message would answer."""
    return thread.last_question == thread.last_turn > thread.last_rewind


def may_be_control(text: str, *, has_attachments: bool) -> bool:
    """Return whether to read the thread for `find_control`. A caption is never one, or its files would be lost."""
    return not has_attachments and (is_stop(text) or is_bare_answer(text))


def find_control(
    text: str, *, turn_ids: Collection[str], approvals: Sequence[ThreadEvent], has_question: bool = False
) -> ControlKind | None:
    """Return what kind of control message a text is, given a thread's unfinished turns and open approvals."""
    if is_stop(text):
        # The conversation goes on beside such a question, so the word may be about something else.
        set_aside = {each.turn for each in approvals if each.outlasts_messages}
        is_running = any(each not in set_aside for each in turn_ids)
        is_command = "/" in text
        return "stop" if is_running or has_question or is_command else None
    if is_bare_answer(text) and any(map(awaits_yes_or_no, approvals)):
        return "bare_answer"
    return None
