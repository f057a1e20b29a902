"""Escape the characters with which untrusted text could drive a terminal, forge a line or hide its content.

Backslashes are left alone, so escaping twice changes nothing. Use JSON where the exact text matters.
"""

from __future__ import annotations

import json
import re
import unicodedata
from collections.abc import Callable

from coordinator.common.model.invisible import TAGGED_FLAGS

_NOT_PLAIN_ASCII = re.compile("|".join([*TAGGED_FLAGS, "[^ -~]"]))
_UNSAFE_CATEGORIES = frozenset({"Cc", "Cf", "Cs", "Zl", "Zp"})
"""Controls, invisible formatting such as bidirectional overrides, surrogates, and line and paragraph separators."""
_JOINERS = "\u200c\u200d"
"""Formatting characters that Persian, Indic scripts and emoji need."""


def escape(text: str, keep: str = "") -> str:
    r"""Replace unsafe characters, except those in `keep`, with Python escapes such as `\n` and `\x1b`."""
    return _replace(text, keep, ascii)


def safe_json(value: object, *, indent: int | None = None, separators: tuple[str, str] | None = None) -> str:
    """Encode a value as JSON, losslessly, with unsafe characters escaped and other non-ASCII text readable."""
    return _replace(json.dumps(value, ensure_ascii=False, indent=indent, separators=separators), "\n", json.dumps)


def _replace(text: str, keep: str, quote: Callable[[str], str]) -> str:
    def replace(match: re.Match[str]) -> str:
        if match[0] in TAGGED_FLAGS:
            return match[0]
        char = match[0]
        is_safe = char in keep or char in _JOINERS or unicodedata.category(char) not in _UNSAFE_CATEGORIES
        return char if is_safe else quote(char)[1:-1]

    return text if text.isprintable() else _NOT_PLAIN_ASCII.sub(replace, text)
