"""JSON work that counts its items, and lets other threads run when there are many.

Native code holds the GIL until it returns, which takes seconds for millions of items. Under a `Pace`, these functions
use Python's own implementations for such values. Without one, they are the plain native calls.
"""

from __future__ import annotations

import heapq
import io
import json
import json.decoder
import json.scanner
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, cast

NATIVE_ITEMS_MAX = 100_000
"""One native call handles at most this many items, which takes up to about 50 ms."""
SHORT_CHARS_MAX = 1 << 20
"""In such a text, skipping the strings would cost more than it saves."""
SHORT_CHARS_PER_ITEM = 256
DIGITS_PER_ITEM = 16
STRING_CHARS_PER_ITEM = 4_096


class OverBudget(BaseException):
    """The work has more items than its `Pace` allows. Validators must not take this for an invalid value."""


@dataclass(slots=True)
class Pace:
    """The budget of one piece of work. Another thread can stop the work by lowering `items_max`."""

    items_max: float
    is_background: bool = False
    """Whether it runs beside an event loop, and so may take long if it often releases the GIL."""
    items: int = 0

    def spend(self, items: int) -> None:
        """Count items before they are handled. Raises OverBudget."""
        self.items += items
        if self.items > self.items_max:
            raise OverBudget

    def spend_on_text(self, text: str) -> int:
        """Count the items and the size of JSON text, and return the items. In a long text, a string is one."""
        if len(text) <= SHORT_CHARS_MAX:
            items = 2 + sum(map(text.count, ",[{"))
            self.spend(items + len(text) // SHORT_CHARS_PER_ITEM)
            return items
        self.spend(len(text) // STRING_CHARS_PER_ITEM)
        before, start = self.items, 0
        while start < len(text):
            stop = min(len(text), start + NATIVE_ITEMS_MAX)
            end = stop if (quote := text.find('"', start, stop)) < 0 else quote
            marks = 1 if end - start < 4 else sum(text.count(mark, start, end) for mark in ",[{")
            self.spend(marks + (end - start) // DIGITS_PER_ITEM)
            start = end if quote < 0 else _after_string(text, quote + 1)
        return self.items - before


current_pace: ContextVar[Pace | None] = ContextVar("pace", default=None)


@contextmanager
def limited(items_max: int) -> Iterator[None]:
    """Make the JSON work in the block raise OverBudget beyond a number of items."""
    token = current_pace.set(Pace(items_max))
    try:
        yield
    finally:
        current_pace.reset(token)


def spend(items: int) -> None:
    """Count items against the current pace, if there is one. Raises OverBudget."""
    if pace := current_pace.get():
        pace.spend(items)


def loads(text: str) -> Any:
    """Like `json.loads`."""
    if (pace := current_pace.get()) is None or pace.spend_on_text(text) <= NATIVE_ITEMS_MAX:
        return json.loads(text)
    decoder: Any = json.JSONDecoder()
    decoder.scan_once = cast(Any, json.scanner).py_make_scanner(decoder)
    return decoder.decode(text)


def dumps(encoder: json.JSONEncoder, value: object) -> str:
    """Like `encoder.encode`, for a value whose items have been counted."""
    if (pace := current_pace.get()) is None or pace.items <= NATIVE_ITEMS_MAX:
        return encoder.encode(value)
    text = io.StringIO()
    for piece in encoder.iterencode(_with_sorted_keys(value) if encoder.sort_keys else value):
        text.write(piece)
        pace.spend(0)
    return text.getvalue()


def sort(items: list[Any], key: Callable[[Any], str]) -> list[Any]:
    """Like `sorted`."""
    if current_pace.get() is None or len(items) <= NATIVE_ITEMS_MAX:
        return sorted(items, key=key)
    runs = [sorted(items[at : at + NATIVE_ITEMS_MAX], key=key) for at in range(0, len(items), NATIVE_ITEMS_MAX)]
    return list(heapq.merge(*runs, key=key))


def _with_sorted_keys(value: Any) -> Any:
    """Return a copy that the encoder's native sort passes in linear time."""
    if isinstance(value, dict):
        return {key: _with_sorted_keys(value[key]) for key in sort(list(value), str)}
    return [_with_sorted_keys(each) for each in value] if isinstance(value, list | tuple) else value


def _after_string(text: str, start: int) -> int:
    """Return where a string ends, or the text if it is malformed. The decoder stops there too."""
    if (quote := text.find('"', start)) >= 0 and text[quote - 1] != "\\":
        return quote + 1
    try:
        return int(cast(Any, json.decoder).scanstring(text, start)[1])
    except ValueError:
        return len(text)
