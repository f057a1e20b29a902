"""Print a document's text in the way that `DocumentTexts` expects of a program."""

from __future__ import annotations

import sys


def print_text(text: str, chars_max: int) -> int:
    """Print the start of a text. Return the exit status, which is 0 only if that was all of it."""
    sys.stdout.buffer.write(text[:chars_max].encode(errors="replace"))
    sys.stdout.buffer.flush()
    return 0 if len(text) <= chars_max else 1
