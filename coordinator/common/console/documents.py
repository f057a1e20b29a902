"""Read TOML, YAML and JSON input files, rejecting ambiguous input."""

from __future__ import annotations

import json
from pathlib import Path

from coordinator.common.config.nesting import check_nesting
from coordinator.common.config.pasted_text import pasted_text_advice
from coordinator.common.config.text_files import read_text
from coordinator.common.config.toml import parse_toml
from coordinator.common.model.errors import ConfigError


def load_document(path: Path) -> tuple[object, str]:
    """Parse a file by its suffix. Return the data and, for TOML only, the text for line numbers. Raises ConfigError."""
    text = read_text(path)
    match path.suffix.lower():
        case ".toml":
            return parse_toml(text, str(path)), text
        case ".json":
            return parse_json(text, str(path)), ""
        case _:
            from coordinator.common.console.yaml_input import parse_yaml

            return parse_yaml(text, str(path)), ""


def parse_json(text: str, source: str) -> object:
    """Parse JSON text. `source` names the file in errors. Raises ConfigError."""
    check_nesting(text, source)
    try:
        return json.loads(text, object_pairs_hook=_unique_keys)
    except json.JSONDecodeError as error:
        location = f"line {error.lineno}, column {error.colno}"
        raise ConfigError([f"{source}: invalid JSON at {location}: {_json_problem(error)}"]) from None
    except ValueError as error:  # A duplicate key, or a number with thousands of digits.
        raise ConfigError([f"{source}: {error}"]) from None


def _json_problem(error: json.JSONDecodeError) -> str:
    if not error.doc.strip():
        return "it is empty; check the command that wrote it"
    if error.doc.startswith(("//", "/*", "#"), error.pos):
        return "JSON has no comments; remove this one"
    if "escape" in error.msg:
        return f"{error.msg}; write each backslash twice"
    return pasted_text_advice(error.doc.split("\n")[error.lineno - 1]) or error.msg


def _unique_keys(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Build a JSON object. Raises ValueError for a duplicate key."""
    result: dict[str, object] = {}
    for key, value in pairs:
        if key in result:
            raise ValueError(f"duplicate key {key!r}; keep one")
        result[key] = value
    return result
