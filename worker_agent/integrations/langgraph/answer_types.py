"""Read a user's message as the answer that an interrupt's `response_schema` declares. No I/O."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Literal, NamedTuple

Schema = dict[str, Any]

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
    options = _options(schema)
    return bool(options) and all(each["type"] in _TYPE_NAMES for each in options)


def wants_text(schema: object) -> bool:
    """Return whether a schema allows a string or a number, but no boolean.

    A string in a signal is then the answer itself, and not the reason for a denial.
    """
    types = {each["type"] for each in _options(schema)}
    return "boolean" not in types and not types.isdisjoint(_TYPE_NAMES)


def is_declared(word: Literal["yes", "no"], answer: str, schema: object) -> bool:
    """Return whether an answer is the given word, of a schema that offers "yes" and "no"."""
    choices = {str(choice).casefold() for option in _options(schema) for choice in _choices(option)}
    return answer.casefold() == word and {"yes", "no"} <= choices


def parse_answer(message: str, schema: object) -> str | float | None:
    """Return a message as the first type of a schema that it fits, or None. LangGraph checks further constraints."""
    text = message.strip()
    for option in _options(schema):
        value = _parse_as(text, option)
        if value is not None:
            return value
    return None


def describe_answer(schema: object) -> str:
    """Return what the user should write, such as "a whole number"."""
    return " or ".join(_describe(each) for each in _options(schema))


def _options(schema: object) -> list[Schema]:
    """Return a schema's alternatives other than null, each with one `type`, which is None if it is not declared."""
    if not isinstance(schema, dict):
        return []
    definitions = {f"#/$defs/{name}": each for name, each in schema.get("$defs", {}).items()}
    options = []
    for member in schema.get("anyOf", [schema]):
        option = definitions.get(member.get("$ref"), member)
        declared = option.get("type")
        types = declared if isinstance(declared, list) else [declared]
        options += [option | {"type": each} for each in types if each != "null"]
    return options


def _choices(option: Schema) -> list[Any]:
    return [option["const"]] if "const" in option else list(option.get("enum", ()))


def _parse_as(text: str, option: Schema) -> str | float | None:
    choices = _choices(option)
    if choices and text not in choices:
        return next((each for each in choices if str(each).casefold() == text.casefold()), None)
    if option["type"] == "string":
        return text or None
    with suppress(ValueError):
        number = int(text) if option["type"] == "integer" else float(text)
        if abs(number) < 2**63:  # A checkpoint holds no larger integer. This excludes "nan" too.
            return number
    return None


def _describe(option: Schema) -> str:
    choices = _choices(option)
    if choices:
        return " or ".join(f'"{each}"' for each in choices)
    if option.get("format") == "date":
        return "a date such as 2030-12-31"
    return _TYPE_NAMES[option["type"]]
