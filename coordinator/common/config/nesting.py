"""The limit on nesting in an operator's files.

The parsers recurse, so without a limit of ours the size of the stack would decide, and the error would name no line.
"""

import re

from coordinator.common.model.errors import ConfigError

NESTING_MAX = 200
"""It is also the limit for a task's arguments, because pydantic parses no deeper JSON. The outer value is level 1."""
TOO_DEEP = f"is nested more than {NESTING_MAX} levels deep; remove some levels"

_TOKEN = re.compile(
    r'"""(?:[^\\]|\\.)*?"""|"(?:[^"\\\n]|\\.)*"?'
    r"|'''.*?'''|'[^'\n]*'?|#[^\n]*"
    r"|(?P<open>[\[{])|(?P<close>[\]}])|(?P<word>[\w.-]+)",
    re.DOTALL,
)
"""Strings and comments are matched only so that their brackets are skipped."""


def check_nesting(text: str, source: str) -> None:
    """Raise ConfigError if JSON or TOML text is nested too deeply. The text need not be valid."""
    depth = 0
    for token in _TOKEN.finditer(text):
        if token["open"]:
            depth += 1
        elif token["close"]:
            depth -= 1
        # Each part of a dotted TOML key opens a table.
        key_depth = (token["word"] or "").count(".")
        if max(depth, key_depth) > NESTING_MAX:
            line = text.count("\n", 0, token.start()) + 1
            raise ConfigError([f"{source}:{line}: {TOO_DEEP}"])
