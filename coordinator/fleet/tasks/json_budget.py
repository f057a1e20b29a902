"""Limit the work of encoding or parsing an untrusted JSON value, by counting its items in advance.

Native JSON code holds the GIL until it returns, which takes seconds for millions of items. Counting first lets the
caller refuse or skip such a value.
"""

from __future__ import annotations

import json.decoder
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, cast

from coordinator.common.runtime.variables import setting

SCAN_CHARS_MAX = 100_000
"""The most characters that one `str.find` or `str.count` scans, so that a counting thread releases the GIL often."""
SHORT_CHARS_MAX = 1 << 20
"""The longest JSON text whose items are counted without skipping its strings, which would cost more than it saves."""
SHORT_CHARS_PER_ITEM = 256
DIGITS_PER_ITEM = 16
STRING_CHARS_PER_ITEM = 4_096


class OverBudget(BaseException):
    """The item budget is exceeded. This is a BaseException, so that validators do not report it as an invalid value."""


@dataclass(slots=True)
class JsonBudget:
    """A budget of JSON items for one operation."""

    items_max: int
    items: int = 0

    def spend(self, items: int) -> None:
        """Count items before they are handled. Raises OverBudget."""
        self.items += items
        if self.items > self.items_max:
            raise OverBudget

    def spend_on_text(self, text: str) -> None:
        """Count the items and the size of JSON text. In a long text, a string is one item. Raises OverBudget."""
        if len(text) <= SHORT_CHARS_MAX:
            self.spend(count_items(text) + len(text) // SHORT_CHARS_PER_ITEM)
            return
        self.spend(len(text) // STRING_CHARS_PER_ITEM)
        start = 0
        while start < len(text):
            stop = min(len(text), start + SCAN_CHARS_MAX)
            end = stop if (quote := text.find('"', start, stop)) < 0 else quote
            marks = 1 if end - start < 4 else sum(text.count(mark, start, end) for mark in ",[{")
            self.spend(marks + (end - start) // DIGITS_PER_ITEM)
            start = end if quote < 0 else _after_string(text, quote + 1)


current_json_budget: ContextVar[JsonBudget | None] = ContextVar("budget", default=None)


def limited(items_max: int) -> AbstractContextManager[None]:
    """Make `to_json` in the block raise OverBudget beyond a number of items."""
    return setting(current_json_budget, JsonBudget(items_max))


def count_items(text: str) -> int:
    """Return about how many items JSON text has, in a few milliseconds per MiB. Punctuation in strings counts too."""
    return sum(text.count(mark) for mark in ",[{" if mark in text)  # Searching is 20 times as fast.


def _after_string(text: str, start: int) -> int:
    """Return the index after a JSON string's closing quote, or the length of the text if the string is malformed."""
    if (quote := text.find('"', start)) >= 0 and text[quote - 1] != "\\":
        return quote + 1
    try:
        return int(cast(Any, json.decoder).scanstring(text, start)[1])
    except ValueError:
        return len(text)
