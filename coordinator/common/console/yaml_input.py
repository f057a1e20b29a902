"""Parse an operator's YAML. Each error names its line, and none quotes the line, which may hold a secret."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import yaml

from coordinator.common.config.nesting import NESTING_MAX, TOO_DEEP
from coordinator.common.config.pasted_text import pasted_text_advice
from coordinator.common.model.errors import ConfigError
from coordinator.common.model.options import BACKSLASH_ADVICE

_NEEDS_QUOTES = re.compile(
    r"\b(alias|anchor|tag|handle|unhashable)\b|cannot start any token|are not allowed here|scanning a block scalar"
)
"""Matches PyYAML's messages about a plain value that has a character with a meaning in YAML, as `*/5` has."""
_KEY_BEFORE_VALUE = re.compile(r"[\s-]*([a-z_]+):\s+")


class _Refusal(Exception):
    """A problem that our loaders find. The message includes the remedy."""

    def __init__(self, mark: yaml.Mark, message: str) -> None:
        super().__init__(f"line {mark.line + 1}: {message}")


class _Loader(yaml.SafeLoader):
    """A loader that limits nesting, and knows the line of the errors that PyYAML lets escape from Python's types."""

    _depth = 0

    def fetch_more_tokens(self) -> None:
        try:
            super().fetch_more_tokens()
        except ValueError, OverflowError:
            raise _Refusal(self.get_mark(), f"an escape is not a character; {BACKSLASH_ADVICE}") from None

    def compose_node(self, parent: Any, index: Any) -> yaml.Node:
        if self._depth == NESTING_MAX and self.check_event(yaml.CollectionStartEvent):
            raise _Refusal(self.peek_event().start_mark, TOO_DEEP)  # type: ignore[no-untyped-call]
        self._depth += 1
        node = super().compose_node(parent, index)
        self._depth -= 1
        return node

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        try:
            return super().construct_object(node, deep)
        except ValueError, LookupError, AttributeError, TypeError, OverflowError:
            kind = node.tag.rpartition(":")[2]
            message = f"YAML reads a value as the type {kind}, but it is not a valid one; quote it"
            raise _Refusal(node.start_mark, message) from None


class _StrictLoader(_Loader):
    """A loader that also rejects duplicate keys, and the octal and base-60 numbers of YAML 1.1."""

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        # Merge keys (`<<`) are expanded later, so overriding a merged value is still allowed.
        node = super().compose_mapping_node(anchor)
        lines: dict[str, int] = {}
        for key, value in node.value:
            if not isinstance(key, yaml.ScalarNode):
                continue  # The constructor refuses it.
            name = key.value
            if name in lines:
                raise _Refusal(key.start_mark, f"duplicate key {name!r} (first on line {lines[name]}); keep one")
            if value.tag.endswith(":int") and re.match(r"0\d|\d+:", str(value.value)):
                raise _Refusal(
                    key.start_mark,
                    f"YAML would read the value of {name!r} as an octal or base-60 number; "
                    "write a plain decimal number, or quote it if it is text",
                )
            lines[name] = key.start_mark.line + 1
        return node


def parse_yaml(text: str, source: str) -> object:
    """Parse one document in a format of ours, and reject what is ambiguous. Raises ConfigError."""
    with _explaining(text, source):
        return yaml.load(text, _StrictLoader)


def parse_foreign_yaml(text: str, source: str) -> list[object]:
    """Parse all documents in another program's format, where a mode such as 0644 is usual. Raises ConfigError."""
    with _explaining(text, source):
        return list(yaml.load_all(text, _Loader))


@contextmanager
def _explaining(text: str, source: str) -> Iterator[None]:
    try:
        yield
    except _Refusal as error:
        raise ConfigError([f"{source}: {error}"]) from None
    except RecursionError:  # Aliases can nest more deeply than the text does.
        raise ConfigError([f"{source}: {TOO_DEEP}"]) from None
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise ConfigError([f"{source}: invalid YAML at line {line}: it has a control character; remove that"]) from None
    except yaml.MarkedYAMLError as error:
        marks = [mark for mark in (error.context_mark, error.problem_mark) if mark]
        location = " to ".join(f"line {mark.line + 1}, column {mark.column + 1}" for mark in marks)
        raise ConfigError([f"{source}: invalid YAML at {location}: {_problem(error, text)}"]) from None


def _problem(error: yaml.MarkedYAMLError, text: str) -> str:
    problem = ", ".join(filter(None, (error.context, error.problem)))
    if error.problem_mark:
        # A colon that no space follows continues a plain value, so the parser may fail only on the next line.
        end = error.problem_mark.line + 1
        if advice := pasted_text_advice(*text.split("\n")[max(0, end - 2) : end]):
            return advice
    if r"'\t'" in problem:
        return "YAML allows no tab there; use spaces"
    if "escape" in problem and error.context == "while scanning a double-quoted scalar":
        return f"an escape is not valid; {BACKSLASH_ADVICE}"
    if "duplicate anchor" in problem:
        return "an anchor is defined twice; rename one, or quote it if it is text"
    if _NEEDS_QUOTES.search(problem):
        return f"a value has a character that YAML reserves, such as * or @ or a colon; quote {_subject(error, text)}"
    return problem


def _subject(error: yaml.MarkedYAMLError, text: str) -> str:
    """Return "the schedule" for an error at the start of that key's value, or else "it"."""
    mark = error.context_mark or error.problem_mark
    if mark is None:
        return "it"
    key = _KEY_BEFORE_VALUE.fullmatch(text[mark.index - mark.column : mark.index])
    return f"the {key[1]}" if key else "it"
