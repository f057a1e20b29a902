"""Check an answer against what its question takes. Pure.

The task's owner refuses an answer that does not fit, whichever client has sent it. The code that has asked checks it
again, because the owner may not know the question yet, and leaves out a check that could be slow.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING

from coordinator.api.v1.thread_pb2 import ExpectedAnswer
from coordinator.fleet.tasks.schemas import compile_schema

if TYPE_CHECKING:
    from coordinator.api import records

NEEDS_FORM = "This question needs a form, which is not available here. Please answer it in the app."
"""What a client says in place of its buttons, if a yes does not fit."""
_PROBLEM_CHARS_MAX = 300
_YES_OR_NO = json.dumps({"type": "boolean"})


def find_misfit(expected: ExpectedAnswer, answer: object, *, may_backtrack: bool = False) -> str:
    """Return why a question does not take an answer, or ""."""
    if isinstance(answer, bool):
        is_refused = expected.refuses_yes if answer else expected.refuses_no
        return f"{json.dumps(answer)} does not fit its schema" if is_refused else ""
    if not expected.schema or (expected.takes_reason and isinstance(answer, str)):
        return ""
    return find_violation(expected.schema, answer, may_backtrack=may_backtrack)


def find_violation(schema: str, value: object, *, may_backtrack: bool = False) -> str:
    """Return why a value does not fit a JSON Schema, or "". Every value fits a schema that cannot be compiled.

    Args:
        may_backtrack: Also check patterns that can be slow. Only a handler's process may do that.
    """
    validate = compile_schema(schema, may_backtrack=may_backtrack)
    if validate is None:
        # One pattern, such as a lookahead, must not turn off the check of everything else.
        with suppress(ValueError, RecursionError):
            without_patterns = json.loads(schema, object_hook=_without_pattern)
            validate = compile_schema(json.dumps(without_patterns), may_backtrack=False)
    try:
        if validate:
            validate(value)
    except ValueError as error:
        return str(getattr(error, "message", error))[-_PROBLEM_CHARS_MAX:]  # It begins with the value.
    return ""


def _without_pattern(members: dict[str, object]) -> dict[str, object]:
    # A property that is named "pattern" has a schema, and not a string.
    return {name: value for name, value in members.items() if name != "pattern" or not isinstance(value, str)}


def describe_fitting(schema: str) -> str:
    """Say which answers a JSON Schema takes."""
    if schema == _YES_OR_NO:
        return "true or false"
    return f"JSON that fits {schema[:500] or 'its schema'}"


def fitting_words(expected: ExpectedAnswer | records.ExpectedAnswer) -> list[str]:
    """Return those of "yes" and "no" that a client may offer."""
    words = []
    if not expected.refuses_yes:
        words.append("yes")
    if not expected.refuses_no:
        words.append("no")
    return words
