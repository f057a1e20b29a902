"""Describe a *difference*: a mismatch between a replayed handler and its task's journal, which pauses the task. Pure.

The invariant: a difference holds names from the app's code, and never an argument, a result or an exception's message.
So it is equal for all tasks that one change has paused. But an app may build a step's name from a user's text, so the
roles that cannot read a user's data get only its id and its location.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

from coordinator.api.v1.task_pb2 import ReplayDifference

TEXT_CHARS_MAX = 400
INPUTS_MAX = 10
PUBLIC_SUMMARY = "the app's code does not match the task's journal"
_NAME_DIGITS = 3
"""How many hex digits at the start of a difference's id are a hash of the task's name alone."""


@dataclass(frozen=True, kw_only=True)
class Difference:
    """A mismatch between a replay and the journal, as a handler process finds it. `ReplayDifference` has the fields."""

    summary: str
    advice: str = ""
    step: str = ""
    inputs: tuple[str, ...] = ()
    location: str = ""
    may_be_io_error: bool = False
    """Whether the handler raises an error that a broken connection could cause. It is not stored."""
    can_keep_reply: bool = False


def difference_id(task_name: str, summary: str) -> str:
    """Return the id of a difference. It leaves out the location, which any edit above that line would change."""
    return _name_digits(task_name) + _hex_digest(f"{task_name}\n{_one_line(summary)}")[_NAME_DIGITS:]


def may_concern(difference_id: str, task_name: str) -> bool:
    """Return whether a difference id may belong to tasks with this name. One other name in 4,096 matches too."""
    return difference_id.startswith(_name_digits(task_name))


def to_message(task_name: str, difference: Difference | ReplayDifference) -> ReplayDifference:
    """Convert a replay difference to its protobuf message, with its id added and its strings truncated for storage."""
    return ReplayDifference(
        id=difference_id(task_name, difference.summary),
        summary=_one_line(difference.summary),
        advice=_one_line(difference.advice),
        step=_one_line(difference.step),
        inputs=[_one_line(name) for name in difference.inputs[:INPUTS_MAX]],
        location=_one_line(difference.location),
        can_keep_reply=difference.can_keep_reply,
    )


def describe(difference: ReplayDifference) -> str:
    """Return a difference as one clause, without the advice."""
    return f"{difference.summary} ({_reference(difference)})"


def describe_publicly(difference: ReplayDifference) -> str:
    """Like `describe`, but for every role, and so without the names of steps."""
    return f"{PUBLIC_SUMMARY} ({_reference(difference)})"


def _reference(difference: ReplayDifference) -> str:
    place = f" at {difference.location}" if difference.location else ""
    return f"difference {difference.id}{place}"


def _name_digits(task_name: str) -> str:
    return _hex_digest(task_name)[:_NAME_DIGITS]


def _hex_digest(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=4).hexdigest()


def _one_line(text: str) -> str:
    valid_text = text.encode(errors="replace").decode()
    return " ".join(valid_text.split())[:TEXT_CHARS_MAX]
