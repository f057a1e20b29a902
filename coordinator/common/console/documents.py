"""Read TOML, YAML and JSON input files, rejecting ambiguous input."""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path
from typing import Any

import yaml

from coordinator.common.model.errors import ConfigError


class _AmbiguousInput(ValueError):
    """Input that the parser would accept, but probably not as its author meant it."""


class _StrictLoader(yaml.SafeLoader):
    """A YAML loader that rejects duplicate keys, and the octal and base-60 numbers of YAML 1.1."""

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        # Merge keys (`<<`) are expanded later, so overriding a merged value is still allowed.
        node = super().compose_mapping_node(anchor)
        lines: dict[str, int] = {}
        for key, value in node.value:
            name, line = str(key.value), key.start_mark.line + 1
            if name in lines:
                raise _AmbiguousInput(f"line {line}: duplicate key {name!r} (first on line {lines[name]}); keep one")
            if value.tag.endswith(":int") and re.match(r"0\d|\d+:", str(value.value)):
                raise _AmbiguousInput(
                    f"line {line}: YAML would read the value of {name!r} as an octal or base-60 number; "
                    "write a plain decimal number, or quote a string"
                )
            lines[name] = line
        return node


def _unique_keys(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Build a JSON object, rejecting duplicate keys."""
    result: dict[str, object] = {}
    for key, value in pairs:
        if key in result:
            raise _AmbiguousInput(f"duplicate key {key!r}; keep one")
        result[key] = value
    return result


def load_document(path: Path) -> tuple[object, str]:
    """Parse a file by its suffix. Return the data and, for TOML only, the text for line numbers. Raises ConfigError."""
    try:
        text = path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError([f"{path}: cannot be read: {getattr(error, 'strerror', None) or error}"]) from None
    try:
        match path.suffix.lower():
            case ".toml":
                return tomllib.loads(text), text
            case ".json":
                return json.loads(text, object_pairs_hook=_unique_keys), ""
            case _:
                return yaml.load(text, _StrictLoader), ""
    except yaml.MarkedYAMLError as error:
        # str(error) quotes the line, which may hold a secret. An unquoted secret can also parse as an alias or a tag.
        problem = ", ".join(filter(None, (error.context, error.problem)))
        problem = re.sub(r"""\b(alias|tag|handle) ['"].*""", r"\1; quote the value", problem)
        marks = [mark for mark in (error.context_mark, error.problem_mark) if mark]
        location = " to ".join(f"line {mark.line + 1}, column {mark.column + 1}" for mark in marks)
        raise ConfigError([f"{path}: invalid YAML at {location}: {problem}"]) from None
    except (tomllib.TOMLDecodeError, json.JSONDecodeError, yaml.YAMLError, _AmbiguousInput) as error:
        raise ConfigError([f"{path}: {' '.join(str(error).split())}"]) from None
