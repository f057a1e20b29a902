"""The limit on how deeply a task's arguments are nested. Pure."""

from __future__ import annotations

import re

from coordinator.common.config.nesting import NESTING_MAX

TOO_DEEP = (
    f"lists and objects are nested more than {NESTING_MAX} levels deep; flatten the value, or pass it as a string"
)

_STRING = re.compile(rb'"[^"]*"')
_AS_SQUARE_BRACKETS = bytes.maketrans(b"{}", b"[]")
_OTHER_BYTES = bytes(set(range(256)) - set(b'[]{}"'))


def is_too_deep(text: str) -> bool:
    """Return whether valid JSON has more than `NESTING_MAX` levels. Walking its values would be much slower."""
    if text.count("[") + text.count("{") <= NESTING_MAX:
        return False
    without_escapes = text.encode().replace(rb"\\", b"").replace(rb"\"", b"")
    brackets_and_quotes = without_escapes.translate(_AS_SQUARE_BRACKETS, _OTHER_BYTES)
    # Most strings are now empty, and `replace` is much faster than the pattern.
    brackets = _STRING.sub(b"", brackets_and_quotes.replace(b'""', b""))
    for _ in range(NESTING_MAX):
        brackets = brackets.replace(b"[]", b"")  # Removes the innermost level.
    return bool(brackets)
