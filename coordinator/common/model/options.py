"""Annotations that declare configuration options.

A configuration table is a frozen dataclass. Each field states the option's type, constraints and default, and its
docstring becomes its description in tools/docs/reference/options.md:

    heartbeat_s: Annotated[float, Range(0.01, 60)] = 0.5

Use `Literal` or an enum for choices, a dataclass for a nested table and a tuple of dataclasses for an array of tables.
A field with `repr=False` is a secret: errors never show its value. For any other rule, give the class a method
`check(self, report: Report, path: KeyPath) -> None`.

`coordinator.common.config.values` turns these annotations into pydantic validators. They are plain data so that code
which only uses settings does not pay for importing pydantic.
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

DAY_S = 86_400

StringMap = tuple[tuple[str, str], ...]
"""A TOML table of strings, stored as sorted pairs so that settings stay hashable."""


@dataclass(frozen=True)
class Range:
    """Inclusive bounds of a number: what is known to work, not what is recommended."""

    minimum: float
    maximum: float


@dataclass(frozen=True)
class Compare:
    """A bound of `factor` times another option: a key of the same table, or a dotted path from the root."""

    relation: Literal["at most", "at least", "less than", "greater than"]
    other: str
    factor: float = 1


@dataclass(frozen=True)
class Validator:
    """Validates a string, or each one of an array. `function` returns None, or a message to follow `key = value`."""

    function: Callable[[str], str | None]


@dataclass(frozen=True, eq=False)
class Alias:
    """A field that the file sets through another key, using named values."""

    key: str
    choices: Mapping[str, object]


@dataclass(frozen=True)
class TableName:
    """The field that holds ID in `[section.ID]`. A tuple of such dataclasses is read from named tables."""


@dataclass(frozen=True)
class Inherits:
    """Named tables that take their defaults from an earlier sibling field."""

    field: str


def matches(pattern: str, message: str) -> Validator:
    """Return a check that fails with `message` unless the whole value matches `pattern`."""
    return Validator(lambda value: None if re.fullmatch(pattern, value, re.ASCII) else message)


_ID = r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}"
_ID_ADVICE = "use 1 to 63 letters, digits, dots, hyphens and underscores, starting with a letter or digit"
_DOTTED_NAME = r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*"

# Strict, because URL parsers take part of an unescaped password for the address, which errors show.
URL_LOGIN = r"([\w.~%!$&'()*+,;=:-]*@)?"
URL_HOST = r"[\w.-]+(:\d{1,5})?"
URL_ADDRESS = rf"({URL_HOST}|\[[0-9A-Fa-f:]+\](:\d{{1,5}})?)"
URL_PATH = r"([/?][^\s@#]*)?"

NAME = matches(_ID, f"is not a valid name; {_ID_ADVICE}")
OPTIONAL_NAME = matches(f"({_ID})?", f"is not a valid name; {_ID_ADVICE}")
IMPORT_PATH = matches(f"({_DOTTED_NAME}:{_DOTTED_NAME})?", 'is not an import path; use "package.module:name"')
DIRECTORY = matches(r"(?s)\s*\S.*", "is not a directory; use a non-empty path")
NO_NUL = matches(r"[^\0]*", "contains a NUL character; remove it")

BACKSLASH_ADVICE = "in double quotes a backslash begins an escape, so put a Windows path in single quotes"
_CONTROL = r"[\x00-\x1f\x7f-\x9f\u2028\u2029]"
r"""YAML makes the last two from \L and \P, as in "C:\Program Files"."""
_DAMAGED_WINDOWS_PATH = re.compile(
    rf"""
    (--?[\w-]+=)? ([A-Za-z]:|\.\.?)
    ( {_CONTROL} \w              # As from "C:\tools", but not from the format "Q:\n%s".
    | \\ .* (?!\n) {_CONTROL}    # Only the first backslash was doubled. A line feed may end a script's line.
    )""",
    re.VERBOSE,
)


def check_path(path: str) -> str | None:
    """Return a message if a path or a program's name has a control character, else None."""
    control = re.search(_CONTROL, path)
    if control is None:
        return None
    # The value does not show it: a tab is displayed as the escape that it came from.
    return f"has the control character U+{ord(control[0]):04X}; {BACKSLASH_ADVICE}"


def check_argument(value: str) -> str | None:
    """Apply `check_path` to an argument or a variable only if it is a Windows path. Others may have several lines."""
    return check_path(value) if _DAMAGED_WINDOWS_PATH.match(value) else None


def check_command(command: Sequence[str]) -> str | None:
    """Return a message if a program's name, or a Windows path among its arguments, has a control character."""
    for index, word in enumerate(command):
        message = check_path(word) if index == 0 else check_argument(word)
        if message:
            return f"element [{index}] {message}"
    return None


PATH = Validator(check_path)


@dataclass(frozen=True, slots=True)
class DefaultFrom:
    """In a file, the option's default depends on an earlier field of its table."""

    field: str
    function: Callable[[Any], object]


def check_id(value: str) -> str | None:
    """Return advice if `value` is not a valid master, worker or job id, else None."""
    return None if re.fullmatch(_ID, value) else _ID_ADVICE


def parse_json_object(text: str) -> dict[str, Any]:
    """Decode a JSON object. Raises ValueError with advice."""
    try:
        value = json.loads(text)
        json.dumps(value, allow_nan=False)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"not valid JSON: {error}") from None
    if not isinstance(value, dict):
        raise ValueError('not a JSON object; use the form {"name": "value"}')
    return value
