"""What tomllib lacks: errors with a remedy, the line number of each key, and formatting of keys and values."""

import json
import re
import tomllib
from collections import Counter
from typing import Any

from coordinator.common.config.nesting import TOO_DEEP, check_nesting
from coordinator.common.config.pasted_text import pasted_text_advice
from coordinator.common.model.errors import ConfigError
from coordinator.common.model.options import BACKSLASH_ADVICE

KeyPath = tuple[str | int, ...]
"""Keys and array indices from the root down, such as `("cron", "jobs", 3, "schedule")`."""

_STRING = r""""(?:[^"\\\n]|\\.)*"|'[^'\n]*\'"""
_NAME = rf"[\w-]+|{_STRING}"
_KEY = rf"[ \t]*(?:{_NAME})(?:[ \t]*\.[ \t]*(?:{_NAME}))*[ \t]*"
_HEADER = re.compile(rf"\[(\[?)({_KEY})\]\]?")
_TOKEN = re.compile(
    rf"(?P<skip>[\s,]+|#[^\n]*)|(?P<key>{_KEY})=|(?P<open>[\[{{])|(?P<close>[\]}}])"
    r'|"""(?:[^"\\]|\\.|"{1,2}(?!"))*"{3,5}'
    r"|'''(?:[^']|'{1,2}(?!'))*'{3,5}"
    rf"|{_STRING}|[^,\]}}#\n]+",
    re.DOTALL,
)

_ADVICE = {
    "Unescaped '\\'": BACKSLASH_ADVICE,
    "Invalid hex value": BACKSLASH_ADVICE,
    "Invalid value": "quote it if it is text",
    "Invalid date": "quote it if it is text",
    "Expected newline": "if the value is text, quote it",
    "Unclosed array": "separate the elements with commas, and quote those that are text",
}
"""Remedies by the start of tomllib's message."""


def parse_toml(text: str, source: str) -> dict[str, Any]:
    """Parse TOML text without checking its keys. `source` names the file in errors. Raises ConfigError."""
    check_nesting(text, source)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError([_syntax_problem(text, source, error)]) from None
    except RecursionError:
        # tomllib's own limit on the parts of a key, which `check_nesting` misses if they are quoted.
        raise ConfigError([f"{source}: {TOO_DEEP}"]) from None
    except ValueError:
        raise ConfigError([f"{source}: has a number with thousands of digits; quote it if it is text"]) from None


def _syntax_problem(text: str, source: str, error: tomllib.TOMLDecodeError) -> str:
    """Format a syntax error as `file:line: reason`."""
    is_at_end = error.pos >= len(error.doc)
    line = text.removesuffix("\n").count("\n") + 1 if is_at_end else error.lineno
    column = "" if is_at_end else f", column {error.colno}"
    problem = f"{source}:{line}: is not valid TOML{column}: {error.msg[:1].lower()}{error.msg[1:]}"
    if advice := pasted_text_advice(text.split("\n")[line - 1]):
        return f"{problem}; {advice}"
    for start, advice in _ADVICE.items():
        if error.msg.startswith(start):
            return f"{problem}; {advice}"
    return problem


def key_lines(text: str) -> dict[KeyPath, int]:
    """Map every table, key and array element to the line that first mentions it. `text` must be valid TOML."""
    lines: dict[KeyPath, int] = {}
    lengths: Counter[KeyPath] = Counter()  # Elements seen so far in each array.
    scopes: list[KeyPath] = [()]  # The current table, followed by the open arrays and inline tables.
    key: KeyPath = ()  # The key whose value comes next, if any.
    position, line = 0, 1
    while token := _TOKEN.match(text, position):
        path: KeyPath = ()
        if len(scopes) == 1 and not key and (header := _HEADER.match(text, position)):
            token = header
            for name in _split_key(header[2]):
                # Inside a header, the name of an array refers to its latest element.
                path += (lengths[path] - 1, name) if path in lengths else (name,)
            if header[1]:
                path = _next_element(path, lengths)
            scopes = [path]
        elif token["key"]:
            path = key = (*scopes[-1], *_split_key(token["key"]))
        elif token["close"]:
            scopes.pop()
        elif not token["skip"]:
            path, key = key or _next_element(scopes[-1], lengths), ()
            if token["open"]:
                scopes.append(path)
        for depth in range(len(path)):
            lines.setdefault(path[: depth + 1], line)
        position, line = token.end(), line + token[0].count("\n")
    return lines


def _split_key(key: str) -> list[str]:
    return [tomllib.loads(f"k = {name}")["k"] if name[0] in "\"'" else name for name in re.findall(_NAME, key)]


def _next_element(array: KeyPath, lengths: Counter[KeyPath]) -> KeyPath:
    lengths[array] += 1
    return (*array, lengths[array] - 1)


def format_key(path: KeyPath) -> str:
    """Format a path, for example `cron.jobs[3].schedule`."""
    text = ""
    for name in path:
        if isinstance(name, int):
            text += f"[{name}]"
        else:
            text += "." + (name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else format_value(name))
    return text.removeprefix(".")


def format_value(value: object) -> str:
    """Format a value as inline TOML."""
    match value:
        case bool() | str():
            # TOML uses JSON's escapes, but also forbids a literal DEL.
            return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
        case dict() if value:
            return "{ " + ", ".join(f"{format_value(key)} = {format_value(item)}" for key, item in value.items()) + " }"
        case list() | tuple():
            return "[" + ", ".join(map(format_value, value)) + "]"
        case _:
            return str(value)
