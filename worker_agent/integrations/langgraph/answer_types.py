"""Read a user's message as the answer that an interrupt's `response_schema` declares. No I/O."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Literal, NamedTuple

from worker_agent.common.answers import find_violation
from worker_agent.common.json_schema import Schema, choices_of, options_of

_TYPE_NAMES = {"string": "a text", "integer": "a whole number", "number": "a number"}


class TypedAnswer(NamedTuple):
    """A message that answers an interrupt."""

    interrupt_id: str
    value: str | float | None
    """The message, parsed as the type that the interrupt declares, or None if it does not have that type."""


def takes_message(schema: object) -> bool:
    """Return whether a chat message can answer an interrupt, because its schema allows only strings and numbers.

    An interrupt whose schema allows `true` is an approval.
    """
    options = options_of(schema)
    return bool(options) and all(each["type"] in _TYPE_NAMES for each in options)


def wants_text(schema: object) -> bool:
    """Return whether a schema allows a string or a number, but no boolean.

    A string in a signal is then the answer itself, and not the reason for a denial.
    """
    types = {each["type"] for each in options_of(schema)}
    return "boolean" not in types and not types.isdisjoint(_TYPE_NAMES)


def is_declared(word: Literal["yes", "no"], answer: str, schema: object) -> bool:
    """Return whether an answer is the given word, of a schema that offers "yes" and "no"."""
    choices = {str(choice).casefold() for option in options_of(schema) for choice in choices_of(option)}
    return answer.casefold() == word and {"yes", "no"} <= choices


def parse_answer(message: str, schema: object) -> str | float | None:
    """Return a message as the first type of a schema that it fits, or None. LangGraph checks a format later."""
    text = message.strip()
    for option in options_of(schema):
        value = _parse_as(text, option)
        if value is not None and not find_violation(json.dumps(schema), value, may_backtrack=True):
            return value
    return None


def describe_answer(schema: object) -> str:
    """Return what the user should write, such as "a whole number"."""
    return " or ".join(_describe(each) for each in options_of(schema))


def _parse_as(text: str, option: Schema) -> str | float | None:
    choices = choices_of(option)
    bare = text.rstrip(".!")  # People end a word or a number as they would a sentence.
    if choices and text not in choices:
        spellings = (text.casefold(), bare.casefold())
        return next((each for each in choices if str(each).casefold() in spellings), None)
    if option["type"] == "string":
        return text or None
    if "_" in text:  # Python would read "1_0" as 10.
        return None
    with suppress(ValueError):
        number = int(bare) if option["type"] == "integer" else float(bare)
        if abs(number) < 2**63:  # A checkpoint holds no larger integer. This excludes "nan" too.
            return number
    return None


def _describe(option: Schema) -> str:
    choices = choices_of(option)
    if choices:
        return " or ".join(f'"{each}"' for each in choices)
    if option.get("format") == "date":
        return "a date such as 2030-12-31"
    return _TYPE_NAMES[option["type"]]
